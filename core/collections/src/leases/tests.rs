//! Runs clients against one table, with a deliberate bug for each rule.

use smalti_base::id::{Digest, PeerId};
use smalti_base::time::Duration;
use smalti_base::{Mutant, MutantTest, assert_noticed};
use smalti_consensus::application::ApplyBudget;
use smalti_consensus::config::Config;
use smalti_consensus::ids::Generation;

use super::client::REQUEST_BYTES_MAX;
use super::*;
use crate::codec::{Decoder, Encoder};
use crate::cost::CostMeter;
use crate::element::KeyType;
use crate::history::ChangeCollector;
use crate::sessions::SessionExpiry;
use crate::value::ValueType;
use crate::{AnyChange, AnyKey, AnyValue, Contents};

const TTL: Duration = Duration::from_secs(12);
const UNKNOWN: Failure = Failure {
    may_have_applied: true,
};

struct Cluster {
    table: LeaseTable,
    generation: Generation,
    clients: Vec<Client>,
    expiry: [SessionExpiry; 3],
    now: Moment,
}

impl Cluster {
    fn new(mutant: Option<Mutant>) -> Self {
        let mut table = LeaseTable::new((KeyType::of::<u32>(0), ValueType::of::<()>()));
        table.mutant = mutant;
        let client = |node: u8| {
            let settings = Settings {
                local: PeerId::from_bytes([node; 32]),
                ttl: TTL,
                min_token: 0,
            };
            let mut client = Client::new(settings, u64::from(node + 1) << 32);
            client.mutant = mutant;
            client
        };
        Self {
            table,
            generation: Generation(Digest::from_bytes([1; 32])),
            clients: (0..3).map(client).collect(),
            expiry: Default::default(),
            now: Moment::default(),
        }
    }

    fn advance(&mut self, by: Duration) {
        self.now = Moment {
            monotonic: self.now.monotonic + by,
            wall: self.now.wall + by,
        };
    }

    fn request(&mut self, node: usize, id: ClaimId, key: u32, len: usize) {
        let request = LeaseRequest {
            id,
            may_wait: true,
            key: AnyKey::new(key),
            value: AnyValue::new(()),
        };
        self.clients[node].acquire(request, len);
    }

    fn observe(&mut self, node: usize) {
        self.table
            .observe(self.now.monotonic, &mut self.expiry[node]);
        self.clients[node].observe(self.now, |session, claim| {
            self.table.granted(session, claim)
        });
    }

    /// Returns the next update of a node, or else the sessions that it expires.
    fn command(&mut self, node: usize) -> Option<LeaseOperation> {
        self.observe(node);
        self.clients[node].poll_command(self.now).or_else(|| {
            let expired = self.expiry[node].take_expired(self.now.monotonic, true);
            (!expired.is_empty()).then_some(LeaseOperation::Expire(expired))
        })
    }

    fn apply(&mut self, operation: LeaseOperation) -> UpdateReply {
        self.table.execute(
            operation,
            self.now.wall,
            &mut ChangeCollector::new(AnyChange::retained_size),
        )
    }

    fn events(&mut self, node: usize) -> Vec<Event> {
        self.observe(node);
        std::iter::from_fn(|| self.clients[node].poll_event()).collect()
    }

    /// Executes the commands of a node, and returns its events.
    fn run(&mut self, node: usize) -> Vec<Event> {
        while let Some(operation) = self.command(node) {
            let reply = self.apply(operation);
            self.clients[node].completed(self.now, Ok((self.generation, reply)));
        }
        self.events(node)
    }

    /// Requests key 0, and returns the token if the key is granted.
    fn lock(&mut self, node: usize, id: ClaimId) -> Option<u64> {
        self.request(node, id, 0, 1);
        token(&self.run(node))
    }

    /// Revokes the lease of key 0, and returns whether it had this token.
    fn revoke(&mut self, token: u64) -> bool {
        let revocation = LeaseOperation::Revoke(AnyKey::new(0_u32), token);
        self.apply(revocation).is_some()
    }
}

