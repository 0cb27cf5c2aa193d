//! A backup that is being restored. Its parts are replicated state, so they are equal on all
//! members.

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_base::{mutant, wire};

use crate::application::{ApplyContext, Outputs, OutputsBuilder, ReplicatedState, StoredEffects};
use crate::backup::{ERASING_RELEASE, RestoreOutcome, RestoreStep};
use crate::config::Config;
use crate::entries::{CommandsIter, SessionId};
use crate::event_log::{EventBatch, EventEpoch};

/// The received parts of a backup. Cloning is cheap regardless of their number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PendingRestore {
    /// The session that sends the parts.
    pub(super) session: SessionId,
    parts: im::Vector<Bytes>,
    len: u64,
}

fn decode_backup(bytes: &[u8]) -> Result<(StoredEffects, Vec<Bytes>), wire::WireDecodeError> {
    let (effects, chunks): (Bytes, _) = wire::decode(bytes)?;
    Ok((wire::decode(&effects)?, chunks))
}

/// Checks that the group has the events of `backup` up to the offset `end`, and no others.
///
/// Safety: the restored state would attribute the group's own events to the producers and the
/// consumers of the backup, so that they would never be delivered.
fn check_events(
    context: ApplyContext,
    config: &Config,
    backup: Digest,
    end: u64,
) -> Result<(), RestoreOutcome> {
    let ours = context.next_offset();
    let source = context
        .effects
        .and_then(|it| it.with_state(|it| it.restoring));
    if ours > 0 && source != Some(backup) && !mutant!(config, RestoreIntoMessages) {
        return Err(RestoreOutcome::HasEvents);
    }
    (ours >= end)
        .then_some(())
        .ok_or(RestoreOutcome::Interrupted)
}

/// Erases the events after the backup with the `stored` effects, if its state holds events.
///
/// Safety: the restore has moved the state's cursor back, so an outbox would deliver the events of
/// the undone commands. A member of an earlier release retains them, so all members must then.
fn erase_later_events(context: ApplyContext, config: &Config, stored: &StoredEffects) {
    if let Some(first) = stored.first_erased()
        && let Some(effects) = context.effects
        && context.release >= ERASING_RELEASE
        && !mutant!(config, RestoreKeepsLaterEvents)
    {
        effects.erase_events(&(first..context.next_offset()));
    }
}

impl PendingRestore {
    /// Applies all `steps` of one session. Calls `on_replace` before a step replaces the state.
    pub(super) fn apply(
        &mut self,
        state: &mut dyn ReplicatedState,
        context: ApplyContext,
        session: SessionId,
        config: &Config,
        steps: &mut CommandsIter<'_>,
        on_replace: &mut dyn FnMut(&dyn ReplicatedState),
    ) -> Outputs {
        let mut outputs = OutputsBuilder::default();
        for step in steps {
            let Some(step) = step else {
                outputs.push_cancelled();
                continue;
            };
            let outcome = self.step(state, context, session, config, step, on_replace);
            outputs
                .push_with(|buffer| wire::encode_into(&outcome, buffer))
                .expect("an outcome can always be encoded");
        }
        outputs.finish(context.index)
    }

    fn step(
        &mut self,
        state: &mut dyn ReplicatedState,
        context: ApplyContext,
        session: SessionId,
        config: &Config,
        step: &[u8],
        on_replace: &mut dyn FnMut(&dyn ReplicatedState),
    ) -> RestoreOutcome {
        match wire::decode(step) {
            Ok(RestoreStep::Part { after, bytes }) => self.add_part(session, after, bytes),
            Ok(RestoreStep::Events {
                digest,
                after,
                batches,
            }) => {
                let is_valid =
                    |it: &EventBatch| it.is_well_formed() && it.epoch != EventEpoch::NONE;
                if !batches.iter().all(is_valid) {
                    return RestoreOutcome::Refused("the events are malformed".into());
                }
                if let Err(outcome) = check_events(context, config, digest, after) {
                    return outcome;
                }
                for batch in &batches {
                    context
                        .effects
                        .inspect(|it| it.restore_events(digest, batch));
                }
                RestoreOutcome::Done
            }
            // Without all earlier parts, the restored state could differ from the backup.
            _ if self.session != session => RestoreOutcome::Interrupted,
            Ok(RestoreStep::Commit {
                digest,
                events_end,
                counts_age,
            }) => {
                let Self { parts, len, .. } = std::mem::take(self);
                let mut bytes = Vec::with_capacity(usize::try_from(len).unwrap_or_default());
                parts.iter().for_each(|part| bytes.extend_from_slice(part));
                if RestoreStep::digest(&bytes) != digest {
                    return RestoreOutcome::Interrupted;
                }
                if let Some(end) = events_end
                    && let Err(outcome) = check_events(context, config, digest, end)
                {
                    return outcome;
                }
                let put = decode_backup(&bytes)
                    .map_err(|error| error.to_string())
                    .and_then(|(mut stored, chunks)| {
                        if counts_age {
                            stored.count_age(context.timestamp);
                        }
                        on_replace(state);
                        let restored = state.restore_backup(context, &chunks);
                        restored.map_err(|error| error.0)?;
                        context.effects.inspect(|it| it.restore_backup(&stored));
                        erase_later_events(context, config, &stored);
                        Ok(())
                    });
                let refused = |reason: String| RestoreOutcome::Refused(reason.into());
                put.map_or_else(refused, |()| RestoreOutcome::Done)
            }
            Err(error) => RestoreOutcome::Refused(error.to_string().into()),
        }
    }

