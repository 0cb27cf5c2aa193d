//! Creates each group once, through a quorum of the bootstrap peers.
//!
//! Every node runs one [`Bootstrap`] state machine in two roles. As a *registrar*, the machine
//! stores which generations of which groups exist. As a client, it reports the node's groups to the
//! registrars on its bootstrap list and creates a group in three steps:
//!
//! 1. **Query.** A quorum of registrars reports that the group does not exist, each with a version.
//! 2. **Attempt.** The same registrars accept a compare-and-swap on these versions.
//! 3. **Confirm.** The node creates the group and registers it. The group accepts commands once a
//!    quorum has stored the registration and knows of no rival.
//!
//! A registrar without stored state first reads the tables of all other listed peers. This *first
//! sync* follows the recovery protocol of Viewstamped Replication (Liskov and Cowling 2012, section
//! 4.3). If none of those peers is serving yet, the registrar also waits for members to reconnect
//! (the *cold wait*).
//!
//! | Module | Contents |
//! | --- | --- |
//! | `machine` | inputs, outputs and the first sync |
//! | `peers`, `links`, `list` | links to the bootstrap peers, and the definition of a quorum |
//! | `seats`, `contact` | the list of a node that has none, or lists only a temporary peer |
//! | `directory` | the nodes in the catalog |
//! | `creator` | the three steps, for one group |
//! | `registrar`, `table` | the registrar's sessions, and the rows of one group |
//! | `messages`, `proof` | the wire format, and signatures |
//! | `waiting` | the reasons why a group is not created |

mod contact;
mod creator;
mod directory;
mod io;
mod links;
mod list;
mod machine;
mod messages;
mod peers;
mod proof;
mod registrar;
mod seats;
mod stored;
mod table;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;
mod waiting;

use smalti_base::time::Duration;

pub use self::io::{
    CatalogNode, Config, GroupInput, GroupOutput, GroupSettings, Input, ListEntry, Output,
};
pub use self::machine::Bootstrap;
pub use self::messages::{RegistrarReply, RegistrarRequest, StoredTable, VoterReport};
pub use self::proof::Prover;
pub use self::waiting::Waiting;

/// The interval between a client's heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Both ends close a link on which they have received nothing for this long.
const LINK_TIMEOUT: Duration = Duration::from_secs(6);

/// The time after which an unreachable node's attempts expire, and an operator or `recover_after`
/// may create its groups again. It never proves that the node has ended.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);