impl LeaseTable {
    /// Returns the table that a snapshot of this one restores.
    fn through_snapshot(&self) -> Self {
        let mut restored = Self::new(self.types);
        let mut cursor = self.item_cursor();
        let mut encoder = Encoder::default();
        while let Some(encoded) = cursor(&mut encoder) {
            encoded.unwrap();
        }
        let mut decoder = Decoder::new(&encoder.bytes);
        while !decoder.rest.is_empty() {
            restored.restore_next(&mut decoder).unwrap();
        }
        restored
    }
}

fn token(events: &[Event]) -> Option<u64> {
    events.iter().find_map(|event| match event {
        Event::Granted(_, token) => Some(*token),
        _ => None,
    })
}

fn grants_in_order_and_forgets_free_keys(mut it: Cluster) {
    let mut last = it.lock(0, 0);
    assert_eq!((it.lock(1, 1), it.lock(2, 2)), (None, None));
    for id in 0..9 {
        let node = id as usize % 3;
        it.clients[node].release(id);
        assert_eq!(it.lock(node, id + 3), None);
        let next = token(&it.run((node + 1) % 3));
        assert!(next > last, "the first waiter is next");
        last = next;
    }
    for id in 9..12 {
        it.clients[id as usize % 3].release(id);
        it.run(id as usize % 3);
    }
    assert!(it.table.queues.is_empty() && it.table.sessions.is_empty());
}

fn expires_only_without_a_renewal(mut it: Cluster) {
    it.lock(0, 0).unwrap();
    it.run(1);
    it.advance(TTL * 5 / 4 - Duration::from_millis(1));
    assert!(it.command(1).is_none());
    assert_eq!(it.events(0), [Event::Lost(0)]);
    it.advance(Duration::from_millis(1));
    let delayed = it.command(1).unwrap();
    it.lock(0, 1).unwrap();
    it.apply(delayed);
    it.clients[1].completed(it.now, Ok((it.generation, None)));
    assert_eq!(it.lock(1, 0), None, "a renewed session survives");
    it.advance(TTL * 5 / 4);
    assert!(token(&it.run(1)).is_some());
}

fn a_failed_request_never_holds_a_key(mut it: Cluster) {
    it.lock(0, 0).unwrap();
    it.request(0, 1, 7, 1);
    let delayed = it.command(0).unwrap();
    it.clients[0].completed(it.now, Err(UNKNOWN));
    it.advance(TTL / 4);
    assert_eq!(it.run(0), [Event::Failed(1), Event::Released(1)]);
    it.apply(delayed);
    assert_eq!(it.table.queues.len(), 1, "a stale update is ignored");
}

fn a_failed_release_is_retried(mut it: Cluster) {
    it.lock(0, 0).unwrap();
    it.clients[0].release(0);
    it.command(0).unwrap();
    it.clients[0].completed(it.now, Err(UNKNOWN));
    it.advance(TTL / 2);
    it.run(0);
    assert!(it.table.queues.is_empty(), "the release is retried");
}

fn a_release_that_a_recovery_has_lost_frees_its_key(mut it: Cluster) {
    it.lock(0, 0).unwrap();
    it.request(0, 1, 1, 1);
    it.run(0);
    let survivor = it.table.clone();
    it.clients[0].release(0);
    it.run(0);
    it.table = survivor;
    it.generation = Generation(Digest::from_bytes([2; 32]));

    assert_eq!(it.lock(1, 0), None);
    let mut events = Vec::new();
    for _ in 0..6 {
        it.advance(TTL / 3);
        events.extend([it.run(0), it.run(1)].concat());
    }
    assert!(
        events.contains(&Event::Lost(1)) && token(&events).is_some(),
        "a lease ends with its generation"
    );
}

