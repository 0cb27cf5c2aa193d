//! Generates the actions of a schedule.
//!
//! A schedule consists of rounds. Each round provokes a transition of the protocol, such as an
//! election, waits until that transition is in progress, and then disturbs it. Faults at random
//! times rarely hit these windows, which last about one round trip.

use std::ops::RangeInclusive;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use smalti_sim::rng::Streams;

use super::RaftSchedule;
use super::action::ActionKind::{self, *};
use super::action::ActionTarget::{self, *};
use super::action::{RaftAction, Span, Trigger};
use super::setup::{Theme, pick};
use crate::raft::moments::Moment;

/// The spans of up to 1/64 of an election timeout, which end while messages are still in flight.
const INSTANT: RangeInclusive<u8> = 0..=96;
/// The spans from 1/32 to one election timeout, which last a few round trips.
const SHORT: RangeInclusive<u8> = 112..=192;
/// The spans from 1/32 to 1/16 of an election timeout, which outlast the batching of inputs.
const BRIEF: RangeInclusive<u8> = 112..=128;
/// The spans from 1/4 to 1/2 of an election timeout, which let a write commit.
const MEDIUM: RangeInclusive<u8> = 160..=176;
/// The spans from one to six election timeouts, which usually outlast an election.
const LONG: RangeInclusive<u8> = 192..=232;
/// The spans from four to sixteen election timeouts, after which a voter is usually replaced.
const VERY_LONG: RangeInclusive<u8> = 224..=255;

const NOW: Trigger = Trigger::Events(0);

/// The faults that prevent a member from participating.
const OUTAGES: &[ActionKind] = &[
    Isolate,
    Isolate,
    Isolate,
    IsolatePair,
    DropOutgoing,
    DropIncoming,
    DelayOutgoing,
    DelayIncoming,
    Crash,
    CrashInStep,
    FailSync,
    Pause,
];
/// The faults that only hinder a member.
const HINDRANCES: &[ActionKind] = &[
    Disconnect,
    DelayLink,
    DelayOutgoing,
    DelayIncoming,
    SlowDisk,
    DisturbLinks,
];

/// Returns the actions of a seed.
pub(super) fn generate(seed: u64) -> Vec<RaftAction> {
    let theme = Theme::of_seed(seed);
    let mut generator = ScheduleGenerator::new(Streams::new(seed).stream("actions"));
    let mut len = generator.rng.random_range(16..=48);
    if theme == Theme::Merge {
        generator.meeting();
    }
    if matches!(theme, Theme::Merge | Theme::Rollback | Theme::Recovery) {
        // These rounds take long, or have little effect after the first ones.
        len /= 2;
    }
    while generator.actions.len() < len {
        match theme {
            Theme::LeaderStorm => generator.storm(),
            Theme::Swarm => generator.swarm(),
            Theme::Membership => generator.membership_change(),
            Theme::CatchUp => generator.catch_up(),
            Theme::Merge => generator.merge(),
            Theme::Recovery => generator.recovery(),
            Theme::Rollback => generator.rollback(),
            Theme::Restart => {
                generator.restarts();
                break;
            }
        }
        // Rounds of other themes combine the features.
        match generator.rng.random_range(0..16) {
            0 => generator.membership_change(),
            1 => generator.catch_up(),
            2 | 3 => generator.storm(),
            4..=8 => generator.random_action(),
            _ => {}
        }
    }
    generator.actions.truncate(RaftSchedule::ACTIONS_MAX);
    generator.actions
}

struct ScheduleGenerator {
    rng: ChaCha8Rng,
    /// The outages of this schedule. Some faults hide the effects of others, so each schedule uses
    /// only a few kinds.
    outages: Vec<ActionKind>,
    /// The kinds of the random actions of this schedule.
    kinds: Vec<ActionKind>,
    actions: Vec<RaftAction>,
}

