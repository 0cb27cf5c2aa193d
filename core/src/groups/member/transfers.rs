//! The callers that wait for a leadership transfer.

use smalti_base::id::PeerId;
use smalti_consensus::driver::TransferError;

use crate::runtime::oneshot;

/// Receives the new leader. It is dropped if the group stops.
pub(in crate::groups) type TransferReply = oneshot::Sender<Result<PeerId, TransferError>>;

/// The transfer in progress. The state machine handles one request at a time.
#[derive(Default)]
pub(in crate::groups) struct Transfers {
    target: Option<PeerId>,
    callers: Vec<TransferReply>,
    result: Option<Result<PeerId, TransferError>>,
}

impl Transfers {
    /// Adds a caller, and returns whether a transfer must be started for it. Callers with the same
    /// target share a transfer, so a cancelled call can be repeated immediately.
    pub(in crate::groups) fn request(
        &mut self,
        target: Option<PeerId>,
        reply: TransferReply,
    ) -> bool {
        let is_first = self.callers.is_empty();
        if is_first || self.target == target {
            self.target = target;
            self.callers.retain(|caller| !caller.is_closed());
            self.callers.push(reply);
        } else {
            // The caller may have dropped its future.
            let _ = reply.send(Err(TransferError::Busy));
        }
        is_first
    }

    pub(in crate::groups) const fn end(&mut self, result: Result<PeerId, TransferError>) {
        self.result = Some(result);
    }

    /// Sends the result, if there is one. The status must already show the new leader.
    pub(in crate::groups) fn reply(&mut self) {
        if let Some(result) = self.result.take() {
            for caller in self.callers.drain(..) {
                // The caller may have dropped its future.
                let _ = caller.send(result);
            }
        }
    }
}