fn a_slow_reply_does_not_extend_a_lease(mut it: Cluster) {
    it.request(0, 0, 0, 1);
    let command = it.command(0).unwrap();
    let reply = it.apply(command);
    it.advance(TTL);
    it.clients[0].completed(it.now, Ok((it.generation, reply)));
    assert_eq!(it.events(0), [], "a late reply grants no lease");
    assert!(
        token(&it.run(0)).is_some(),
        "a renewal with a fast reply grants the lease"
    );
}

fn a_suspend_ends_a_lease(mut it: Cluster) {
    it.lock(0, 0).unwrap();
    it.now.wall = it.now.wall + TTL;
    assert_eq!(it.events(0), [Event::Lost(0)], "a suspend ends the lease");
}

fn closing_reports_the_loss_first(mut it: Cluster) {
    it.lock(0, 0).unwrap();
    it.lock(1, 0);
    it.clients[0].close();
    assert_eq!(it.events(0), [Event::Lost(0)], "the loss is reported first");
    it.run(0);
    assert!(it.clients[0].is_finished() && token(&it.run(1)).is_some());
}

fn a_restore_keeps_holders_and_tokens(mut it: Cluster) {
    let backup = it.table.clone();
    it.advance(TTL);
    let first = it.lock(0, 0);
    it.table.restore_backup(&backup);
    it.now.wall = Moment::default().wall;
    assert_eq!(it.lock(1, 0), None);
    it.clients[0].release(0);
    it.run(0);
    assert!(token(&it.run(1)) > first, "tokens increase after a restore");
}

fn commands_are_bounded(mut it: Cluster) {
    for key in 0..8 {
        it.request(0, key.into(), key, REQUEST_BYTES_MAX / 2);
    }
    let first = it.command(0).unwrap();
    let reply = it.apply(first);
    assert_eq!(it.table.queues.len(), 2, "a command is bounded");
    it.clients[0].completed(it.now, Ok((it.generation, reply)));
    assert_eq!(it.run(0).len(), 8);
}

fn a_revoked_key_passes_on_after_the_confirmation(mut it: Cluster) {
    let held = it.lock(0, 0).unwrap();
    it.request(0, 1, 1, 1);
    it.run(0);
    it.lock(1, 0);
    assert!(!it.revoke(held + 1) && it.revoke(held));
    assert_eq!(it.run(1), [], "a revoked lease keeps its key");
    it.advance(TTL / 3);
    assert_eq!(it.run(0), [Event::Lost(0), Event::Released(0)]);
    assert!(token(&it.run(1)).is_some() && !it.revoke(held));
    assert!(it.table.revoked.is_empty() && it.table.queues.len() == 2);
}

/// The holder's renewals are applied, but it receives no reply until the key has passed on.
fn a_revoked_key_passes_on_without_a_confirmation(mut it: Cluster) {
    it.request(0, 0, 0, 1);
    let opening = it.command(0).unwrap();
    let reply = it.apply(opening);
    it.clients[0].completed(it.now, Ok((it.generation, reply)));
    let lagging = it.table.clone();
    let held = lagging.granted(it.clients[0].session(), 0).unwrap();
    it.lock(1, 0);
    for _ in 0..3 {
        assert!(it.revoke(held) && it.run(1).is_empty());
        it.advance(TTL * 5 / 12);
        let renewal = it.clients[0].poll_command(it.now).unwrap();
        it.apply(renewal);
        it.clients[0].completed(it.now, Err(UNKNOWN));
    }
    assert!(token(&it.run(1)).is_some());

    it.table = it.table.through_snapshot();
    it.advance(TTL / 12);
    let renewal = it.clients[0].poll_command(it.now).unwrap();
    let reply = it.apply(renewal);
    it.clients[0].completed(it.now, Ok((it.generation, reply)));
    it.clients[0].observe(it.now, |session, claim| lagging.granted(session, claim));
    let expected = [Event::Granted(0, held), Event::Lost(0)];
    assert_eq!(it.events(0), expected, "a revoked lease is not renewed");
}

