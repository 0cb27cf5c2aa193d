//! The replicated state of a chat room: its participants and messages.

use std::convert::Infallible;
use std::error::Error;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti::collections::Stopped;
use smalti::collections::{CollectionConfig, Vec as List, VecWriter, WriteError};
use smalti::groups::ConsensusConfig;
use smalti::leases::Leases;
use smalti::{Network, PeerId, StoreId, unique_id};

const USERS: StoreId = unique_id!("chat.users");
const MESSAGES: StoreId = unique_id!("chat.messages");

/// A participant's public profile.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct User {
    pub(crate) nickname: String,
    /// An ANSI colour code.
    pub(crate) color: u8,
}

/// A chat message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) by: User,
    pub(crate) text: String,
}

/// One participant's handle to a chat room.
pub(crate) struct Chat {
    id: PeerId,
    user: User,
    /// The online users. Each user holds a lease, which expires if the user's node fails.
    users: Leases<PeerId, User>,
    messages: VecWriter<Message>,
}

impl Chat {
    /// Joins the room and waits until its message history has been replicated.
    pub(crate) async fn join(
        network: &Network,
        user: User,
    ) -> Result<Self, Box<dyn Error + Send + Sync>> {
        // Recover automatically if the quorum is lost, because participants that were killed may
        // never return.
        let consensus = ConsensusConfig::default().with_recover_after(Duration::from_secs(2));
        let config = CollectionConfig::default().with_consensus_config(consensus);
        let users = Leases::builder(network, USERS)
            .with_config(config.clone())
            .online_writer()
            .await?;
        let messages = List::builder(network, MESSAGES)
            .with_config(config)
            .online_writer()
            .await?;
        Ok(Self {
            id: network.local().id(),
            user,
            users,
            messages,
        })
    }

    /// Appends a message to the history, which current and future participants can read.
    pub(crate) async fn send(&self, text: String) -> Result<(), WriteError<List<Message>>> {
        let by = self.user.clone();
        self.messages.push_back(Message { by, text }).await?;
        Ok(())
    }

    /// Returns up to `count` of the most recent messages.
    pub(crate) fn last_messages(&self, count: usize) -> Vec<Message> {
        let messages = self.messages.view();
        let first = messages.len().saturating_sub(count);
        messages.iter().skip(first).cloned().collect()
    }

    /// Returns the users who are online.
    pub(crate) fn users(&self) -> Vec<User> {
        self.users.iter().map(|(_, user)| user).collect()
    }

    /// Waits until a message arrives or a user joins or leaves. The future observes all changes
    /// after this call, even before it is first polled.
    pub(crate) fn changed(&self) -> impl Future<Output = Result<(), Stopped>> + use<> {
        let messages = self.messages.when().updated();
        let users = self.users.when().updated();
        async {
            smalti::select! {
                updated = messages => updated,
                updated = users => updated,
            }
        }
    }

    /// Lists this user as online until the future is dropped, which releases the lease.
    ///
    /// The lease is lost if this node is disconnected for too long, and when the room recovers from
    /// the failure of other participants. The user then acquires a new one.
    pub(crate) async fn stay_online(&self) -> Infallible {
        loop {
            match self.users.acquire(self.id, self.user.clone()).await {
                Ok(lease) => lease.lost().await,
                Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        }
    }
}
