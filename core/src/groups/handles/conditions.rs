//! Conditions that wait for the status of a group.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use smalti_base::id::PeerId;
use smalti_consensus::ids::{Index, Version};

use crate::groups::error::Stopped;
use crate::groups::status::GroupStatus;
use crate::task::condition::Condition;
use crate::watch;

/// Creates conditions on a group.
///
/// A [`Condition`] is a cancel-safe future that resolves to `Ok` as soon as it is met.
///
/// # Errors
/// If the group has stopped on this node, a condition that is not met resolves to [`Stopped`].
///
/// # Examples
/// ```
/// use smalti::groups::{Group, NoOp, Stopped};
///
/// async fn report_leadership(group: &Group<NoOp>) -> Result<(), Stopped> {
///     loop {
///         group.when().is_leader().await?;
///         println!("this node is the leader");
///         let leader = group.when().leader_changed().await?;
///         println!("{leader} is the leader");
///     }
/// }
/// ```
#[derive(Clone)]
pub struct GroupConditions {
    status: watch::Sender<GroupStatus>,
}

impl GroupConditions {
    pub(in crate::groups) const fn new(status: watch::Sender<GroupStatus>) -> Self {
        Self { status }
    }

    pub(crate) fn condition(
        &self,
        is_met: impl Fn(&GroupStatus) -> bool + Send + Sync + 'static,
    ) -> Condition {
        Condition::when(&self.status, is_met)
    }

    /// Waits until this node knows a leader, and returns the leader.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    pub fn leader_elected(&self) -> Condition<PeerId> {
        Condition::peer(&self.status, |status| status.leader)
    }

    /// Waits until a node other than the current leader is the leader, and returns that node.
    ///
    /// If the condition is polled again, it waits for a leader other than the one it last returned.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(group: smalti::Group) {
    /// let mut changed = group.when().leader_changed();
    /// while let Ok(leader) = (&mut changed).await {
    ///     println!("{leader} is the new leader");
    /// }
    /// # }
    /// ```
    pub fn leader_changed(&self) -> Condition<PeerId> {
        self.leader_elected().changed()
    }

    /// Waits until `peer` is the leader.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    pub fn leader_is(&self, peer: PeerId) -> Condition {
        self.condition(move |status| status.leader == Some(peer))
    }

    /// Waits until this node is the leader.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    pub fn is_leader(&self) -> Condition {
        self.condition(GroupStatus::is_leader)
    }

    /// Waits until another node is the leader.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    pub fn is_follower(&self) -> Condition {
        self.condition(|status| status.leader.is_some() && !status.is_leader())
    }

    /// Waits until this node is online, which means that it serves commands and queries.
    ///
    /// A node is online if it knows a leader that a majority of the voters has confirmed, and has
    /// applied all writes that were acknowledged before it found that leader.
    ///
    /// The node stays online while it follows the same leader. If that leader loses its majority,
    /// the node may miss newer writes until it learns of the next leader. A
    /// [`Strong`](crate::groups::Consistency::Strong) query never misses them.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    pub fn online(&self) -> Condition {
        self.condition(|status| status.is_online)
    }

    /// Waits until this node is online. This is an alias of [`online`](Self::online).
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    pub fn is_online(&self) -> Condition {
        self.online()
    }

    /// Waits until this node is not [online](Self::online).
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    pub fn offline(&self) -> Condition {
        self.online().unmet()
    }

    /// Waits until the group has lost its quorum.
    ///
    /// [`GroupStatus::quorum_lost`] lists the unreachable peers. If they have failed permanently,
    /// use [`recover`](crate::groups::GroupAdmin::recover).
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    pub fn quorum_lost(&self) -> Condition {
        self.condition(|status| status.quorum_lost.is_some())
    }

    /// Waits for the next generation change, which follows a recovery or a split brain.
    ///
    /// [`take_generation_changes`](crate::groups::GroupAdmin::take_generation_changes) returns the
    /// details.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(group: smalti::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// group.when().generation_changed().await?;
    /// eprintln!("writes may have been lost: {:?}", group.take_generation_changes());
    /// # Ok(()) }
    /// ```
    pub fn generation_changed(&self) -> Condition {
        let now = self.status.get().generation_changes;
        self.condition(move |status| status.generation_changes > now)
    }

    /// Waits until this node has applied all entries up to `version`.
    ///
    /// Use this condition to read a write that was executed on another node. The condition is not
    /// met while the node belongs to a generation other than that of `version`.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     group: smalti::Group,
    /// #     version: smalti::groups::Version,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// group.when().reaches(version).await?;
    /// // This query sees the write that returned `version`.
    /// group.query((), smalti::Consistency::Weak).await?;
    /// # Ok(()) }
    /// ```
    pub fn reaches(&self, version: impl Into<Version>) -> Condition {
        let version = version.into();
        self.condition(move |status| {
            status.generation == Some(version.generation) && status.applied >= version.index
        })
    }

    /// Waits until this node has applied another committed entry, or has changed its generation.
    /// Use [`Committed::reaches`] to wait for a specific index.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    pub fn committed(&self) -> Committed {
        let before = self.status.get();
        let applied = before.applied;
        let changes = before.generation_changes;
        // The indexes of another generation can be lower.
        let has_advanced = move |status: &GroupStatus| {
            status.applied > applied || status.generation_changes != changes
        };
        Committed {
            next: self.condition(has_advanced),
            status: self.status.clone(),
        }
    }
}