const RULES: [MutantTest<Cluster>; 12] = [
    (
        Mutant::RevokedKeyFreedEarly,
        a_revoked_key_passes_on_after_the_confirmation,
        "a revoked lease keeps its key",
    ),
    (
        Mutant::RevokedLeaseRenewed,
        a_revoked_key_passes_on_without_a_confirmation,
        "a revoked lease is not renewed",
    ),
    (
        Mutant::WaiterOvertakes,
        grants_in_order_and_forgets_free_keys,
        "the first waiter is next",
    ),
    (
        Mutant::RenewedSessionExpired,
        expires_only_without_a_renewal,
        "a renewed session survives",
    ),
    (
        Mutant::StaleUpdateApplied,
        a_failed_request_never_holds_a_key,
        "a stale update is ignored",
    ),
    (
        Mutant::FailedReleaseForgotten,
        a_failed_release_is_retried,
        "the release is retried",
    ),
    (
        Mutant::LeaseOutlivesGeneration,
        a_release_that_a_recovery_has_lost_frees_its_key,
        "a lease ends with its generation",
    ),
    (
        Mutant::LeaseTimedFromReply,
        a_slow_reply_does_not_extend_a_lease,
        "a late reply grants no lease",
    ),
    (
        Mutant::SuspendIgnored,
        a_suspend_ends_a_lease,
        "a suspend ends the lease",
    ),
    (
        Mutant::ReleasedWhileHeld,
        closing_reports_the_loss_first,
        "the loss is reported first",
    ),
    (
        Mutant::RestoreLowersToken,
        a_restore_keeps_holders_and_tokens,
        "tokens increase after a restore",
    ),
    (
        Mutant::LeaseCommandUnbounded,
        commands_are_bounded,
        "a command is bounded",
    ),
];

#[test]
fn all_rules_hold() {
    for (_, test, _) in RULES {
        test(Cluster::new(None));
    }
}

#[test]
fn deliberate_bugs_are_detected() {
    assert_noticed(&RULES, |mutant| Cluster::new(Some(mutant)));
}

#[test]
fn a_lease_is_granted_only_with_time_for_a_renewal() {
    for (delay, is_granted) in [(TTL / 2, true), (TTL * 9 / 10, false)] {
        let mut it = Cluster::new(None);
        it.request(0, 0, 0, 1);
        let command = it.command(0).unwrap();
        it.advance(delay);
        let reply = it.apply(command);
        it.clients[0].completed(it.now, Ok((it.generation, reply)));
        assert_eq!(token(&it.events(0)).is_some(), is_granted);
        assert_eq!(token(&it.run(0)).is_some(), !is_granted);
    }
}

#[test]
fn a_node_with_slow_renewals_does_not_retain_a_key_without_a_grant() {
    for (delay, is_granted) in [(TTL * 8 / 10, true), (TTL * 11 / 10, false)] {
        let mut it = Cluster::new(None);
        it.request(0, 0, 0, 1);
        for _ in 0..2 {
            let command = it.command(0).unwrap();
            it.advance(delay);
            let reply = it.apply(command);
            it.clients[0].completed(it.now, Ok((it.generation, reply)));
        }
        assert_eq!(token(&it.events(0)).is_some(), is_granted);
        assert_eq!(it.clients[0].waiting(), None);
    }
}

#[test]
fn a_waiter_queues_again_after_its_session_has_expired() {
    let mut it = Cluster::new(None);
    it.lock(0, 0).unwrap();
    it.lock(1, 0);
    it.run(2);
    it.advance(TTL * 2);
    it.run(2);
    assert!(it.table.sessions.is_empty());
    assert!(token(&it.run(1)).is_some());
}

#[test]
fn a_renewal_follows_a_failed_update_without_further_requests() {
    let mut it = Cluster::new(None);
    it.lock(0, 0).unwrap();
    it.request(0, 1, 1, 1);
    it.command(0).unwrap();
    it.clients[0].completed(it.now, Err(UNKNOWN));
    it.request(0, 2, 2, 1);
    it.advance(TTL / 2);
    assert!(matches!(it.command(0), Some(LeaseOperation::Update(it)) if it.requests.is_empty()));

    // The withheld request fails together with the renewal.
    it.clients[0].completed(it.now, Err(UNKNOWN));
    assert!(it.events(0).contains(&Event::Failed(2)));
}