    fn add_part(&mut self, session: SessionId, after: u64, bytes: Bytes) -> RestoreOutcome {
        if after == 0 {
            *self = Self {
                session,
                ..Self::default()
            };
        }
        if (self.session, self.len) != (session, after) {
            return RestoreOutcome::Interrupted;
        }
        self.len += bytes.len() as u64;
        self.parts.push_back(bytes);
        RestoreOutcome::Done
    }

    /// Appends the parts to a snapshot. Appends nothing if there are none, so that versions without
    /// backup support can read the snapshot.
    pub(super) fn append_to(&self, snapshot: &mut Vec<u8>) {
        if !self.parts.is_empty() {
            let parts: Vec<&Bytes> = self.parts.iter().collect();
            let encoded = wire::encode(&(self.session, parts));
            snapshot.extend(encoded.expect("byte strings can always be encoded"));
        }
    }

    /// Decodes the parts from a snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are malformed.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, wire::WireDecodeError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let (session, parts): (SessionId, Vec<Bytes>) = wire::decode(bytes)?;
        Ok(Self {
            session,
            len: parts.iter().map(|part| part.len() as u64).sum(),
            parts: parts.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::FrozenState as _;
    use crate::config::Config;
    use crate::entries::{Batch, Commands, CommandsBuilder, Entry, Payload, Rules};
    use crate::ids::{Index, Sequence};
    use crate::replica::Replica;
    use crate::replica::apply::testing::{TestList, entry, genesis_with, owner};

    /// A single member with one session.
    struct Member {
        replica: Replica,
        log: Vec<Entry>,
        next: u64,
        config: Config,
    }

    impl Member {
        fn new(config: Config) -> Self {
            let machine = Rules::default().machine;
            let mut member = Self {
                replica: Replica::new(config.clone(), owner(1), Box::new(TestList::default())),
                log: Vec::new(),
                next: 1,
                config,
            };
            let rules = Rules::new(crate::entries::RULES_RELEASE, machine, &member.config);
            member.append(genesis_with(&member.config).payload);
            member.append(Payload::Open(owner(1)));
            member.append(Payload::Rules(rules));
            member
        }

        fn append(&mut self, payload: Payload) {
            let entry = entry(self.log.len() as u64 + 1, payload);
            self.replica.apply(&entry, &mut |_| {});
            self.log.push(entry);
        }

        fn batch(&mut self, commands: Commands) {
            let first = Sequence(self.next);
            self.next += u64::from(commands.count());
            self.append(Payload::Commands(Batch {
                session: SessionId(Index(2)),
                first,
                acked_through: Sequence::ZERO,
                time: crate::ids::LogTime::default(),
                commands,
            }));
        }

        fn command(&mut self, command: &[u8]) {
            let mut commands = CommandsBuilder::default();
            commands.push(command);
            self.batch(commands.take());
        }

        /// Applies a step and returns its result.
        fn step(&mut self, step: &RestoreStep) -> RestoreOutcome {
            self.batch(step.command());
            let session = self.replica.sessions().get(SessionId(Index(2)));
            let outputs = session.unwrap().outputs_of(Sequence(self.next - 1));
            wire::decode(&outputs.unwrap().get(0).unwrap()).unwrap()
        }

        fn part(&mut self, after: usize, bytes: &Bytes) -> RestoreOutcome {
            self.step(&RestoreStep::Part {
                after: after as u64,
                bytes: bytes.clone(),
            })
        }
    }

    /// Restores an earlier state, and checks a member that starts from a snapshot in the middle of
    /// the restore.
    fn check_identical_restore(config: Config) {
        let mut member = Member::new(config);
        member.command(b"kept");
        let state = member.replica.state().downcast::<TestList>().clone();
        let bytes = RestoreStep::encode_state(
            &crate::application::EffectsState::default().encode(),
            &state.chunks(4).flatten().collect::<Vec<_>>(),
        );
        let first = bytes.slice(..5);
        let second = bytes.slice(5..);
        member.command(b"undone");
        assert_eq!(member.part(0, &first), RestoreOutcome::Done);
        member.append(Payload::SnapshotPoint);
        let mut late = Replica::new(
            member.config.clone(),
            owner(2),
            Box::new(TestList::default()),
        );
        let snapshot = member.replica.snapshot().unwrap();
        late.install(&snapshot).unwrap();
        let common = member.log.len();
        member.command(b"undone as well");
        assert_eq!(member.part(5, &second), RestoreOutcome::Done);
        let digest = RestoreStep::digest(&bytes);
        assert_eq!(
            member.step(&RestoreStep::Commit {
                counts_age: false,
                digest,
                events_end: None
            }),
            RestoreOutcome::Done
        );
        assert_eq!(*member.replica.state().downcast::<TestList>(), state);
        member.command(b"after it");
        for entry in &member.log[common..] {
            late.apply(entry, &mut |_| {});
        }
        assert_eq!(
            late.state().downcast::<TestList>(),
            member.replica.state().downcast::<TestList>(),
            "a member that installed the snapshot restores the same state"
        );
        assert_eq!(late.state().downcast::<TestList>().0.len(), 2);
    }

    #[test]
    fn all_members_restore_a_backup_identically() {
        check_identical_restore(Config::default());
    }

    #[test]
    fn incomplete_or_invalid_backup_changes_nothing() {
        let mut member = Member::new(Config::default());
        member.command(b"kept");
        let state = member.replica.state().downcast::<TestList>().clone();
        let bytes = RestoreStep::encode_state(
            &crate::application::EffectsState::default().encode(),
            &[Bytes::from_static(b"\xff")],
        );
        let put = RestoreStep::Commit {
            counts_age: false,
            events_end: None,
            digest: RestoreStep::digest(&bytes),
        };
        assert_eq!(member.part(3, &bytes), RestoreOutcome::Interrupted);
        assert_eq!(member.step(&put), RestoreOutcome::Interrupted);
        assert_eq!(member.part(0, &bytes.slice(1..)), RestoreOutcome::Done);
        assert_eq!(member.step(&put), RestoreOutcome::Interrupted);
        // The backup is complete, but is not a valid state.
        assert_eq!(member.part(0, &bytes), RestoreOutcome::Done);
        assert!(matches!(member.step(&put), RestoreOutcome::Refused(_)));
        assert_eq!(*member.replica.state().downcast::<TestList>(), state);
    }

    /// Restores a backup that has one event and `hold` into a group of `release` that has three.
    /// Returns the offset up to which the group still has events.
    fn end_after_restore(release: u16, hold: Option<u64>) -> u64 {
        let mut member = Member::new(Config::default());
        let rules = Rules::new(release, Rules::default().machine, &member.config);
        member.append(Payload::Rules(rules));
        let effects = member.replica.effects();
        let context = effects.context(Index(4), crate::ids::Term(1));
        context.emit(&0).unwrap();
        context.retain_from(hold);
        let stored = effects.with_state(crate::application::EffectsState::encode);
        context.emit(&1).unwrap();
        context.emit(&2).unwrap();
        let chunks = TestList::default().chunks(4);
        let bytes = RestoreStep::encode_state(&stored, &Vec::from_iter(chunks.flatten()));
        let commit = RestoreStep::Commit {
            digest: RestoreStep::digest(&bytes),
            events_end: None,
            counts_age: false,
        };
        assert_eq!(member.part(0, &bytes), RestoreOutcome::Done);
        assert_eq!(member.step(&commit), RestoreOutcome::Done);
        let lineage = member.replica.effects().with_state(|it| it.lineage.clone());
        assert_eq!(lineage.end(), 3, "no offset is reused");
        lineage.ranges_from(0).last().unwrap().end
    }

    #[test]
    fn erasing_the_later_events_requires_a_hold_and_its_release() {
        assert_eq!(end_after_restore(ERASING_RELEASE, Some(0)), 1);
        assert_eq!(end_after_restore(ERASING_RELEASE, None), 3);
        assert_eq!(end_after_restore(ERASING_RELEASE - 1, Some(0)), 3);
    }

    #[test]
    fn parts_are_discarded_with_their_session() {
        let mut member = Member::new(Config::default());
        let bytes = Bytes::from_static(b"part");
        assert_eq!(member.part(0, &bytes), RestoreOutcome::Done);
        assert_ne!(member.replica.restoring().len, 0);
        let mut later = owner(1);
        later.run.boot += 1;
        member.append(Payload::Open(later));
        assert_eq!(*member.replica.restoring(), PendingRestore::default());
    }

    #[cfg(feature = "testing")]
    #[test]
    fn deliberate_bugs_are_detected() {
        use smalti_base::{Mutant, assert_noticed};
        let noticed_by: [smalti_base::MutantTest<Config>; 1] = [(
            Mutant::BackupLostInSnapshot,
            check_identical_restore,
            "a member that installed the snapshot restores the same state",
        )];
        assert_noticed(&noticed_by, |mutant| Config {
            mutant: Some(mutant),
            ..Config::default()
        });
    }
}
