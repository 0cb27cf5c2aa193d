//! Tests discovery, streams, functions, tickets and leases on whole nodes under simulated faults.

mod catalog_edits;
mod clock;
mod dishonest_peers;
mod files;
mod functions;
mod idle_timeouts;
mod leases;
mod local_causes;
mod local_delivery;
mod local_discovery;
mod locks;
mod made_up_peers;
mod mixed_versions;
mod overloaded_calls;
mod scripted_peer;
mod slow_discovery;
mod slow_peers;
mod stream_history;
mod stream_losses;
mod stream_namesakes;
mod stream_sinks;
mod stream_start;
mod stream_topics;
mod stream_types;
mod streams;
mod tcp_scenarios;
pub(crate) mod threat_model;
mod tickets;
mod undisturbed_calls;
mod waiting_reads;

#[cfg(feature = "long")]
mod call_connections;
mod cancellation;
#[cfg(feature = "long")]
mod churn;
#[cfg(feature = "long")]
mod concurrency;
#[cfg(feature = "long")]
mod declarations;
#[cfg(feature = "long")]
mod encodings;
#[cfg(feature = "long")]
mod failover;
#[cfg(feature = "long")]
mod first_contact;
#[cfg(feature = "long")]
mod long_paths;
#[cfg(feature = "long")]
mod own_entry;
#[cfg(feature = "long")]
mod peer_selection;
#[cfg(feature = "long")]
mod restarts;
#[cfg(feature = "long")]
mod routing;
mod shared_calls;
#[cfg(feature = "long")]
mod sockets;
#[cfg(feature = "long")]
mod stalled_peers;
#[cfg(feature = "long")]
mod stream_bursts;
#[cfg(feature = "long")]
mod stream_close;
#[cfg(feature = "long")]
mod stream_positions;
#[cfg(feature = "long")]
mod stream_switch;
#[cfg(feature = "long")]
mod stream_violations;
#[cfg(feature = "long")]
mod synchronisation;
#[cfg(feature = "long")]
mod ticket_calls;
#[cfg(feature = "long")]
mod ticket_renewal;
#[cfg(all(feature = "long", target_os = "linux", target_env = "gnu"))]
mod unmodified;
#[cfg(feature = "long")]
mod waits;