#[test]
fn a_failed_first_request_does_not_block_its_retry() {
    for is_applied in [true, false] {
        let mut it = Cluster::new(None);
        it.request(0, 0, 0, 1);
        let opening = it.command(0).unwrap();
        let first_session = it.clients[0].session();
        if is_applied {
            it.apply(opening);
        }
        it.clients[0].completed(it.now, Err(UNKNOWN));
        assert_eq!(it.events(0), [Event::Failed(0)]);

        it.advance(TTL / 12);
        assert!(it.lock(0, 1).is_some());
        assert_eq!(it.table.sessions.len(), 1);
        assert_ne!(it.clients[0].session(), first_session);
    }
}

#[test]
fn a_first_request_that_arrives_after_its_withdrawal_expires() {
    let mut it = Cluster::new(None);
    it.request(0, 0, 0, 1);
    let delayed = it.command(0).unwrap();
    it.clients[0].completed(it.now, Err(UNKNOWN));
    it.advance(TTL / 12);
    it.run(0);
    it.apply(delayed);
    assert_eq!(it.lock(0, 1), None);
    it.advance(TTL * 5 / 4);
    assert!(matches!(it.run(0)[..], [Event::Granted(1, _)]));
}

#[test]
fn a_rejected_first_request_needs_no_withdrawal() {
    let mut it = Cluster::new(None);
    it.request(0, 0, 0, 1);
    it.command(0).unwrap();
    let rejected = Failure {
        may_have_applied: false,
    };
    it.clients[0].completed(it.now, Err(rejected));
    it.advance(TTL);
    assert!(it.command(0).is_none());
    it.clients[0].close();
    assert!(it.clients[0].is_finished());
}

#[test]
fn only_the_holder_replaces_the_value_of_a_key() {
    let mut it = Cluster::new(None);
    it.lock(0, 0).unwrap();
    it.lock(1, 0);
    let is_accepted = |it: &mut Cluster, node: usize| {
        let session = it.clients[node].session();
        let reply = it.apply(LeaseOperation::SetValue(session, 0, AnyValue::new(())));
        reply.is_some()
    };
    assert!(is_accepted(&mut it, 0) && !is_accepted(&mut it, 1));
    it.clients[0].release(0);
    it.run(0);
    assert!(!is_accepted(&mut it, 0) && is_accepted(&mut it, 1));
}

#[test]
fn the_end_of_a_session_costs_its_claims_but_a_renewal_does_not() {
    let update = |closes, requests| {
        let renewal = crate::sessions::Renewal {
            session: 1,
            sequence: 1,
            opens: Some((PeerId::from_bytes([1; 32]), 1_000)),
            closes,
        };
        let header = table::Header {
            renewal,
            ..table::Header::default()
        };
        LeaseOperation::Update(Update { header, requests })
    };
    let requests = (0..10_000).map(|key: u32| LeaseRequest {
        id: key.into(),
        may_wait: true,
        key: AnyKey::new(key),
        value: AnyValue::new(()),
    });
    let mut table = Cluster::new(None).table;
    let changes = &mut ChangeCollector::new(AnyChange::retained_size);
    table.execute(
        update(false, requests.collect()),
        Moment::default().wall,
        changes,
    );
    let exceeds = |operation: LeaseOperation| {
        let mut budget = ApplyBudget::new(&Config::default());
        let meter = &mut CostMeter::new(&mut budget, 0);
        table
            .charge(&crate::codec::encoded(&operation), meter)
            .unwrap();
        budget.is_exceeded()
    };
    assert!(!exceeds(update(false, Vec::new())));
    assert!(exceeds(update(true, Vec::new())));
    assert!(exceeds(LeaseOperation::Expire(vec![(1, 1)])));
    assert!(!exceeds(LeaseOperation::Expire(vec![(2, 1)])));
}
