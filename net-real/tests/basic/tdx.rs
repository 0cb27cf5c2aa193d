//! The TDX ticket of a node, on a simulated TDX machine.

use smalti::Network;
use smalti::tickets::tdx::{Measurements, SoftwarePlatform, Tdx, TdxNode};

#[tokio::test]
async fn a_node_announces_the_ticket_that_it_has_installed() {
    let network = Network::for_test().await.unwrap();
    let machine = SoftwarePlatform::new(Measurements::default()).unwrap();
    let has_ticket = || network.discovery().me().has_tickets_of(Tdx::CLASS);
    assert!(!has_ticket());
    let tdx = network.tdx().on(machine.platform().unwrap());
    let tdx = tdx.allow_stored_key();
    tdx.install_own_ticket().await.unwrap();
    assert!(has_ticket());
}
