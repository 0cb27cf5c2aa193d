//! The reads that wait on a gateway require the write key, and have a bounded size.

use std::time::Duration;

use futures_util::future::select_all;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{QueryError, WriteKey};
use smalti_core::internal::raw;
use smalti_core::leases::Leases;
use smalti_core::logs::Log;
use smalti_core::testing::send_query;
use smalti_core::{Consistency, ErrorKind};
use smalti_sim::Simulation;

const WRITE_KEY: WriteKey = WriteKey::from_bytes([2; 32]);
const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn a_reader_cannot_wait_for_grants_or_messages() {
    let (sender, ids) = tokio::sync::watch::channel(Vec::new());
    let simulation = Simulation::new(0).service("server", move |network| {
        let sender = sender.clone();
        async move {
            let config = CollectionConfig::default().with_write_secret(WRITE_KEY);
            let locks = Leases::<u8>::builder(&network, "locks").with_config(config.clone());
            let locks = locks.online_writer().await?;
            let log = Log::<u8>::builder(&network, "log").with_config(config);
            let log = log.online_writer().await?;
            sender.send_replace(vec![locks.group_id(), log.group_id()]);
            std::future::pending().await
        }
    });
    let simulation = simulation.host("reader", move |network| {
        let mut ids = ids.clone();
        async move {
            let ids = ids.wait_for(|ids| !ids.is_empty()).await?.clone();
            let config = CollectionConfig::default().with_write_verifier(WRITE_KEY.verifier());
            let connect = |name, id| {
                let credentials = config.credentials(name, id);
                raw::connect(&network, name, credentials, Consistency::Weak, TIMEOUT)
            };
            // The variant, the session and the claims of a query for grants.
            let grants = (3_u8, 0_u64, vec![0_u64]);
            // The variant, the node, the session and the queues of a query for available messages.
            let available = (7_u8, network.local().id(), None::<u64>, Vec::<()>::new());
            for result in [
                send_query(&connect("locks", ids[0]).await?, &grants).await,
                send_query(&connect("log", ids[1]).await?, &available).await,
            ] {
                assert!(
                    matches!(&result, Err(QueryError::Invalid(it)) if it.contains("write key")),
                    "{result:?}"
                );
            }
            Ok(())
        }
    });
    simulation.run().unwrap();
}

#[test]
fn a_request_for_a_lock_fails_if_too_many_are_waiting() {
    let simulation = Simulation::new(0).host("alone", async |network| {
        let locks = Leases::<u8>::builder(&network, "locks")
            .online_writer()
            .await?;
        let _held = locks.lock(0).await?;
        let requests = (0..=65_536).map(|_| Box::pin(locks.lock(0)));
        let first = select_all(requests).await.0.err();
        assert_eq!(first.map(|it| it.kind()), Some(ErrorKind::LimitExceeded));
        Ok(())
    });
    simulation.run().unwrap();
}
