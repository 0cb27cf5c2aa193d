//! Observes the moments of the protocol at which a schedule can aim its actions.

use std::collections::BTreeMap;

use smalti_consensus::driver::{Role, Status};
use smalti_consensus::messages::{Merge, Message, ProbeMessage};
use smalti_consensus::testing::LastStatus;
use smalti_sim::NodeIndex;

/// A step of one node, which is called the subject of the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Moment {
    PreVote,
    Candidacy,
    Vote,
    Election,
    Append,
    Commit,
    Truncation,
    Configuration,
    Fetch,
    Snapshot,
    Restore,
    Comparison,
    Seal,
    Promise,
}

impl Moment {
    pub(super) const ALL: [Self; 14] = [
        Self::PreVote,
        Self::Candidacy,
        Self::Vote,
        Self::Election,
        Self::Append,
        Self::Commit,
        Self::Truncation,
        Self::Configuration,
        Self::Fetch,
        Self::Snapshot,
        Self::Restore,
        Self::Comparison,
        Self::Seal,
        Self::Promise,
    ];

    /// Returns the words that follow the name of the subject in a report.
    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::PreVote => "starts a pre-vote",
            Self::Candidacy => "becomes a candidate",
            Self::Vote => "grants its vote",
            Self::Election => "becomes the leader",
            Self::Append => "accepts entries",
            Self::Commit => "commits as the leader",
            Self::Truncation => "truncates its log",
            Self::Configuration => "proposes a configuration",
            Self::Fetch => "fetches entries",
            Self::Snapshot => "requests a snapshot chunk",
            Self::Restore => "installs a snapshot",
            Self::Comparison => "compares two generations",
            Self::Seal => "applies a seal",
            Self::Promise => "requests recovery promises",
        }
    }
}

/// The occurrences of one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Occurrences {
    count: u64,
    /// The subject of the latest occurrence.
    pub(super) subject: NodeIndex,
    /// The latest subject that differs from `subject`.
    pub(super) previous: Option<NodeIndex>,
}

/// The moments of a run so far.
#[derive(Default)]
pub(super) struct Moments(BTreeMap<Moment, Occurrences>);

impl Moments {
    pub(super) fn get(&self, moment: Moment) -> Option<Occurrences> {
        self.0.get(&moment).copied()
    }

    pub(super) fn record(&mut self, moment: Moment, subject: NodeIndex) {
        let occurrences = self.0.entry(moment).or_insert(Occurrences {
            count: 0,
            subject,
            previous: None,
        });
        occurrences.count += 1;
        if occurrences.subject != subject {
            occurrences.previous = Some(occurrences.subject);
            occurrences.subject = subject;
        }
    }

    /// Records the moment that a message from `from` to `to` indicates, if any.
    pub(super) fn observe_message(&mut self, from: NodeIndex, to: NodeIndex, message: &Message) {
        match message {
            Message::PreVote(_) => self.record(Moment::PreVote, from),
            Message::Vote(vote) if vote.is_granted && !vote.pre => self.record(Moment::Vote, from),
            Message::Fetch { .. } => self.record(Moment::Fetch, from),
            Message::FetchChunk { .. } => self.record(Moment::Snapshot, from),
            Message::Merge(Merge::Summary { .. }) => self.record(Moment::Comparison, to),
            Message::Recovery(probe) => {
                if let ProbeMessage::Request {
                    promise: Some(_), ..
                } = **probe
                {
                    self.record(Moment::Promise, from);
                }
            }
            _ => {}
        }
    }

    /// Records the moments that a change of a node's status indicates.
    pub(super) fn observe_step(&mut self, node: NodeIndex, before: &LastStatus, now: &Status<'_>) {
        let has_new_role = before.role != now.role || before.term != now.term;
        match now.role {
            Role::Candidate if has_new_role => self.record(Moment::Candidacy, node),
            Role::Leader if has_new_role => self.record(Moment::Election, node),
            Role::Leader => {
                if now.commit > before.commit {
                    self.record(Moment::Commit, node);
                }
                if now.last != before.last && *now.configuration != before.configuration {
                    self.record(Moment::Configuration, node);
                }
            }
            _ if now.leader.is_some() && now.last != before.last => {
                self.record(Moment::Append, node);
            }
            _ => {}
        }
    }
}
