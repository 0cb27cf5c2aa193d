//! Checks that the corpus detects the deliberate bugs, and finds new inputs if it does not.
//!
//! `corpus/TARGET/bug-MUTANT` is a small input that fails with the mutant and passes without it.

use std::path::{Path, PathBuf};
use std::{env, fs};

use smalti_base::Mutant::{self, *};
use smalti_fuzz::actions::{Failure, ScheduleTarget};
use smalti_fuzz::{catalog_merge, raft};

use crate::corpus::REWRITE;

/// The maximum number of inputs in the search for one bug.
const ATTEMPTS_MAX: u64 = 10_000;

const RAFT_MUTANTS: &[Mutant] = &[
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
    InheritedChangeAbandoned,
    CommitBeyondAppend,
];

const CATALOG_MUTANTS: &[Mutant] = &[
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
];

#[test]
fn raft_corpus_detects_deliberate_bugs() {
    assert_detects(&raft::TARGET, RAFT_MUTANTS);
}

#[test]
fn catalog_corpus_detects_deliberate_bugs() {
    assert_detects(&catalog_merge::TARGET, CATALOG_MUTANTS);
}

fn assert_detects(target: &ScheduleTarget, mutants: &[Mutant]) {
    let mut missed = mutants.to_vec();
    missed.retain(|mutant| {
        read(target, *mutant).is_none_or(|input| detect(target, &input, *mutant).is_none())
    });
    if env::var_os(REWRITE).is_some() {
        missed.retain(|mutant| !replace_input(target, *mutant));
    }
    assert!(
        missed.is_empty(),
        "the corpus of {} does not detect {missed:?}. If the protocol has changed, run \
         {REWRITE}=1 cargo test --profile fuzz -p smalti-fuzz corpus and commit the result",
        target.name
    );
}

fn path(target: &ScheduleTarget, mutant: Mutant) -> PathBuf {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    corpus.join(target.name).join(format!("bug-{mutant:?}"))
}

/// Returns the input for a mutant, or `None` if the mutant is new.
fn read(target: &ScheduleTarget, mutant: Mutant) -> Option<Vec<u8>> {
    fs::read(path(target, mutant)).ok()
}

/// Returns the failure of `input` with the mutant. Panics if it also fails without the mutant.
fn detect(target: &ScheduleTarget, input: &[u8], mutant: Mutant) -> Option<Failure> {
    let failure = (target.check)(input, Some(mutant)).err()?;
    if let Err(failure) = (target.check)(input, None) {
        panic!("{input:?} fails without a deliberate bug:\n{failure}");
    }
    Some(failure)
}

/// Searches for an input that detects `mutant`, and saves it. Returns whether one was found.
fn replace_input(target: &ScheduleTarget, mutant: Mutant) -> bool {
    // After a small change of the protocol, a variation of the previous input usually works.
    let previous = read(target, mutant).unwrap_or_default();
    let mut inputs = (0..ATTEMPTS_MAX).map(|seed| target.vary(&previous, seed));
    let Some(failure) = inputs.find_map(|input| detect(target, &input, mutant)) else {
        return false;
    };
    let input = target.shrink(failure, Some(mutant)).input;
    assert!(detect(target, &input, mutant).is_some());
    fs::write(path(target, mutant), input).expect("the input can be saved");
    true
}
