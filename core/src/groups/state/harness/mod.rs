//! A test harness that checks an application's state machine for determinism and for complete
//! snapshots.

use std::fmt;

use bytes::{Bytes, BytesMut};
use smalti_base::time::Duration;
use smalti_base::value;
use smalti_consensus::application::{
    ApplyContext, Effects, FrozenState, OutputsBuilder, ReplicatedState,
};
use smalti_consensus::config::Config;
use smalti_consensus::ids::{Index, Term};
use smalti_consensus::storage::ChunkReader;

use super::adapter::{Adapter, state_of};
use super::codec::{CommandCodec, output_of, push_output};
use super::machine::{Snapshot, StateMachine};
use crate::groups::error::Stopped;

/// The size of snapshot chunks in bytes. It is small, so that small states have several chunks.
const CHUNK_LEN: usize = 64;

/// The members of the harness. The first one is the reference for the others.
///
/// Nondeterminism can make any member differ. Several identical members are compared first, so that
/// nondeterminism is rarely reported as another defect.
const VARIANTS: [Variant; 9] = [
    Variant::Identical,
    Variant::Identical,
    Variant::Identical,
    Variant::Identical,
    Variant::Identical,
    Variant::Batched,
    Variant::Unencoded,
    Variant::Restarted,
    Variant::Lagging,
];

/// The way in which a member reaches its state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    /// The member applies one decoded command at a time.
    Identical,
    /// The member applies all commands of a step as one batch.
    Batched,
    /// The member applies the original commands, which were never encoded.
    Unencoded,
    /// After each step, a new state machine restores a snapshot and replaces the previous one.
    Restarted,
    /// After each step, a state machine that has missed the step restores a snapshot.
    Lagging,
}

impl Variant {
    /// Describes the defect that makes this member differ from the reference.
    const fn defect(self) -> &'static str {
        match self {
            Self::Identical => {
                "the state machine is not deterministic; check that it does not depend on the \
                 order of a `HashMap` or `HashSet`, a clock, randomness or shared state"
            }
            Self::Batched => "the results of `apply_batch` depend on the batch boundaries",
            Self::Unencoded => {
                "a command changes when it is encoded, for example because serde skips a field, \
                 or `apply_batch` differs from `apply`"
            }
            Self::Restarted => {
                "a member that has restored a snapshot differs; check that `snapshot` and \
                 `restore` include every field"
            }
            Self::Lagging => {
                "a member that has restored a snapshot over an older state differs; check that \
                 `restore` replaces all of the state"
            }
        }
    }
}

/// A test harness that checks a [`StateMachine`] for determinism and snapshot round trips.
///
/// The harness runs each step on several instances of the state machine, using the encoding of a
/// real group. Some instances restore a snapshot after every step. The harness requires no network,
/// runtime or simulator, so it is fast enough for property tests and fuzzers.
///
/// After each step, all instances must have the same outputs, events, timers and snapshots. State
/// that is missing from the snapshot is detected once it affects one of these or a
/// [query](Self::query).
///
/// Encoded values are compared without regard to the order of maps, unless they are
/// [canonical](Snapshot::CANONICAL) snapshots. The order of sequences matters, so use a `BTreeSet`
/// instead of a `HashSet` in outputs, events and snapshots. A snapshot with a custom encoding is
/// compared byte by byte.
///
/// # Panics
/// Every method panics if it detects a defect. The message names the step, the likely cause and the
/// two values that differ. A method also panics if the state machine panics, if a command, output
/// or snapshot cannot be encoded and decoded, or if [`StateMachine::refusal`] returns a reason.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti::groups::{NoOp, StateMachineHarness};
///
/// let mut harness = StateMachineHarness::new(NoOp::default);
/// harness.apply(());
/// harness.advance(Duration::from_secs(60));
/// harness.query(());
/// ```
pub struct StateMachineHarness<M: StateMachine> {
    create: Box<dyn Fn() -> M>,
    members: Vec<HarnessMember<M>>,
    /// The state machine that the lagging member used before the last step.
    outdated: Adapter<M>,
    /// The log index of the last step, which is also the number of steps.
    index: Index,
}

struct HarnessMember<M> {
    variant: Variant,
    adapter: Adapter<M>,
    effects: Effects,
}

