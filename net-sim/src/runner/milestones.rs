//! The coverage summary of a passing test.
//!
//! A passing test proves little about an event, such as a failover, that did not occur with any of
//! its seeds. The summary lists these missing events for each feature that the application used.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The use of a feature, or a notable event, in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Milestone {
    /// A group or a collection elected a leader.
    Election,
    /// A command was submitted.
    Write,
    /// A lease was acquired.
    Lease,
    /// A function was called.
    Call,
    /// A consumer subscribed to a producer.
    Subscription,
    /// A message with an id was appended to a log.
    AppendWithId,
    /// A leader was replaced because it had crashed, or was paused or partitioned.
    Failover,
    QuorumLoss,
    SnapshotRestore,
    /// A command returned an error.
    FailedWrite,
    /// A lease was freed because its holder had not renewed it.
    LeaseExpiry,
    /// A running holder noticed that it had lost its lease.
    LeaseLoss,
    /// A call failed, and it is unknown whether the handler ran the function.
    UnknownCall,
    /// A consumer subscribed to the same producer again.
    Resubscription,
    /// A log appended an id again, because its duplicate window had ended.
    ExpiredId,
}

/// An event that a test should cause if the application uses a certain feature.
struct Expected {
    event: Milestone,
    feature: Milestone,
    name: &'static str,
    /// Advice on how to cause the event.
    advice: &'static str,
}

const EXPECTED: [Expected; 9] = [
    Expected {
        event: Milestone::Failover,
        feature: Milestone::Election,
        name: "failover",
        advice: "crash or partition the leader of three or more voters",
    },
    Expected {
        event: Milestone::QuorumLoss,
        feature: Milestone::Election,
        name: "quorum loss",
        advice: "crash a majority of the voters (`FaultPlan::with_blackouts`)",
    },
    Expected {
        event: Milestone::SnapshotRestore,
        feature: Milestone::Write,
        name: "snapshot restore",
        advice: "restart or add a member after more writes",
    },
    Expected {
        event: Milestone::FailedWrite,
        feature: Milestone::Write,
        name: "failed write",
        advice: "partition a writer for longer than the command timeout (default 30 s)",
    },
    Expected {
        event: Milestone::LeaseExpiry,
        feature: Milestone::Lease,
        name: "lease expiry",
        advice: "crash a holder, and keep running for twice the TTL (default 10 s)",
    },
    Expected {
        event: Milestone::LeaseLoss,
        feature: Milestone::Lease,
        name: "lost lease",
        advice: "pause or partition a holder for longer than the TTL (default 10 s)",
    },
    Expected {
        event: Milestone::UnknownCall,
        feature: Milestone::Call,
        name: "call with unknown outcome",
        advice: "crash or partition a handler during a call",
    },
    Expected {
        event: Milestone::Resubscription,
        feature: Milestone::Subscription,
        name: "resubscription",
        advice: "restart a consumer, or partition it for more than 10 s",
    },
    Expected {
        event: Milestone::ExpiredId,
        feature: Milestone::AppendWithId,
        name: "id repeated after the duplicate window",
        advice: "delay a retry with an outage that exceeds the window (default 120 s), or shorten \
                 the window (`Retention::expire_ids_after`)",
    },
];

/// The number of seeds that reached each milestone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Milestones(BTreeMap<Milestone, u64>);

