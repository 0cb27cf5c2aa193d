//! Tests every combination of two sequential or simultaneous departures. The remaining members must
//! stay available and lose no writes.

use std::ops::Range;

use bytes::Bytes;
use smalti_base::testing::Adapter;
use smalti_base::time::Duration;
use smalti_consensus::config::{Config, LeadershipPreference, Storage};
use smalti_consensus::driver::{CallId, Input, Outcome, Role, Status};
use smalti_consensus::ids::Member;
use smalti_consensus::testing;

use super::Net;

/// The time that a leaving node may take to transfer its responsibilities.
const WINDOW: Duration = Duration::from_secs(15);

/// The manner in which a node departs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DepartureKind {
    /// The node leaves permanently, or an in-memory member shuts down.
    Leaves,
    /// The node leaves, and a node with another key replaces it.
    IsReplaced,
    IsKilled,
}

/// The role of the departing node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DepartingRole {
    Leader,
    /// A voting follower, or a learner if there is none.
    Follower,
    /// A learner that may be promoted, or an observer if there is none.
    Learner,
}

struct DepartureCase {
    cluster: Net,
    /// The nodes that never vote.
    observers: Range<usize>,
    /// Commands that were acknowledged.
    written: Vec<Bytes>,
}

/// The outcome of a test case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CaseOutcome {
    StayedAvailable,
    /// A crash would break the quorum, or no node has the required role.
    OutOfBounds,
}

impl DepartureCase {
    fn new(members: usize, observers: usize, storage: Storage) -> Self {
        let config = Config::default().with_storage(storage);
        let mut cluster = Net::new(members, config);
        let observers = members..members + observers;
        for n in observers.clone() {
            cluster.join_as(n, n as u64, LeadershipPreference::Observer);
        }
        // One node creates the group, and the nodes that join later are promoted to voters.
        cluster.run(Duration::from_secs(15));
        let written = Vec::new();
        Self {
            cluster,
            observers,
            written,
        }
    }

    fn status(&self, n: usize) -> Option<Status<'_>> {
        let node = self.cluster.machine(n)?;
        Some(node.status()).filter(|status| status.role != Role::Stopped)
    }

    fn present(&self) -> impl Iterator<Item = usize> {
        self.cluster
            .running()
            .into_iter()
            .filter(|n| self.status(*n).is_some())
    }

    fn votes(&self, n: usize) -> bool {
        let status = self.status(n);
        status.is_some_and(|status| status.configuration.is_voter(&status.me))
    }

    fn node(&self, role: DepartingRole, departed: Option<usize>) -> Option<usize> {
        let leader = self.cluster.leader();
        let others = || {
            self.present()
                .filter(|n| Some(*n) != departed && Some(*n) != leader)
        };
        match role {
            DepartingRole::Leader => leader.filter(|n| Some(*n) != departed),
            DepartingRole::Follower => others()
                .find(|n| self.votes(*n))
                .or_else(|| others().next()),
            DepartingRole::Learner => others().filter(|n| !self.votes(*n)).last(),
        }
    }

    /// Returns whether the other members retain a quorum if node `n` crashes.
    fn can_crash(&self, n: usize) -> bool {
        let Some(status) = self.status(n) else {
            return false;
        };
        let is_alive = |voter: &Member| {
            let mut present = self.present().filter(|other| *other != n);
            present.any(|other| self.status(other).is_some_and(|it| it.me == *voter))
        };
        testing::Majorities::of(status.configuration, is_alive).is_quorum()
    }

    fn begin(&mut self, n: usize, kind: DepartureKind) {
        if kind == DepartureKind::IsKilled {
            self.remove(n);
        } else {
            let deadline = self.cluster.now + WINDOW;
            self.cluster.input(n, Input::LeaveBy(deadline));
        }
    }

    /// Waits until the node has left, or its request to leave has been refused.
    fn finish(&mut self, n: usize, kind: DepartureKind) {
        let until = self.cluster.now + WINDOW;
        while self.status(n).is_some() && self.cluster.now < until {
            self.cluster.run(Duration::from_millis(50));
        }
        if self.status(n).is_some() {
            // Only a durable voter may be refused. This happens if another voter has failed, or if
            // no other member can take over its data.
            let voters = self.status(n).unwrap().configuration.voters.len();
            assert!(self.cluster.config.storage == Storage::Durable && self.votes(n));
            assert!(voters == 1 || !self.can_crash(n));
            return;
        }
        // Deliver the node's last messages.
        self.cluster.run(Duration::from_millis(1));
        self.remove(n);
        if kind == DepartureKind::IsReplaced {
            let next = self.cluster.harness.nodes().count();
            self.cluster.join(next, next as u64);
        }
    }

    fn remove(&mut self, n: usize) {
        if self.cluster.is_up(n) {
            self.cluster.crash(n, 0);
            self.cluster.disconnect(n);
        }
    }

    /// Writes a command on a remaining node, and fails unless it is applied within `limit`.
    fn writes(&mut self, limit: Duration) -> Result<(), String> {
        let Some(n) = self.present().find(|n| !self.observers.contains(n)) else {
            return Ok(());
        };
        let call = CallId(self.written.len() as u64);
        let command = self.cluster.execute(n, call.0);
        let until = self.cluster.now + limit;
        loop {
            let mut done = self.cluster.hooks.calls.iter();
            if done.any(|(id, outcome)| *id == call && matches!(outcome, Outcome::Applied(..))) {
                self.written.push(command);
                return Ok(());
            }
            if self.cluster.now >= until {
                return Err(format!(
                    "n{n} cannot write within {limit:?}: {:?}",
                    self.status(n)
                ));
            }
            self.cluster.run(Duration::from_millis(50));
        }
    }

    fn check_no_write_lost(&self) -> Result<(), String> {
        for n in self.present() {
            let list = self.cluster.list(n);
            if let Some(lost) = self.written.iter().find(|command| !list.contains(command)) {
                return Err(format!("n{n} lacks {lost:?}"));
            }
        }
        Ok(())
    }

    fn run(
        &mut self,
        departed: [(DepartingRole, DepartureKind); 2],
        simultaneous: bool,
    ) -> Result<CaseOutcome, String> {
        // A leader's crash must be detected first.
        let limit = |kind: DepartureKind| match kind {
            DepartureKind::IsKilled => Duration::from_secs(5),
            DepartureKind::Leaves | DepartureKind::IsReplaced => Duration::from_secs(2),
        };
        self.writes(Duration::from_secs(2))?;
        let mut first = None;
        for (role, kind) in departed {
            let Some(n) = self.node(role, first) else {
                return Ok(CaseOutcome::OutOfBounds);
            };
            if kind == DepartureKind::IsKilled && !self.can_crash(n) {
                return Ok(CaseOutcome::OutOfBounds);
            }
            let stays = |other: &usize| *other != n && Some(*other) != first;
            if !self.present().any(|other| stays(&other)) {
                // The last node takes all in-memory state with it.
                return Ok(CaseOutcome::OutOfBounds);
            }
            self.begin(n, kind);
            if simultaneous && first.is_none() {
                first = Some(n);
                continue;
            }
            self.finish(n, kind);
            if let Some(first) = first.take() {
                self.finish(first, departed[0].1);
            }
            self.writes(limit(kind).max(limit(departed[0].1)))?;
        }
        self.cluster.run(Duration::from_secs(3));
        self.check_no_write_lost()?;
        Ok(CaseOutcome::StayedAvailable)
    }
}