impl<M: StateMachine> StateMachineHarness<M> {
    /// Creates a harness. `create` must return the state machine in its initial state.
    ///
    /// Both clocks of the [`ApplyContext`] start at zero, and only [`advance`](Self::advance)
    /// changes them.
    pub fn new(create: impl Fn() -> M + 'static) -> Self {
        let adapter = || Adapter::new(create(), Config::default());
        let members = VARIANTS.map(|variant| HarnessMember {
            variant,
            adapter: adapter(),
            effects: Effects::default(),
        });
        let mut harness = Self {
            members: members.into(),
            outdated: adapter(),
            create: Box::new(create),
            index: Index::ZERO,
        };
        harness.check_states();
        harness.restore_snapshots();
        harness
    }

    /// Applies a command, and returns its output.
    pub fn apply(&mut self, command: M::Command) -> M::Output {
        self.apply_batch([command]).remove(0)
    }

    /// Applies commands as one log entry, and returns their outputs.
    ///
    /// Use this method if the state machine overrides [`StateMachine::apply_batch`]. It also checks
    /// that the results do not depend on the batch boundaries.
    pub fn apply_batch(
        &mut self,
        commands: impl IntoIterator<Item = M::Command>,
    ) -> Vec<M::Output> {
        let mut commands: Vec<_> = commands.into_iter().collect();
        let encoded: Vec<_> = commands.iter().map(encode::<M>).collect();
        let outputs = self.step(|member, index| {
            let context = member.effects.context(index, Term(1));
            let mut outputs = OutputsBuilder::default();
            let mut encoded = encoded.iter().map(|command| &**command);
            let adapter = &mut member.adapter;
            match member.variant {
                Variant::Batched => adapter.apply(context, &mut encoded, &mut outputs),
                Variant::Unencoded => {
                    for command in commands.drain(..) {
                        apply_unencoded(adapter, command, context, &mut outputs);
                    }
                }
                Variant::Identical | Variant::Restarted | Variant::Lagging => {
                    for command in encoded {
                        adapter.apply(context, &mut std::iter::once(command), &mut outputs);
                    }
                }
            }
            outputs
        });
        let decode = |output: &EncodedValue| {
            let decoded = Adapter::<M>::decode(&output.0);
            decoded.unwrap_or_else(|error| panic!("failed to decode an output: {error}"))
        };
        outputs.iter().map(decode).collect()
    }

    /// Advances both clocks, and calls [`StateMachine::on_timer`] for each timer that is then due.
    pub fn advance(&mut self, duration: Duration) {
        self.step(|member, index| {
            member.effects.advance(duration);
            while let Some(id) = member.effects.pop_due_timer() {
                let context = member.effects.context(index, Term(1));
                member.adapter.on_timer(context, id);
            }
            OutputsBuilder::default()
        });
    }

    /// Runs a query, checks that all instances return the same result, and returns that result.
    pub fn query(&self, query: M::Query) -> M::QueryResult
    where
        M::Query: Clone,
        M::QueryResult: PartialEq + fmt::Debug,
    {
        let queries = std::iter::repeat_n(query, self.members.len());
        let members = self.members.iter().zip(queries);
        let results = members.map(|(member, query)| member.adapter.machine.query(query));
        self.compare("query results", results)
    }

    /// Returns an instance of the state machine, so that a test can check its invariants.
    #[must_use]
    pub fn machine(&self) -> &M {
        &self.members[0].adapter.machine
    }

    /// Runs one log entry on every member, compares the members, and returns the outputs.
    fn step(
        &mut self,
        mut run: impl FnMut(&mut HarnessMember<M>, Index) -> OutputsBuilder,
    ) -> Vec<EncodedValue> {
        self.index = self.index.next();
        let index = self.index;
        let earlier = self.members[0].adapter.freeze();
        let earlier_state = EncodedValue::of_snapshot(&*earlier);
        let mut outputs = Vec::new();
        for member in &mut self.members {
            let replies = run(member, index).finish(index);
            if let Some(refusal) = member.adapter.refusal() {
                panic!("step {}: {}", index.0, Stopped::from(refusal));
            }
            let replies = replies.iter().flatten();
            outputs.push(replies.map(EncodedValue::of_reply).collect::<Vec<_>>());
        }
        assert!(
            EncodedValue::of_snapshot(&*earlier) == earlier_state,
            "step {}: an earlier snapshot has changed; check that `snapshot` copies the state",
            index.0
        );
        let outputs = self.compare("outputs", outputs.into_iter());
        let effects = || self.members.iter().map(|member| &member.effects);
        self.compare("events", effects().map(take_events));
        self.compare("timers", effects().map(Effects::timers));
        self.compare("retained offsets", effects().map(Effects::hold));
        self.check_states();
        self.restore_snapshots();
        outputs
    }

