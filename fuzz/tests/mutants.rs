//! Checks that the corpus detects the deliberate bugs, and finds new inputs if it does not.
//!
//! `corpus/TARGET/bug-MUTANT` is a small input that fails with the mutant and passes without it.

use std::path::{Path, PathBuf};
use std::{env, fs};

use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_base::Mutant::{self, *};
use smalti_fuzz::{catalog_merge, raft};
use smalti_sim_tests::raft::Small;

use crate::corpus::REWRITE;

/// The maximum number of random inputs in the search for one bug.
const ATTEMPTS_MAX: usize = 10_000;
/// The maximum number of actions of a random input.
const ACTIONS_MAX: usize = 24;

const RAFT: ScriptTarget = ScriptTarget {
    name: "raft",
    check: raft::check,
    header_len: Small::HEADER_LEN,
    action_len: Small::ACTION_LEN,
};

const CATALOG: ScriptTarget = ScriptTarget {
    name: "catalog_merge",
    check: catalog_merge::check,
    header_len: 0,
    action_len: catalog_merge::ACTION_LEN,
};

#[test]
fn raft_corpus_detects_deliberate_bugs() {
    RAFT.assert_detects(&[
        VoteNotPersisted,
        AckBeforeFsync,
        CommitOldTermByCount,
        NoBlankOnElection,
        VoteForShorterLog,
        ForgetVoteAtRestart,
        StaleLeaderServesReads,
        ReadIndexWithoutConfirmation,
        ReadBeforeOwnTermCommitted,
        ConfigurationBeforeOwnTermCommitted,
        TwoConfigurationsAtOnce,
        ConfigurationInForceOnCommit,
        TruncateBelowCommit,
        AppliedTwice,
        GapAccepted,
        SessionImplicit,
        FetchedAcknowledged,
        UncommittedServed,
        GenerationWithoutFreshBytes,
        IncarnationIgnored,
        LearnerCounted,
        ThreeDemotedToTwo,
        AbstainWhenBehind,
        FailedSyncRetried,
        NoPreviousTermCheck,
        StaleVotesCounted,
        SessionsLostInSnapshot,
        RecoveryWithoutProof,
        PromiseBroken,
        RecoveryFromAnyLog,
        DefaultHashedOrder,
        CompactBeyondDurableSnapshot,
        RulesFromLocalConfig,
        SnapshotOverNewerLog,
        VoteForRolledBack,
        AppliedAfterSeal,
        ReadWhileSealed,
        DurableLoserDiscarded,
        ReplacedWithoutBackup,
        LeavesBeforeCommit,
    ]);
}

#[test]
fn catalog_corpus_detects_deliberate_bugs() {
    CATALOG.assert_detects(&[
        DigestNotCompared,
        RunNotCompared,
        OtherNetworkAccepted,
        TombstoneOfUnknownPeerDropped,
        EntryAgeIgnored,
        AgeResetWhenForwarded,
        DuplicateRenewsEntry,
        PurgedEntryAccepted,
        PurgedEntryNeverForgotten,
        LaterRunRejected,
        TransitTimeIgnored,
        ExpiryNotReported,
        SyncIgnoresDigest,
        SyncOmitsTombstones,
    ]);
}

/// A target whose input consists of a header and of actions that all have the same length.
struct ScriptTarget {
    name: &'static str,
    check: fn(&[u8], Option<Mutant>) -> Result<(), String>,
    header_len: usize,
    action_len: usize,
}

impl ScriptTarget {
    fn assert_detects(&self, mutants: &[Mutant]) {
        let mut missed = mutants.to_vec();
        missed.retain(|mutant| !self.detects(&self.read(*mutant), *mutant));
        if env::var_os(REWRITE).is_some() {
            missed.retain(|mutant| !self.replace_input(*mutant, mutants));
        }
        assert!(
            missed.is_empty(),
            "the corpus of {} does not detect {missed:?}. If the protocol has changed, run \
             {REWRITE}=1 cargo test -p smalti-fuzz corpus and commit the result",
            self.name
        );
    }

    fn path(&self, mutant: Mutant) -> PathBuf {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
        corpus.join(self.name).join(format!("bug-{mutant:?}"))
    }

    /// Returns the input for a mutant, which is empty if the mutant is new.
    fn read(&self, mutant: Mutant) -> Vec<u8> {
        fs::read(self.path(mutant)).unwrap_or_default()
    }

    /// Returns whether `input` fails with the mutant. Panics if it also fails without the mutant.
    fn detects(&self, input: &[u8], mutant: Mutant) -> bool {
        let fails = (self.check)(input, Some(mutant)).is_err();
        if fails && let Err(cause) = (self.check)(input, None) {
            panic!("{input:?} fails without a deliberate bug: {cause}");
        }
        fails
    }

    /// Searches for an input that detects `mutant`, and saves it. Returns whether one was found.
    fn replace_input(&self, mutant: Mutant, all: &[Mutant]) -> bool {
        let rng = &mut ChaCha8Rng::seed_from_u64(0);
        let previous = self.read(mutant);
        let known = all.iter().map(|other| self.read(*other));
        // After a small change of the protocol, a variation of the previous input usually works.
        let generated = (0..ATTEMPTS_MAX).map(|attempt| match attempt % 2 {
            0 if !previous.is_empty() => vary(previous.clone(), rng),
            _ => self.generate(rng),
        });
        let mut inputs = known.chain(generated);
        let Some(input) = inputs.find(|input| self.detects(input, mutant)) else {
            return false;
        };
        fs::write(self.path(mutant), self.minimize(input, mutant)).expect("the input can be saved");
        true
    }

    /// Generates a random input. Each input uses a random subset of the kinds of actions, as in
    /// swarm testing, because some actions hide the effects of others.
    fn generate(&self, rng: &mut ChaCha8Rng) -> Vec<u8> {
        let mut kinds = vec![0; rng.random_range(2..=16)];
        rng.fill_bytes(&mut kinds);
        let mut input = vec![0; self.header_len + self.action_len * ACTIONS_MAX];
        rng.fill_bytes(&mut input);
        for action in input[self.header_len..].chunks_mut(self.action_len) {
            action[0] = kinds[rng.random_range(0..kinds.len())];
        }
        input
    }

    /// Removes the actions that are not needed to detect `mutant`.
    fn minimize(&self, mut input: Vec<u8>, mutant: Mutant) -> Vec<u8> {
        for len in [16, 4, 1].map(|actions| actions * self.action_len) {
            for start in (self.header_len..input.len()).step_by(len).rev() {
                let rest = input.get(start + len..).unwrap_or_default();
                let shorter = [&input[..start], rest].concat();
                if (self.check)(&shorter, Some(mutant)).is_err() {
                    input = shorter;
                }
            }
        }
        assert!(self.detects(&input, mutant));
        input
    }
}

/// Replaces a few bytes with random values.
fn vary(mut input: Vec<u8>, rng: &mut ChaCha8Rng) -> Vec<u8> {
    for _ in 0..rng.random_range(1..=4) {
        let index = rng.random_range(0..input.len());
        input[index] = rng.random();
    }
    input
}