impl ScheduleGenerator {
    fn new(mut rng: ChaCha8Rng) -> Self {
        let mut subset = |all: &[ActionKind]| {
            let len = rng.random_range(2..=8);
            (0..len).map(|_| pick(&mut rng, all)).collect()
        };
        Self {
            outages: subset(OUTAGES),
            kinds: subset(&ActionKind::ALL),
            actions: Vec::new(),
            rng,
        }
    }

    // ---- Rounds ----

    /// Deposes the leader, and waits for the next one. The following round hits that leader before
    /// it has replicated its log.
    fn storm(&mut self) {
        if self.one_in(3) {
            self.request(NOW, Leader);
        }
        let trigger = Trigger::Events(self.few_events());
        if self.one_in(6) {
            let target = self.follower();
            self.push(trigger, Transfer, target, SHORT);
        } else {
            self.outage(trigger, Leader, LONG);
            self.request(NOW, Subject);
        }
        match self.rng.random_range(0..6) {
            0 => self.disturb(&[Moment::PreVote, Moment::Candidacy, Moment::Vote]),
            1 => self.contested_election(),
            _ => {}
        }
        let elected = self.after(&[Moment::Election]);
        if self.one_in(2) {
            self.push(elected, Repair, Leader, SHORT);
        } else {
            self.request(elected, Leader);
        }
        if self.one_in(3) {
            let trigger = self.after(&[Moment::Append, Moment::Commit, Moment::Truncation]);
            let target = pick(&mut self.rng, &[Leader, FormerLeader, Subject]);
            self.request(trigger, target);
        }
    }

    /// Delays a candidate so that it gets a rival, and restarts the next voter.
    fn contested_election(&mut self) {
        let candidacy = self.after(&[Moment::Candidacy]);
        let kind = pick(
            &mut self.rng,
            &[DelayOutgoing, DelayLink, Disconnect, SlowDisk],
        );
        self.push(candidacy, kind, Subject, LONG);
        let vote = self.after(&[Moment::Vote]);
        self.push(vote, Crash, Subject, INSTANT);
    }

    fn swarm(&mut self) {
        self.push(NOW, Load, Leader, LONG);
        for _ in 0..6 {
            self.random_action();
        }
    }

    /// Makes the leader replace a voter, and disturbs the pending configuration.
    fn membership_change(&mut self) {
        let trigger = self.elapsed(SHORT);
        let target = self.any_target();
        let kind = pick(&mut self.rng, &[ShutDown, ShutDown, Crash, Isolate, Repair]);
        self.push(trigger, kind, target, VERY_LONG);
        if matches!(kind, Crash | Isolate) && self.one_in(2) {
            let trigger = self.elapsed(LONG);
            self.push(trigger, Remove, Subject, SHORT);
        }
        self.disturb(&[Moment::Configuration]);
        self.request(NOW, Leader);
        if self.one_in(2) {
            self.disturb(&[Moment::Configuration, Moment::Election]);
        }
        let trigger = self.elapsed(LONG);
        self.push(trigger, Repair, Leader, SHORT);
    }

    /// Lets a member fall behind, and disturbs the transfer of the entries or of a snapshot.
    fn catch_up(&mut self) {
        let target = self.any_target();
        self.outage(NOW, target, VERY_LONG);
        self.request(NOW, Subject);
        self.push(NOW, Load, Leader, LONG);
        let trigger = self.elapsed(LONG);
        self.push(trigger, Repair, Leader, SHORT);
        self.request(NOW, Leader);
        self.disturb(&[
            Moment::Snapshot,
            Moment::Snapshot,
            Moment::Fetch,
            Moment::Restore,
        ]);
        self.request(NOW, Leader);
    }

    /// Writes to both generations, and ends their partition.
    fn meeting(&mut self) {
        for target in [Leader, FormerLeader] {
            self.request(NOW, target);
        }
        let trigger = self.elapsed(SHORT);
        self.push(trigger, Repair, Leader, SHORT);
        if self.one_in(2) {
            self.push(NOW, Load, Leader, LONG);
        }
    }

