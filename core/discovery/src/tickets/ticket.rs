//! The ticket, and what the catalog says of it.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, UniqueId};
use smalti_base::time::WallTime;
use smalti_base::wire;

use crate::PeerEntry;

/// Names the kind of a ticket, and so who understands it.
pub type TicketClass = UniqueId;

/// Something opaque that a node shows to be let in.
#[derive(Clone, PartialEq, Eq)]
pub struct Ticket {
    /// Its kind.
    pub class: TicketClass,
    /// What it says, for those that judge it.
    pub data: Bytes,
    /// Until when it counts, as far as its holder knows: by this it is renewed. Those that judge the ticket read that from
    /// the ticket itself.
    pub expires: Expiration,
}

impl Ticket {
    /// A ticket that counts for ever, as far as its holder knows.
    pub fn new(class: TicketClass, data: impl Into<Bytes>) -> Self {
        Self {
            class,
            data: data.into(),
            expires: Expiration::Never,
        }
    }

    /// The same, which counts until then.
    #[must_use]
    pub const fn expiring_at(mut self, at: WallTime) -> Self {
        self.expires = Expiration::At(at);
        self
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The data may be a credential.
        write!(f, "Ticket({:?}, {} bytes)", self.class, self.data.len())
    }
}

/// Until when something counts, by the wall clock of whoever judges it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expiration {
    /// Until then, and no longer.
    At(WallTime),
    /// For ever.
    Never,
}

impl Expiration {
    /// Whether it is over at `now`.
    #[must_use]
    pub fn is_over(self, now: WallTime) -> bool {
        matches!(self, Self::At(at) if at <= now)
    }
}

/// Stands in the catalog for a node's tickets of one class: it changes whenever they do, and tells nothing of them.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Mark([u8; 4]);

impl Mark {
    /// The mark of these tickets, each with its number. `run` is secret and drawn anew for each run of the node: without it whoever reads the catalog could test guesses at a ticket.
    #[must_use]
    pub fn of<'a>(run: &[u8; 16], tickets: impl Iterator<Item = (u64, &'a Bytes)>) -> Self {
        let tickets: Vec<_> = tickets.map(|(it, data)| (it.to_le_bytes(), data)).collect();
        let tickets = tickets.iter().flat_map(|(it, data)| [&it[..], &data[..]]);
        let parts: Vec<&[u8]> = std::iter::once(&run[..]).chain(tickets).collect();
        let digest = Digest::of("mark of tickets", &parts);
        let mut mark = [0; 4];
        mark.copy_from_slice(&digest.as_bytes()[..4]);
        Self(mark)
    }
}

/// The first bytes of a class: enough to tell those of one node apart, and four times shorter in each announcement.
type ShortClass = [u8; 8];

/// The classes of a node's tickets, each with its mark, as its entry in the catalog has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks(BTreeMap<ShortClass, Mark>);

impl Marks {
    /// The number under which they are in an entry.
    pub const EXTENSION: u16 = 3;

    /// What `entry` says. What cannot be read names no tickets.
    #[must_use]
    pub fn of(entry: &PeerEntry) -> Self {
        entry.extension(Self::EXTENSION)
    }

    /// The mark of the tickets of this class; `None` where there are none.
    #[must_use]
    pub fn get(&self, class: TicketClass) -> Option<Mark> {
        self.0.get(&Self::shorten(class)).copied()
    }

    /// The same, but for the tickets of one class.
    #[must_use]
    pub fn with(mut self, class: TicketClass, mark: Option<Mark>) -> Self {
        match mark {
            Some(mark) => self.0.insert(Self::shorten(class), mark),
            None => self.0.remove(&Self::shorten(class)),
        };
        self
    }

    /// As they are in an entry; `None` where there are no tickets.
    pub fn to_bytes(&self) -> Option<Bytes> {
        let bytes = wire::encode(self).expect("a map of bytes can always be encoded");
        (!self.0.is_empty()).then(|| bytes.into())
    }

    fn shorten(class: TicketClass) -> ShortClass {
        let mut short = ShortClass::default();
        short.copy_from_slice(&class.as_bytes()[..8]);
        short
    }
}
