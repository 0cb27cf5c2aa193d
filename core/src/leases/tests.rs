//! Single-node tests. The simulation tests check mutual exclusion under crashes and partitions.

use std::sync::Arc;

use smalti_base::id::StoreId;
use smalti_base::time::Duration;

use super::Leases;
use crate::network::isolated_runtime::IsolatedRuntime;

const TIME_TO_LIVE: Duration = Duration::from_secs(8);

#[test]
fn key_is_exclusive_until_released() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let id = StoreId::from("locks");
    let locks = runtime.run(
        Leases::<u8>::builder(&network, id)
            .with_time_to_live(TIME_TO_LIVE)
            .online_writer(),
    );
    let locks = locks.unwrap();
    let first = runtime.run(locks.lock(1)).unwrap();
    assert!(first.is_held() && locks.get(&1).is_some());
    assert!(runtime.run(locks.try_lock(1)).unwrap().is_none());
    let other = runtime.run(locks.try_lock(2)).unwrap().unwrap();
    assert_eq!(locks.iter().count(), 2);
    // Renewals keep the lease alive for longer than its TTL.
    let lost = runtime.run(network.clock().timeout(4 * TIME_TO_LIVE, first.lost()));
    assert!(lost.is_none() && first.is_held());
    let token = first.token();
    assert!(runtime.run(first.release()));
    let second = runtime.run(locks.lock(1)).unwrap();
    assert!(second.token() > token);
    drop((second, other));
    while locks.iter().count() > 0 {
        runtime.run(locks.when().updated()).unwrap();
    }
}
