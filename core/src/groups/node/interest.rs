//! The requests and the uses that the node's supervisor tracks.

use std::sync::Arc;

use smalti_base::error::{Error, ErrorKind, shutting_down};
use smalti_base::id::GroupId;

use super::table::{Answer, MemberTable};
use crate::groups::admin::operation::OperationRefused;
use crate::groups::supervisor::{
    Input, InterestId, Joiner, MemberRequest, MemberSettings, Refusal,
};
use crate::runtime::oneshot;

/// An interest in a member: a request for it, or a use of it. It ends when it is dropped.
pub(in crate::groups) struct Interest {
    table: MemberTable,
    group: GroupId,
    id: InterestId,
    /// A validator may own a handle, whose drop takes the supervisor's lock. The supervisor must
    /// therefore never have the last reference to any settings.
    settings: Option<Arc<MemberSettings>>,
}

impl Interest {
    pub(in crate::groups) fn new(table: &MemberTable, group: GroupId) -> Self {
        let mut state = table.lock();
        state.last_interest += 1;
        Self {
            table: table.clone(),
            group,
            id: InterestId(state.last_interest),
            settings: None,
        }
    }

    /// Requests a member, and waits for the answer.
    pub(super) async fn request(
        &mut self,
        joiner: Joiner,
        settings: Arc<MemberSettings>,
        join_only: bool,
    ) -> Answer {
        let request = MemberRequest {
            id: self.id,
            joiner,
            settings: self.settings.insert(settings).clone(),
            join_only,
        };
        self.submit(|_| Input::Request(request)).await
    }

    /// Submits the input that `request` creates from the interest's id, and waits for the answer.
    pub(in crate::groups) async fn submit(
        &self,
        request: impl FnOnce(InterestId) -> Input,
    ) -> Answer {
        let (reply, answer) = oneshot::channel();
        self.table.lock().waiting.insert(self.id, reply);
        self.table.supervise(self.group, request(self.id));
        answer.await.expect("only the interest removes its sender")
    }

    /// See [`Input::Retain`].
    pub(in crate::groups) fn retain(&self) {
        self.table.supervise(self.group, Input::Retain(self.id));
    }

    /// Makes further requests wait until this interest has ended.
    pub(in crate::groups) fn close(&self) {
        self.table.supervise(self.group, Input::Closing(self.id));
    }
}

impl Drop for Interest {
    fn drop(&mut self) {
        self.table.supervise(self.group, Input::Released(self.id));
        self.table.lock().waiting.remove(&self.id);
    }
}

impl Refusal {
    /// Returns the error of the failed `operation`.
    pub(in crate::groups) fn into_error(self, operation: std::fmt::Arguments<'_>) -> Error {
        let kind = match self {
            Self::ShutDown => return shutting_down(),
            Self::CopyInUse => return OperationRefused::CopyInUse.into(),
            Self::Stored => ErrorKind::InvalidInput,
            Self::Incompatible(_) => ErrorKind::Incompatible,
            _ => ErrorKind::AlreadyExists,
        };
        Error::new(kind, format!("{operation}: {self}"))
    }
}
