//! Tests the application's changes to the entries of other peers.

use std::net::SocketAddr;

use smalti_core::SecretKey;
use smalti_core::discovery::{PeerAddr, PeerEntry, VerifiedEntry};
use smalti_sim::Simulation;

#[test]
fn entries_are_added_and_removed_before_the_calls_return() {
    let simulation = Simulation::new(1).host("node", |network| async move {
        let discovery = network.discovery();
        let keys = [1, 2, 3].map(|byte| SecretKey::from_bytes([byte; 32]));
        let [first, second, third] = keys.each_ref().map(|key| {
            let address = SocketAddr::from(([192, 168, 0, 250], 9));
            let address = PeerAddr::new(key.peer_id(), [address]);
            PeerEntry::new(network.network_id(), address)
        });
        let known = || {
            let catalog = discovery.catalog();
            keys.each_ref()
                .map(|key| catalog.get(&key.peer_id()).is_some())
        };
        discovery.insert(first).await?;
        discovery.insert(second).await?;
        assert_eq!(known(), [true, true, false]);

        let mut watch = discovery.catalog_watch();
        let third = VerifiedEntry::sign(third, &keys[2])?;
        discovery.feed(third.signed().clone()).await?;
        let changed = watch.changed().await?;
        assert!(changed.get_signed(&keys[2].peer_id()).is_some());

        discovery.remove(keys[0].peer_id()).await?;
        assert_eq!(known(), [false, true, true]);
        discovery.clear_unsigned().await?;
        assert_eq!(known(), [false, false, true]);
        discovery.remove(keys[2].peer_id()).await?;
        assert_eq!(known(), [false, false, false]);
        assert!(discovery.remove(network.local().id()).await.is_err());
        Ok(())
    });
    simulation.run().unwrap();
}
