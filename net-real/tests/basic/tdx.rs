//! The TDX ticket of a node, on a simulated TDX machine.

use std::io;
use std::sync::mpsc;

use smalti::Network;
use smalti::tickets::tdx::{
    Collateral, Measurements, Platform, Quoter, SoftwarePlatform, Tdx, TdxNode,
};

use crate::nodes::TIMEOUT;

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

/// Returns an empty quote, like Linux on a misconfigured host, once a task has run on the runtime.
struct EmptyQuoter(tokio::runtime::Handle);

impl Quoter for EmptyQuoter {
    fn quote(&self, _: &[u8; 64]) -> io::Result<Vec<u8>> {
        let (sender, quote) = mpsc::channel();
        self.0.spawn(async move { sender.send(Vec::new()) });
        quote.recv_timeout(TIMEOUT).map_err(io::Error::other)
    }

    fn collateral(&self) -> io::Result<Collateral> {
        SoftwarePlatform::new(Measurements::default())?.collateral()
    }
}

#[tokio::test]
async fn tasks_run_during_a_quote_and_an_empty_one_is_no_ticket() {
    let network = Network::for_test().await.unwrap();
    let platform = Platform::new(EmptyQuoter(tokio::runtime::Handle::current()));
    let tdx = network.tdx().on(platform).allow_stored_key();
    let error = tdx.install_own_ticket().await.unwrap_err().to_string();
    assert!(error.contains("the quote is empty"), "{error}");
    assert!(!network.discovery().me().has_tickets_of(Tdx::CLASS));
}
