//! The model of a log's duplicate window. All hosts repeat the same requests, each time with
//! another message, so that the message at an offset shows which attempt the log has stored.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use smalti_core::logs::Appended;
use smalti_sim::reached;

use super::log::MessageId;
use crate::system::SECOND;

/// The model of the requests of one epoch.
#[derive(Default)]
pub(super) struct IdLedger {
    requests: BTreeMap<u64, ModelRequest>,
}

struct ModelRequest {
    /// The time at which the first attempt has started.
    began: Duration,
    /// The attempts that the log has not reported as duplicates.
    candidates: BTreeSet<MessageId>,
    duplicates: BTreeSet<MessageId>,
    /// The offsets that the log has returned.
    offsets: BTreeSet<u64>,
}

impl IdLedger {
    pub(super) fn begin(&mut self, request: u64, attempt: MessageId, now: Duration) {
        let model = self.requests.entry(request).or_insert(ModelRequest {
            began: now,
            candidates: BTreeSet::new(),
            duplicates: BTreeSet::new(),
            offsets: BTreeSet::new(),
        });
        model.candidates.insert(attempt);
    }

    /// Checks that the log has stored `request` at most once in each `window`.
    pub(super) fn complete(
        &mut self,
        request: u64,
        attempt: MessageId,
        appended: Appended,
        window: Duration,
        now: Duration,
    ) {
        let model = self.requests.get_mut(&request).expect("it has begun");
        if matches!(appended, Appended::Duplicate(_)) {
            reached("the log ignored a repeated id");
            model.candidates.remove(&attempt);
            model.duplicates.insert(attempt);
        }
        model
            .offsets
            .insert(appended.offset().expect("an id has an offset"));
        let windows = model.offsets.len() as u32 - 1;
        // A clock runs at most 1 % fast, and the time of the run lags by at most one step.
        assert!(
            now - model.began + SECOND / 50 >= window * windows * 98 / 100,
            "request {request} is at the offsets {:?} after {:.1?}",
            model.offsets,
            now - model.began
        );
        if windows > 0 {
            reached("the log accepted an id again after its window");
        }
    }

    /// Checks that each returned offset has an attempt of its request, and none has a duplicate.
    pub(super) fn check(&self, messages: &BTreeMap<u64, MessageId>) {
        for (request, model) in &self.requests {
            for (offset, message) in messages {
                assert!(
                    !model.offsets.contains(offset) || model.candidates.contains(message),
                    "offset {offset} has {message:?} instead of request {request}"
                );
                assert!(
                    !model.duplicates.contains(message),
                    "{message:?} is a duplicate"
                );
            }
        }
    }
}
