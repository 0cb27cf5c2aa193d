//! Lists a group in the node's catalog entry.

use std::sync::Arc;

use smalti_base::id::GroupId;
use smalti_consensus::Generation;
use smalti_discovery::{GroupInfo, LocalChange};

use crate::discovery::{Discovery, Error};

/// Lists a group in the node's entry until it is dropped.
pub(in crate::groups) struct Announcement {
    discovery: Discovery,
    group: GroupId,
    name: Arc<str>,
}

impl Announcement {
    /// Lists `group` without a generation.
    pub(in crate::groups) fn new(
        discovery: Discovery,
        group: GroupId,
        name: Arc<str>,
    ) -> Result<Self, Error> {
        discovery.change(LocalChange::SetGroup(group, GroupInfo { generation: None }))?;
        Ok(Self {
            discovery,
            group,
            name,
        })
    }

    /// Sets the generation whose log this node holds.
    pub(in crate::groups) fn set(&self, generation: Option<Generation>) {
        let generation = generation.map(|it| it.0);
        let change = LocalChange::SetGroup(self.group, GroupInfo { generation });
        match self.discovery.change(change) {
            Ok(()) | Err(Error::ShuttingDown) => {}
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