#[test]
fn crash_of_late_joiners_does_not_break_the_quorum() {
    for later in 1..=5 {
        let mut case = DepartureCase::new(3, 0, Storage::InMemory);
        for n in 3..3 + later {
            case.cluster.join(n, n as u64);
        }
        case.cluster.run(Duration::from_secs(30));
        assert_eq!(case.writes(Duration::from_secs(2)), Ok(()));
        for n in 3..3 + later {
            case.remove(n);
        }
        assert_eq!(
            case.writes(Duration::from_secs(5)),
            Ok(()),
            "{later} members joined later"
        );
        assert_eq!(case.check_no_write_lost(), Ok(()));
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn remaining_members_stay_available_and_lose_no_writes() {
    let kinds = [
        DepartureKind::Leaves,
        DepartureKind::IsReplaced,
        DepartureKind::IsKilled,
    ];
    let roles = [
        DepartingRole::Leader,
        DepartingRole::Follower,
        DepartingRole::Learner,
    ];
    let all: Vec<(DepartingRole, DepartureKind)> = roles
        .iter()
        .flat_map(|role| kinds.map(|kind| (*role, kind)))
        .collect();
    let mut available = 0;
    let mut failures = Vec::new();
    for storage in [Storage::InMemory, Storage::Durable] {
        for (members, observers) in [(1, 1), (2, 0), (2, 1), (3, 0), (4, 1), (5, 0)] {
            for (first, second) in all
                .iter()
                .flat_map(|first| all.iter().map(move |second| (first, second)))
            {
                for simultaneous in [false, true] {
                    let mut case = DepartureCase::new(members, observers, storage);
                    match case.run([*first, *second], simultaneous) {
                        Ok(CaseOutcome::StayedAvailable) => available += 1,
                        Ok(CaseOutcome::OutOfBounds) => {}
                        Err(reason) => failures.push(format!(
                            "{storage:?}, {members} members, {observers} observers, {first:?} \
                             then {second:?}, simultaneous: {simultaneous}: {reason}"
                        )),
                    }
                }
            }
        }
    }
    println!("{available} cases stayed available");
    assert!(
        failures.is_empty(),
        "{} cases failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
    assert!(available > 500, "{available}");
}
