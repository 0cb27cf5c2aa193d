//! The record of one member of this node.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use smalti_base::id::GroupId;
use smalti_base::time::Instant;
use smalti_consensus::config::Storage;

use super::commands::{COMMAND_TIMEOUT, CommandQueue, CommandSender};
use super::inbox::MemberInbox;
use super::storage::GroupStorage;
use crate::groups::admin::authorization::Keyring;
use crate::groups::status::event::GroupEvent;
use crate::groups::supervisor::MemberSettings;
use crate::meters::GroupMeter;
use crate::store::events::reader::EventStore;
use crate::task::events::WeakEventSender;
use crate::watch;

/// A member that runs on this node. The node's table, the worker and the handles share the record.
pub(crate) struct LocalMember {
    pub(crate) group: GroupId,
    pub(in crate::groups) settings: Arc<MemberSettings>,
    pub(crate) keyring: Keyring,
    pub(in crate::groups) joined_at: Instant,
    pub(in crate::groups) inbox: MemberInbox,
    pub(crate) storage: GroupStorage,
    pub(in crate::groups) meter: GroupMeter,
    pub(in crate::groups) notices: WeakEventSender<GroupEvent>,
    pub(in crate::groups) ended: watch::Sender<bool>,
    /// The retained events, once the worker has started.
    pub(crate) event_store: OnceLock<Arc<EventStore>>,
}

impl LocalMember {
    /// Returns whether this node stores the group on disk.
    pub(in crate::groups) fn has_disk(&self) -> bool {
        self.settings.config.storage == Storage::Durable
    }

    /// Returns the retained events of a member whose worker has started.
    pub(crate) fn events(&self) -> &Arc<EventStore> {
        self.event_store.get().expect("the worker has started")
    }

    /// Returns a sender of commands for a background task, which does not count as a handle.
    pub(crate) fn background_commands(&self) -> CommandSender {
        CommandSender {
            queue: self.inbox.queue.clone(),
            command_timeout: COMMAND_TIMEOUT,
        }
    }

    /// Waits until the group has ended on this node, after which the node may join it again.
    pub(in crate::groups) async fn ended(&self) {
        let mut ended = self.ended.subscribe();
        // `self` owns the sender, so the call cannot fail.
        let _ = ended.wait_for(|ended| *ended).await;
    }
}

impl Deref for LocalMember {
    type Target = CommandQueue;

    fn deref(&self) -> &CommandQueue {
        &self.inbox.queue
    }
}