    /// Replaces the state machines of the restarted and the lagging member.
    fn restore_snapshots(&mut self) {
        let chunks = chunks_of(&*self.members[0].adapter.freeze());
        for member in &mut self.members {
            match member.variant {
                Variant::Restarted => {
                    member.adapter = Adapter::new((self.create)(), Config::default());
                }
                Variant::Lagging => std::mem::swap(&mut member.adapter, &mut self.outdated),
                Variant::Identical | Variant::Batched | Variant::Unencoded => continue,
            }
            if let Err(error) = member.adapter.restore(ChunkReader::new(&chunks)) {
                panic!("step {}: {error}", self.index.0);
            }
        }
        self.check_states();
    }

    fn check_states(&self) {
        let states = || {
            let snapshots = self.members.iter().map(|member| member.adapter.freeze());
            snapshots.map(|snapshot| EncodedValue::of_snapshot(&*snapshot))
        };
        self.compare("states", states());
        if M::Snapshot::CANONICAL {
            self.compare("canonical snapshots", states().map(|state| state.0));
        }
    }

    /// Checks that the values of all members are equal, and returns the value of the reference.
    fn compare<T: PartialEq + fmt::Debug>(
        &self,
        name: &str,
        mut values: impl Iterator<Item = T>,
    ) -> T {
        let expected = values.next().expect("the harness has members");
        for (member, found) in self.members[1..].iter().zip(values) {
            assert!(
                found == expected,
                "step {}: {}\nthe {name} differ:\n  expected: {expected:?}\n     found: {found:?}",
                self.index.0,
                member.variant.defect(),
            );
        }
        expected
    }
}

impl<M: StateMachine> fmt::Debug for StateMachineHarness<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateMachineHarness")
            .field("steps", &self.index.0)
            .finish_non_exhaustive()
    }
}

fn encode<M: StateMachine>(command: &M::Command) -> BytesMut {
    let mut encoded = BytesMut::new();
    if let Err(error) = Adapter::<M>::encode(command, &mut encoded) {
        panic!("a group would reject the command: {error}");
    }
    encoded
}

/// Applies a command with the context that the adapter would provide after decoding it.
fn apply_unencoded<M: StateMachine>(
    adapter: &mut Adapter<M>,
    command: M::Command,
    mut context: ApplyContext,
    outputs: &mut OutputsBuilder,
) {
    context.required_version = M::required_version(&command);
    adapter.highest_required = adapter.highest_required.max(context.required_version);
    context.highest_required_version = adapter.highest_required;
    let output = adapter.machine.apply(command, context);
    push_output(outputs, |out| value::encode(&output, out));
}

fn take_events(effects: &Effects) -> Vec<EncodedValue> {
    let batches = effects.take_batches().into_iter();
    let events = batches.flat_map(|batch| batch.iter());
    events.map(|(_, event)| EncodedValue(event)).collect()
}

fn chunks_of(snapshot: &dyn FrozenState) -> Vec<Bytes> {
    let chunks = snapshot.to_chunks(CHUNK_LEN);
    chunks.expect("the adapter encodes every snapshot")
}

/// An encoded output, event or state. Equality ignores the order of maps.
struct EncodedValue(Bytes);

impl EncodedValue {
    fn of_snapshot(snapshot: &dyn FrozenState) -> Self {
        Self(state_of(&chunks_of(snapshot)).concat().into())
    }

    fn of_reply(reply: &[u8]) -> Self {
        match output_of(reply) {
            Ok(output) => Self(Bytes::copy_from_slice(output)),
            Err(error) => panic!("a command has no output: {error}"),
        }
    }
}

impl PartialEq for EncodedValue {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
            || value::state_fingerprint(&self.0)
                .is_some_and(|hash| Some(hash) == value::state_fingerprint(&other.0))
    }
}

impl fmt::Debug for EncodedValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&value::to_json(&self.0))
    }
}

#[cfg(test)]
mod tests;
