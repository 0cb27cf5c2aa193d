//! Provides the node's measurements and rate limit for automatic leader placement.
//!
//! The node periodically sends its measurements, called a *survey*, to each of its groups. Each
//! group then decides for itself whether to move its leader. A survey uses only local information,
//! so it causes no traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Duration;
use smalti_consensus::Survey;

use super::registry::Groups;
use crate::connections::Connections;
use crate::groups::status::GroupStatus;
use crate::groups::worker::inbox::Event;

/// The interval between two surveys.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of groups that may move their leader away from this node per survey.
const MOVES_MAX: usize = 32;
/// The number of groups that a node may lead beyond its fair share. A smaller imbalance is not
/// worth the elections that correcting it would cause.
const SURPLUS_MAX: usize = 8;
/// The fixed-point value of one whole group in the calculation of fair shares. It is divisible by
/// every number of voters up to seven.
const WHOLE: usize = 420;

/// Sends a survey to every group of the node at a fixed interval.
pub(in crate::groups) async fn run(groups: Groups, connections: Connections) {
    let (runtime, local) = (groups.tasks().runtime(), groups.0.local);
    let mut last_permitted = None;
    loop {
        let due_at = runtime.now() + SURVEY_INTERVAL;
        runtime.sleep_until(due_at, "leader placement").await;
        let mut statuses = groups.statuses();
        statuses.retain(|_, status| status.stopped.is_none() && status.voters.contains(&local));
        let voters = statuses.values().flat_map(|status| status.voters.iter());
        let voters: BTreeSet<PeerId> = voters.copied().collect();
        let is_queueing = voters.iter().any(|peer| connections.is_queueing(*peer));
        let rtt = |peer| Some((peer, connections.rtt(peer)?));
        let rtts = Arc::new(voters.into_iter().filter_map(rtt).collect());
        let leads_too_many = leads_too_many(&statuses);
        let led = statuses.iter().filter(|(_, status)| status.is_leader());
        let permitted = next_permitted(led.map(|(group, _)| *group).collect(), last_permitted);
        last_permitted = permitted.last().copied();
        for group in statuses.into_keys() {
            let survey = Survey {
                rtts: Arc::clone(&rtts),
                is_queueing,
                leads_too_many,
                may_move: permitted.contains(&group),
            };
            groups.send_event(group, Event::Survey(survey));
        }
    }
}

/// Returns whether the node leads too many of the groups in which it votes. Its share of a group
/// with `n` voters is `1 / n`.
fn leads_too_many(statuses: &BTreeMap<GroupId, GroupStatus>) -> bool {
    let share: usize = statuses.values().map(|it| WHOLE / it.voters.len()).sum();
    let led = statuses.values().filter(|it| it.is_leader()).count();
    led > share / WHOLE + SURPLUS_MAX
}

/// Selects the groups that may move their leader next. The groups in `led`, which this node leads,
/// are selected round-robin. Otherwise, groups that never move their leader could block the other
/// groups.
fn next_permitted(mut led: Vec<GroupId>, last: Option<GroupId>) -> Vec<GroupId> {
    let served = led.partition_point(|group| Some(*group) <= last);
    led.rotate_left(served);
    led.truncate(MOVES_MAX);
    led
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_take_turns_within_the_rate_limit() {
        let led: Vec<_> = (0..50).map(|it| GroupId::from_bytes([it; 32])).collect();
        let first = next_permitted(led.clone(), None);
        assert_eq!(first, led[..32]);
        let second = next_permitted(led.clone(), first.last().copied());
        assert_eq!(second, [&led[32..], &led[..14]].concat());
    }
}