impl fmt::Debug for GroupConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GroupConditions")
    }
}

/// A future that resolves when this node applies another entry, or the group stops. See
/// [`GroupConditions::committed`].
///
/// # Examples
/// ```no_run
/// # async fn example(group: smalti::Group) {
/// while group.when().committed().await.is_ok() {
///     println!("applied index {}", group.status().applied);
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a condition does nothing unless it is awaited"]
pub struct Committed {
    next: Condition,
    status: watch::Sender<GroupStatus>,
}

impl Committed {
    /// Waits until all entries up to `index` are committed and applied on this node.
    ///
    /// # Errors
    /// Resolves to [`Stopped`] if the group stops on this node before the condition is met.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     group: smalti::Group,
    /// #     index: smalti::groups::Index,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// group.when().committed().reaches(index).await?;
    /// assert!(group.status().applied >= index);
    /// # Ok(()) }
    /// ```
    pub fn reaches(self, index: impl Into<Index>) -> Condition {
        let index = index.into();
        Condition::when(&self.status, move |status| status.applied >= index)
    }
}

impl Future for Committed {
    type Output = Result<(), Stopped>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.next).poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures_util::FutureExt;
    use smalti_base::id::Digest;
    use smalti_consensus::driver::Role;
    use smalti_consensus::ids::Generation;

    use super::*;

    fn peer(n: u8) -> PeerId {
        PeerId::from_bytes([n; 32])
    }

    fn generation(n: u8) -> Generation {
        Generation(Digest::from_bytes([n; 32]))
    }

    fn version(n: u8) -> Version {
        Version {
            generation: generation(n),
            index: Index(4),
        }
    }

    fn status(role: Role, leader: Option<PeerId>, applied: u64) -> GroupStatus {
        GroupStatus {
            generation: Some(generation(1)),
            role,
            leader,
            applied: Index(applied),
            is_online: leader.is_some(),
            ..GroupStatus::new()
        }
    }

    fn is_ready(condition: &mut (impl Future + Unpin)) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        Pin::new(condition).poll(&mut cx).is_ready()
    }

    #[test]
    fn conditions_match_the_status() {
        let none = status(Role::Follower, None, 3);
        let leads = status(Role::Leader, Some(peer(1)), 3);
        let follows = status(Role::Follower, Some(peer(2)), 4);
        let stopped = GroupStatus {
            generation_changes: 1,
            ..leads.after_stop(Stopped::Left)
        };
        type Make = fn(&GroupConditions) -> Condition;
        let reaches: [Make; 2] = [
            |when| when.reaches(version(1)),
            |when| when.reaches(version(2)),
        ];
        let table: [(&str, Make, [bool; 4]); 12] = [
            ("reaches version", reaches[0], [false, false, true, false]),
            ("another generation", reaches[1], [false; 4]),
            (
                "elected",
                |when| when.leader_elected().unmet().unmet(),
                [false, true, true, false],
            ),
            (
                "is 1",
                |when| when.leader_is(peer(1)),
                [false, true, false, false],
            ),
            (
                "leads",
                GroupConditions::is_leader,
                [false, true, false, false],
            ),
            (
                "follows",
                GroupConditions::is_follower,
                [false, false, true, false],
            ),
            (
                "online",
                GroupConditions::online,
                [false, true, true, false],
            ),
            (
                "offline",
                GroupConditions::offline,
                [true, false, false, true],
            ),
            (
                "reaches",
                |when| when.committed().reaches(Index(4)),
                [false, false, true, false],
            ),
            (
                "not elected",
                |when| when.leader_elected().unmet(),
                [true, false, false, true],
            ),
            (
                "changed",
                |when| when.leader_changed().unmet().unmet(),
                [false, true, true, false],
            ),
            (
                "generation_changed",
                GroupConditions::generation_changed,
                [false, false, false, true],
            ),
        ];
        for (name, make, expected) in table {
            let watched = watch::Sender::new(none.clone());
            let condition = make(&GroupConditions::new(watched.clone()));
            for (status, expected) in [&none, &leads, &follows, &stopped]
                .into_iter()
                .zip(expected)
            {
                watched.send_replace(status.clone());
                assert_eq!(condition.is_condition_met(), expected, "{name}: {status:?}");
            }
        }
    }

    #[test]
    fn a_condition_completes_each_time_it_becomes_true() {
        let watched = watch::Sender::new(status(Role::Leader, Some(peer(1)), 3));
        let when = GroupConditions::new(watched.clone());
        let mut led = when.leader_elected();
        let mut changed = when.leader_changed();
        let mut more = when.committed();
        assert!(is_ready(&mut led) && !is_ready(&mut led));
        assert!(!is_ready(&mut changed) && !is_ready(&mut more));
        watched.send_replace(status(Role::Follower, None, 3));
        assert!(!is_ready(&mut led) && !is_ready(&mut changed));
        watched.send_replace(status(Role::Follower, Some(peer(2)), 4));
        assert!(is_ready(&mut led) && is_ready(&mut changed) && is_ready(&mut more));
    }

    #[test]
    fn committed_completes_in_a_generation_with_lower_indexes() {
        let watched = watch::Sender::new(status(Role::Leader, Some(peer(1)), 9));
        let when = GroupConditions::new(watched.clone());
        let mut committed = when.committed();
        assert!(!is_ready(&mut committed));
        watched.send_replace(GroupStatus {
            generation: Some(generation(2)),
            generation_changes: 1,
            ..status(Role::Follower, Some(peer(2)), 3)
        });
        assert!(is_ready(&mut committed));
    }

    #[test]
    fn leader_conditions_return_each_new_leader_and_then_the_stop_reason() {
        let watched = watch::Sender::new(status(Role::Follower, None, 3));
        let when = GroupConditions::new(watched.clone());
        let mut elected = when.leader_elected();
        let mut changed = when.leader_changed();
        for (leader, is_elected, is_changed) in [
            (Some(1), true, true),
            (Some(1), false, false),
            (Some(2), true, true),
            (None, false, false),
            (Some(2), true, false),
            (Some(1), true, true),
        ] {
            let leader = leader.map(peer);
            watched.send_replace(status(Role::Follower, leader, 3));
            let expected = |is_ready: bool| leader.filter(|_| is_ready).map(Ok);
            assert_eq!((&mut elected).now_or_never(), expected(is_elected));
            assert_eq!((&mut changed).now_or_never(), expected(is_changed));
            assert_eq!(elected.clone().now_or_never(), leader.map(Ok));
        }
        watched.send_replace(watched.get().after_stop(Stopped::Deleted));
        watched.end(Stopped::Deleted);
        assert_eq!(elected.now_or_never(), Some(Err(Stopped::Deleted)));
        assert_eq!(changed.now_or_never(), Some(Err(Stopped::Deleted)));
    }
}
