//! Tests explicitly requested catalog synchronisation.

use smalti_base::id::PeerId;
use smalti_core::discovery::{Error, PeerAddr, RequestError, SyncFailure};
use smalti_sim::Simulation;

#[test]
fn sync_with_unreachable_peer_reports_address() {
    let absent = PeerId::from_bytes([7; 32]);
    Simulation::new(1)
        .host("node", move |network| async move {
            let peer = PeerAddr::new(absent, [([192, 168, 200, 200], 1).into()]);
            let error = network.discovery().sync_with(peer).await.err();
            let Some(Error::Refused(RequestError::SyncFailed { peer, failure })) = error else {
                return Err(format!("unexpected result: {error:?}").into());
            };
            assert_eq!(peer, absent);
            assert!(
                matches!(&failure, SyncFailure::Link(cause) if cause.contains("192.168.200.200")),
                "{failure:?}"
            );
            Ok(())
        })
        .run()
        .expect("the error names the address that was tried");
}