    fn merge(&mut self) {
        let moments = [
            Moment::Comparison,
            Moment::Comparison,
            Moment::Seal,
            Moment::Snapshot,
        ];
        if self.one_in(2) {
            self.disturb(&moments);
            self.request(NOW, Subject);
        } else {
            let trigger = self.after(&moments);
            self.request(trigger, Subject);
        }
        if self.one_in(8) {
            let trigger = Trigger::Events(self.few_events());
            self.push(trigger, CrashMajority, Subject, SHORT);
        }
    }

    /// Crashes a majority while the logs differ, and disturbs the recovery.
    fn recovery(&mut self) {
        let target = self.follower();
        self.outage(NOW, target, LONG);
        self.push(NOW, Write, Leader, SHORT);
        let trigger = self.elapsed(SHORT);
        let target = self.any_target();
        self.push(trigger, CrashMajority, target, SHORT);
        self.disturb(&[Moment::Promise]);
        if self.one_in(3) {
            let trigger = self.elapsed(SHORT);
            let target = self.any_target();
            self.push(trigger, ForceRecovery, target, SHORT);
        }
        let trigger = self.elapsed(VERY_LONG);
        self.request(trigger, Leader);
    }

    /// Makes a member forget entries that another member lacks too, and then deposes the leader.
    fn rollback(&mut self) {
        let trigger = self.elapsed(SHORT);
        let target = pick(
            &mut self.rng,
            &[Leader, Follower(0), Follower(0), Follower(1)],
        );
        self.push(trigger, Disconnect, Leader, VERY_LONG);
        let trigger = self.elapsed(SHORT);
        self.push(trigger, CopyStore, target, INSTANT);
        let trigger = self.elapsed(SHORT);
        self.push(trigger, Write, Leader, SHORT);
        let trigger = self.after(&[Moment::Commit]);
        self.push(trigger, Isolate, Leader, VERY_LONG);
        self.push(NOW, RollBack, Subject, INSTANT);
        if self.one_in(2) {
            // Restarts that no other member observes raise the boot number again.
            self.push(NOW, Isolate, Subject, LONG);
            for _ in 0..self.rng.random_range(1..=3) {
                let trigger = self.elapsed(SHORT);
                self.push(trigger, Crash, Subject, INSTANT);
            }
        }
        let trigger = self.after(&[Moment::Election]);
        self.push(trigger, Repair, Leader, SHORT);
    }

    /// Restarts several followers. The rollback comes last, because it limits the restarts.
    fn restarts(&mut self) {
        for _ in 0..self.rng.random_range(2..=4) {
            self.snapshot_within_log();
        }
        self.heartbeat_after_rollback();
    }

    /// Crashes a follower that has uncommitted entries, and lets it fall far behind a new leader.
    /// The follower then fetches a snapshot, which may end among those entries.
    fn snapshot_within_log(&mut self) {
        let trigger = self.elapsed(MEDIUM);
        self.push(trigger, Write, Leader, SHORT);
        let trigger = self.elapsed(MEDIUM);
        self.push(trigger, DropIncoming, Leader, MEDIUM);
        // Simultaneous writes would share one entry.
        for _ in 0..4 {
            let trigger = self.elapsed(BRIEF);
            self.push(trigger, Write, Leader, SHORT);
        }
        let trigger = self.elapsed(BRIEF);
        self.push(trigger, Crash, Follower(0), VERY_LONG);
        for _ in 0..2 {
            let trigger = self.elapsed(MEDIUM);
            self.push(trigger, Write, Leader, SHORT);
        }
        // The current leader would probe an entry that the follower has.
        self.push(NOW, Transfer, Follower(1), SHORT);
        let trigger = self.after(&[Moment::Election]);
        self.push(trigger, Read, Leader, SHORT);
        let trigger = self.elapsed(MEDIUM);
        self.push(trigger, Repair, Leader, SHORT);
    }

