//! Tests the timers of a node's clock.

use std::future::pending;
use std::time::Duration;

use smalti_sim::Simulation;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn sleeps_and_timeouts_end_at_their_deadlines() {
    let simulation = Simulation::new(1).host("node", |network| async move {
        let clock = network.clock();
        let start = clock.now();
        let seconds = || (clock.now() - start).as_secs();
        clock.sleep(2 * SECOND).await;
        assert_eq!(seconds(), 2);
        clock.sleep_until(start + 5 * SECOND).await;
        assert_eq!(seconds(), 5);
        clock.sleep_until(start).await;
        assert_eq!(seconds(), 5);
        assert_eq!(clock.timeout(SECOND, pending::<()>()).await, None);
        assert_eq!(seconds(), 6);
        let in_time = clock.timeout(3 * SECOND, clock.sleep(SECOND)).await;
        assert_eq!(in_time, Some(()));
        assert_eq!(seconds(), 7);
        Ok(())
    });
    simulation.run().unwrap();
}
