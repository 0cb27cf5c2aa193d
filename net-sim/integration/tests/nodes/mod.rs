//! Tests discovery, streams, functions, tickets and leases on whole nodes under simulated faults.

mod cancellation;
mod churn;
mod concurrency;
mod declarations;
#[cfg(feature = "long")]
mod encodings;
mod failover;
mod first_contact;
mod functions;
mod jobs;
mod leases;
mod local_delivery;
mod local_discovery;
mod locks;
mod long_paths;
mod own_entry;
mod peer_selection;
mod restarts;
mod routing;
mod sockets;
mod stalled_peers;
mod stream_close;
mod stream_history;
mod stream_positions;
mod stream_sinks;
mod stream_switch;
mod stream_topics;
mod stream_types;
mod stream_violations;
mod streams;
mod synchronisation;
pub(crate) mod threat_model;
mod ticket_calls;
mod ticket_renewal;
mod tickets;
mod undisturbed_calls;
mod waits;