    /// Rolls a follower back while heartbeats for the entries that it loses are in flight.
    fn heartbeat_after_rollback(&mut self) {
        let follower = self.follower();
        let trigger = self.elapsed(LONG);
        self.push(trigger, CopyStore, follower, INSTANT);
        let trigger = self.elapsed(MEDIUM);
        self.push(trigger, Write, Leader, SHORT);
        // The leader sends separate heartbeats once the follower has stopped responding.
        let trigger = self.elapsed(MEDIUM);
        self.longest_delay(trigger, DelayIncoming, follower);
        let trigger = self.elapsed(*LONG.start()..=*LONG.start() + 16);
        self.push(trigger, Repair, Leader, SHORT);
        self.push(NOW, RollBack, Subject, INSTANT);
        // The follower bonds promptly, but cannot catch up before the heartbeats have arrived.
        self.push(NOW, Repair, Subject, SHORT);
        self.longest_delay(NOW, DelayOutgoing, Subject);
        let trigger = self.elapsed(LONG);
        self.request(trigger, Subject);
    }

    // ---- Single actions ----

    /// Injects a fault after one of the moments, usually on its subject or on the leader.
    fn disturb(&mut self, moments: &[Moment]) {
        let trigger = self.after(moments);
        let other = self.any_target();
        let target = pick(&mut self.rng, &[Subject, Subject, Leader, other]);
        match self.rng.random_range(0..6) {
            0 => self.push(trigger, Crash, target, INSTANT),
            1 | 2 => {
                let kind = pick(&mut self.rng, HINDRANCES);
                self.push(trigger, kind, target, LONG);
            }
            _ => self.outage(trigger, target, LONG),
        }
    }

    fn random_action(&mut self) {
        let trigger = match self.rng.random_range(0..8) {
            0 => self.after(&Moment::ALL),
            1..=3 => self.elapsed(SHORT),
            _ => Trigger::Events(self.few_events()),
        };
        let kind = pick(&mut self.rng, &self.kinds);
        let target = self.any_target();
        self.push(trigger, kind, target, *SHORT.start()..=u8::MAX);
    }

    fn outage(&mut self, trigger: Trigger, target: ActionTarget, lasts: RangeInclusive<u8>) {
        let kind = pick(&mut self.rng, &self.outages);
        self.push(trigger, kind, target, lasts);
    }

    /// Delays messages by two election timeouts.
    fn longest_delay(&mut self, trigger: Trigger, kind: ActionKind, target: ActionTarget) {
        self.actions.push(RaftAction {
            trigger,
            kind,
            target,
            lasts: Span(self.rng.random_range(VERY_LONG)),
            level: 7,
        });
    }

    fn request(&mut self, trigger: Trigger, target: ActionTarget) {
        let kind = pick(&mut self.rng, &[Write, Write, Read]);
        self.push(trigger, kind, target, SHORT);
    }

    fn push(
        &mut self,
        trigger: Trigger,
        kind: ActionKind,
        target: ActionTarget,
        lasts: RangeInclusive<u8>,
    ) {
        self.actions.push(RaftAction {
            trigger,
            kind,
            target,
            lasts: Span(self.rng.random_range(lasts)),
            level: self.rng.random_range(0..8),
        });
    }

    // ---- Choices ----

    fn after(&mut self, moments: &[Moment]) -> Trigger {
        Trigger::After {
            moment: pick(&mut self.rng, moments),
            events: self.few_events(),
        }
    }

    fn elapsed(&mut self, spans: RangeInclusive<u8>) -> Trigger {
        Trigger::Elapsed(Span(self.rng.random_range(spans)))
    }

    fn few_events(&mut self) -> u8 {
        pick(&mut self.rng, &[0, 0, 0, 0, 0, 1, 2, 3, 5, 9])
    }

    fn any_target(&mut self) -> ActionTarget {
        pick(&mut self.rng, &ActionTarget::ALL)
    }

    fn follower(&mut self) -> ActionTarget {
        Follower(self.rng.random_range(0..4))
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.rng.random_ratio(1, count)
    }
}
