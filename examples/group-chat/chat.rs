//! The participants and the messages.

use std::error::Error;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti::collections::Stopped;
use smalti::collections::{CollectionConfig, Vec as List, VecWriter, WriteError};
use smalti::leases::{Lease, LeaseConfig, Leases};
use smalti::{Network, PeerId, StoreId};

/// A participant, as the others see it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct User {
    pub(crate) nickname: String,
    /// The number of an ANSI colour.
    pub(crate) color: u8,
}

/// What a participant has said.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) by: User,
    pub(crate) text: String,
}

/// A room, as one participant has it.
pub(crate) struct Chat {
    user: User,
    /// Each user that is there holds an entry. It vanishes with its node.
    users: Leases<PeerId, User>,
    own: Lease<PeerId>,
    messages: VecWriter<Message>,
}

impl Chat {
    /// Joins the room, with all that was said in it so far.
    pub(crate) async fn join(
        network: &Network,
        room: &str,
        user: User,
    ) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let id = |what: &str| StoreId::from(format!("group chat {what} of {room}").as_str());
        // Participants may be killed and never return, so the others must not wait for a quorum.
        let config = CollectionConfig::default().with_recover_after(Duration::from_secs(2));
        let leases = LeaseConfig::default().with_collection_config(config.clone());
        let users = Leases::open_with_config(network, id("users"), leases).await?;
        let own = users.acquire(network.local().id(), user.clone()).await?;
        let messages = List::builder(network, id("messages"))
            .with_config(config)
            .online_writer()
            .await?;
        Ok(Self {
            user,
            users,
            own,
            messages,
        })
    }

    /// Says something to all who are there, and to all who come later.
    pub(crate) async fn say(&self, text: String) -> Result<(), WriteError<List<Message>>> {
        let by = self.user.clone();
        self.messages.push_back(Message { by, text }).await?;
        Ok(())
    }

    /// The last messages, at most so many.
    pub(crate) fn last_messages(&self, count: usize) -> Vec<Message> {
        let messages = self.messages.view();
        let first = messages.len().saturating_sub(count);
        messages.iter().skip(first).cloned().collect()
    }

    /// The users that are there.
    pub(crate) fn users(&self) -> Vec<User> {
        self.users.iter().map(|(_, user)| user).collect()
    }

    /// Completes when somebody has said something, has come or has gone since this was called.
    pub(crate) fn changed(&self) -> impl Future<Output = Result<(), Stopped>> + use<> {
        let (messages, users) = (self.messages.when().updated(), self.users.updated());
        async {
            smalti::select! {
                updated = messages => updated,
                updated = users => updated,
            }
        }
    }

    /// Tells the others at once, who would find out after some seconds.
    pub(crate) async fn leave(self) {
        self.own.release().await;
    }
}
