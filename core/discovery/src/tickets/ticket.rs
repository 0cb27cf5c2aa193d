//! Tickets, and their representation in the catalog.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, UniqueId};
use smalti_base::time::WallTime;
use smalti_base::wire::{self, bounded_list};

use crate::PeerEntry;

/// The id of a ticket format, which determines the validators that receive a ticket.
pub type TicketClass = UniqueId;

/// An opaque credential that a node presents to be admitted by its peers.
///
/// # Examples
/// ```
/// # mod smalti { pub mod tickets { pub use smalti_discovery::tickets::*; } }
/// use smalti::tickets::{Expiration, Ticket, TicketClass};
///
/// let ticket = Ticket::new(TicketClass::from("invitation"), "open sesame");
/// assert_eq!(ticket.expires, Expiration::Never);
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Ticket {
    /// The class of the ticket.
    pub class: TicketClass,
    /// The credential that is passed to validators.
    pub data: Bytes,
    /// The expiry according to the holder, which is used to schedule renewals. Validators determine
    /// the expiry from `data` instead.
    pub expires: Expiration,
}

impl Ticket {
    /// Creates a ticket that its holder considers to be valid indefinitely.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod tickets { pub use smalti_discovery::tickets::*; } }
    /// use smalti::tickets::{Ticket, TicketClass};
    ///
    /// let ticket = Ticket::new(TicketClass::from("invitation"), "open sesame");
    /// assert_eq!(ticket.data, "open sesame");
    /// ```
    pub fn new(class: TicketClass, data: impl Into<Bytes>) -> Self {
        Self {
            class,
            data: data.into(),
            expires: Expiration::Never,
        }
    }

    /// Sets the expiry that the holder uses to schedule renewals.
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

/// The end of a ticket's validity, according to the wall clock of the node that checks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expiration {
    /// The ticket is valid until this time, exclusively.
    At(WallTime),
    /// The ticket never expires.
    Never,
}

impl Expiration {
    /// Returns `true` if the expiry is at or before `now`.
    #[must_use]
    pub fn is_expired(self, now: WallTime) -> bool {
        matches!(self, Self::At(at) if at <= now)
    }
}

/// An opaque version tag for a node's tickets of one class. The tag changes whenever the tickets
/// do, and reveals nothing about them.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TicketVersionTag([u8; 4]);

impl TicketVersionTag {
    /// Computes the version tag of `tickets`, each of which has a serial number.
    ///
    /// `salt` is a secret salt that is generated for each run of the node. Without it, any reader
    /// of the catalog could test guesses of a ticket.
    #[must_use]
    pub fn of<'a>(salt: &[u8; 16], tickets: impl Iterator<Item = (u64, &'a Bytes)>) -> Self {
        let tickets: Vec<_> = tickets.map(|(it, data)| (it.to_le_bytes(), data)).collect();
        let tickets = tickets.iter().flat_map(|(it, data)| [&it[..], &data[..]]);
        let parts: Vec<&[u8]> = std::iter::once(&salt[..]).chain(tickets).collect();
        let digest = Digest::of("mark of tickets", &parts);
        let mut version_tag = [0; 4];
        version_tag.copy_from_slice(&digest.as_bytes()[..4]);
        Self(version_tag)
    }
}

/// A prefix of a class id. It is sufficient to distinguish the classes of one node, and takes a
/// quarter of the space in each announcement.
type ShortClass = [u8; 8];

/// The version tag of each of a node's ticket classes, as stored in its catalog entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketVersionTags(
    #[serde(deserialize_with = "bounded_list::map::<_, _, _, { super::TICKETS_MAX }>")]
    BTreeMap<ShortClass, TicketVersionTag>,
);

impl TicketVersionTags {
    /// The number of the catalog entry extension that holds this value.
    pub const EXTENSION: u16 = 3;

    /// Decodes the value from `entry`. A missing or malformed extension means that there are no
    /// tickets.
    #[must_use]
    pub fn of(entry: &PeerEntry) -> Self {
        entry.extension(Self::EXTENSION)
    }

    /// Returns the version tag of `class`, or `None` if the node has no tickets of that class.
    #[must_use]
    pub fn get(&self, class: TicketClass) -> Option<TicketVersionTag> {
        self.0.get(&Self::shorten(class)).copied()
    }

    /// Sets or removes the version tag of `class`.
    #[must_use]
    pub fn with(mut self, class: TicketClass, version_tag: Option<TicketVersionTag>) -> Self {
        match version_tag {
            Some(version_tag) => self.0.insert(Self::shorten(class), version_tag),
            None => self.0.remove(&Self::shorten(class)),
        };
        self
    }

    /// Encodes the value for the catalog entry. Returns `None` if there are no tickets.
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
