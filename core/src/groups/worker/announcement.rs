//! Lists a group in the node's catalog entry.

use smalti_base::error::{Error, ErrorKind};
use smalti_base::id::GroupId;
use smalti_base::text::Name;
use smalti_consensus::ids::Generation;
use smalti_discovery::{GroupInfo, LocalChange};

use crate::discovery::Discovery;

/// Lists a group in the node's entry until it is dropped.
pub(in crate::groups) struct Announcement {
    discovery: Discovery,
    group: GroupId,
    name: Name,
    info: GroupInfo,
}

impl Announcement {
    /// Lists `group` without a generation, unless the node already lists `groups_max` groups.
    pub(in crate::groups) fn new(
        discovery: Discovery,
        group: GroupId,
        name: Name,
        is_leaf: bool,
        groups_max: usize,
    ) -> Result<Self, Error> {
        if discovery.me().groups().len() >= groups_max {
            let message = format!(
                "this node has joined the maximum of {groups_max} groups; dropping a writer does \
                 not leave its collection or log, so call leave() or delete() on unused ones"
            );
            return Err(Error::new(ErrorKind::LimitExceeded, message));
        }
        let info = GroupInfo {
            generation: None,
            is_leaf,
        };
        discovery.change(LocalChange::SetGroup(group, info))?;
        Ok(Self {
            discovery,
            group,
            name,
            info,
        })
    }

    /// Sets the generation whose log this node holds.
    pub(in crate::groups) fn set(&mut self, generation: Option<Generation>) {
        self.info.generation = generation.map(|it| it.0);
        self.publish();
    }

    /// Sets whether this node is a leaf. Returns whether that has changed.
    pub(in crate::groups) fn set_leaf(&mut self, is_leaf: bool) -> bool {
        let has_changed = std::mem::replace(&mut self.info.is_leaf, is_leaf) != is_leaf;
        if has_changed {
            self.publish();
        }
        has_changed
    }

    fn publish(&self) {
        let change = LocalChange::SetGroup(self.group, self.info);
        match self.discovery.change(change) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Stopped => {}
            Err(error) => {
                tracing::warn!(group = %self.name, %error, "failed to announce group");
            }
        }
    }
}

impl Drop for Announcement {
    fn drop(&mut self) {
        self.discovery
            .withdraw(LocalChange::RemoveGroup(self.group));
    }
}