impl Milestones {
    /// Adds the milestones of one run.
    pub(crate) fn add<'a>(&mut self, reached: impl IntoIterator<Item = &'a Milestone>) {
        for milestone in reached {
            *self.0.entry(*milestone).or_default() += 1;
        }
    }

    pub(crate) fn reached(&self) -> impl Iterator<Item = &Milestone> {
        self.0.keys()
    }

    /// Returns the summary of the test `name`, or `None` if no feature with expected events was
    /// used.
    pub(super) fn summary(&self, name: &str, passed: u64) -> Option<String> {
        let mut covered = Vec::new();
        let mut missing = String::new();
        for expected in EXPECTED
            .iter()
            .filter(|it| self.0.contains_key(&it.feature))
        {
            let Expected { name, advice, .. } = expected;
            match self.0.get(&expected.event) {
                Some(seeds) => covered.push(format!("{name} in {seeds}")),
                None => missing += &format!("\n  no {name}: {advice}"),
            }
        }
        let covered = match covered.is_empty() {
            true if missing.is_empty() => return None,
            true => String::new(),
            false => format!("; {}", covered.join(", ")),
        };
        Some(format!("{name}: {passed} seeds passed{covered}{missing}"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use smalti_core::Network;
    use smalti_core::leases::Leases;
    use smalti_core::logs::{Log, Retention};

    use super::*;
    use crate::{AppResult, Control, Simulation, sleep};

    const SECOND: Duration = Duration::from_secs(1);

    /// Holds the lock `key`. Each host uses a different key, so whichever host is the leader also
    /// holds a lock.
    async fn hold(network: Network, key: usize) -> AppResult {
        let locks = Leases::<usize>::builder(&network, "locks")
            .with_time_to_live(2 * SECOND)
            .online_writer()
            .await?;
        let _lease = locks.lock(key).await?;
        std::future::pending().await
    }

    /// Runs a simulation in which `disturb` is applied to each host in turn, and returns its
    /// coverage summary.
    fn summary(disturb: fn(&Control, &str), repair: fn(&Control, &str)) -> String {
        const HOSTS: [&str; 3] = ["a", "b", "c"];
        let hosts = HOSTS.into_iter().enumerate();
        let simulation = hosts.fold(Simulation::new(1), |simulation, (key, name)| {
            simulation.service(name, move |network| hold(network, key))
        });
        let simulation = simulation.script(move |control| async move {
            for host in HOSTS {
                control.sleep(5 * SECOND).await;
                disturb(&control, host);
                control.sleep(8 * SECOND).await;
                repair(&control, host);
            }
        });
        let mut milestones = Milestones::default();
        milestones.add(&simulation.run().unwrap().milestones);
        milestones.summary("test", 1).unwrap()
    }

    /// Returns the summary of a run that appends an id to the log `orders`, and after `pause` to
    /// the log `second`. The duplicate window is 2 s.
    fn summary_of_repeated_id(pause: Duration, second: &'static str) -> String {
        let simulation = Simulation::new(1).host("a", move |network| async move {
            let retention = Retention::default().expire_ids_after(2 * SECOND);
            let open = |name: &'static str| {
                let log = Log::<()>::builder(&network, name);
                log.with_retention(retention).online_writer()
            };
            let first = open("orders").await?;
            let second = open(second).await?;
            first.append_with_id("request", ()).await?;
            sleep(pause).await;
            second.append_with_id("request", ()).await?;
            Ok(())
        });
        let mut milestones = Milestones::default();
        milestones.add(&simulation.run().unwrap().milestones);
        milestones.summary("test", 1).unwrap()
    }

    #[test]
    fn the_duplicate_window_is_covered_only_if_a_log_receives_an_id_again_after_it() {
        let event = "id repeated after the duplicate window";
        let late = summary_of_repeated_id(3 * SECOND, "orders");
        assert!(late.contains(&format!("{event} in 1")), "{late}");
        for summary in [
            summary_of_repeated_id(SECOND, "orders"),
            summary_of_repeated_id(3 * SECOND, "invoices"),
        ] {
            assert!(summary.contains(&format!("\n  no {event}: ")), "{summary}");
            assert!(summary.contains("expire_ids_after"), "{summary}");
        }
    }

    #[test]
    #[ignore = "slow; runs in the long tier"]
    fn missing_events_are_named_only_for_features_that_were_used() {
        let summary = summary(|_, _| (), |_, _| ());
        for event in ["failover", "quorum loss", "lease expiry", "lost lease"] {
            assert!(summary.contains(&format!("\n  no {event}: ")), "{summary}");
        }
        assert!(!summary.contains("call") && !summary.contains("subscription"));
        assert!(!summary.contains("duplicate window"), "{summary}");
        assert_eq!(Milestones::default().summary("test", 1), None);
    }

    #[test]
    #[ignore = "slow; runs in the long tier"]
    fn events_that_occurred_are_counted() {
        let summary = summary(|it, host| it.pause(host), |it, host| it.resume(host));
        for event in ["failover", "lease expiry", "lost lease"] {
            assert!(summary.contains(&format!("{event} in 1")), "{summary}");
            assert!(!summary.contains(&format!("no {event}")), "{summary}");
        }
    }
}
