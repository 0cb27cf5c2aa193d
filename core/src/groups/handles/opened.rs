//! The state that the clones of a group's handle share, independent of the state machine type.

use std::ops::Deref;
use std::sync::Arc;

use smalti_base::time::Duration;

use super::registry::Groups;
use crate::groups::member::commands::{CommandQueue, CommandSender};
use crate::groups::member::feature::MemberData;
use crate::groups::member::local::LocalMember;
use crate::groups::node::interest::Interest;
use crate::groups::node::join::JoinedMember;
use crate::task::HandleGuard;

/// One opening of a group by the application, which the clones of its handle share.
///
/// When the last one is dropped, the node leaves the group, unless the group is durable, hosted or
/// [retained](Interest::retain).
pub(in crate::groups) struct OpenGroup {
    pub(super) groups: Groups,
    member: Arc<LocalMember>,
    pub(super) data: MemberData,
    pub(super) interest: Interest,
    pub(super) command_timeout: Duration,
    _handle: HandleGuard,
}

impl OpenGroup {
    pub(super) fn new(
        groups: Groups,
        joined: JoinedMember,
        command_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            _handle: groups.tasks().open_handle(),
            groups,
            member: joined.member,
            data: joined.data,
            interest: joined.interest,
            command_timeout,
        })
    }

    /// Returns a sender of commands, which counts as a handle.
    pub(super) fn commands(self: &Arc<Self>) -> CommandSender {
        CommandSender {
            queue: self.clone(),
            command_timeout: self.command_timeout,
        }
    }
}

impl Deref for OpenGroup {
    type Target = LocalMember;

    fn deref(&self) -> &LocalMember {
        &self.member
    }
}

impl AsRef<CommandQueue> for OpenGroup {
    fn as_ref(&self) -> &CommandQueue {
        &self.inbox.queue
    }
}
