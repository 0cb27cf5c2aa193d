//! Tests explicitly requested catalog synchronisation.

use smalti_base::id::PeerId;
use smalti_core::ErrorKind;
use smalti_core::discovery::PeerAddr;
use smalti_sim::Simulation;

#[test]
fn sync_with_unreachable_peer_reports_address() {
    let absent = PeerId::from_bytes([7; 32]);
    Simulation::new(1)
        .host("node", move |network| async move {
            let peer = PeerAddr::new(absent, [([192, 168, 200, 200], 1).into()]);
            let error = network.discovery().sync_with(peer).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable);
            let message = error.to_string();
            assert!(message.contains(&absent.short()), "{message}");
            assert!(message.contains("192.168.200.200"), "{message}");
            Ok(())
        })
        .run()
        .expect("the error names the address that was tried");
}
