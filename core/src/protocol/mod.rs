//! The protocols, as machines without I/O: no async, no executor, and no handle knows of them.
//!
//! | what | where |
//! | --- | --- |
//! | who is there, by gossip | [`discovery`] |
//! | typed messages from producers to consumers | [`streams`] |
//! | authenticated connections between the members of a group, and its keys | [`bonds`], [`keys`] |
//! | agreement on one log: the node in its group, exactly-once commands, Raft, and the words of all three | [`group`], `replica`, [`raft`], [`consensus`] |
//! | which node creates a group | [`creation`] |
//! | replicated collections | [`collections`] |
//! | calls from one node to another | [`functions`] |
//! | what nodes show to be let in | [`tickets`] |
//! | how packets go to peers behind routers | [`ways`] |

pub mod collections;
