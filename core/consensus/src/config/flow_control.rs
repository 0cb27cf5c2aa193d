//! The limits of log replication.

/// The limits of log replication. Applications cannot change them. Simulations lower them, so that
/// a few small entries take the same paths as a heavy load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationLimits {
    /// The approximate maximum size of the entries in one append, in bytes.
    pub append_bytes: usize,
    /// The maximum number of entries in one append.
    pub append_entries: usize,
    /// The maximum size of the entries in a probe, in bytes. A probe is repeated until it is
    /// answered, so a large one would fill a slow link with copies.
    pub probe_bytes: usize,
    /// The size of the in-flight entries, in bytes, at which no further append is sent to a member.
    /// This limit bounds the memory that the leader uses for a slow member.
    pub in_flight_bytes: usize,
    /// The maximum number of in-flight appends per member, which bounds the overhead of small
    /// appends.
    pub in_flight_appends: usize,
    /// The size of the in-flight entries, in bytes, at which they may be on the bulk stream of the
    /// link. Rounds and commits are then also sent in heartbeats, which overtake that stream.
    pub backlog_bytes: usize,
    /// A follower that lacks more entries than this fetches them from all members, and not only
    /// from the leader.
    pub catch_up_entries: u64,
}

impl ReplicationLimits {
    /// The limits in production. They allow 55 MB/s at a round-trip time of 150 ms.
    pub const DEFAULT: Self = Self {
        append_bytes: 512 << 10,
        append_entries: 4_096,
        probe_bytes: 4 << 10,
        in_flight_bytes: 8 << 20,
        in_flight_appends: 1_024,
        backlog_bytes: 4 << 10,
        catch_up_entries: 1_024,
    };
}

/// The effects that the [`ReplicationLimits`] have had since a node started, for coverage points.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReachedLimits {
    /// Whether the entries for a follower did not fit in one append.
    pub split_append: bool,
    /// Whether the entries of a probe were omitted.
    pub empty_probe: bool,
    /// Whether entries had to wait for the acknowledgement of in-flight appends.
    pub full_window: bool,
    /// Whether a separate heartbeat was sent because of the size of the in-flight entries.
    pub backlog: bool,
    /// Whether the node lacked so many entries that it had to fetch them from all members.
    pub far_behind: bool,
}
