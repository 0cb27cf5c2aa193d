//! The application's part: whether a ticket is good.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;

use smalti_base::text;
use smalti_base::time::WallTime;
use smalti_discovery::PeerEntry;
use smalti_discovery::tickets::{Expiration, TicketClass};

use crate::watch;

/// Says whether a ticket lets its holder in.
///
/// It must say the same each time for the same ticket, holder, time and keys, and read no clock but [`Holder::now`]: then it works in a simulation, too.
///
/// ```
/// use smalti_core::tickets::{Expiration, Holder, InvalidTicket, TicketClass, TicketValidator};
/// use smalti_core::unique_id;
///
/// /// Lets in the nodes on a list, whatever their ticket says.
/// struct Listed(Vec<smalti_core::id::PeerId>);
///
/// impl TicketValidator for Listed {
///     fn class(&self) -> TicketClass {
///         unique_id!("listed")
///     }
///
///     fn validate(&self, _ticket: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
///         if self.0.contains(holder.id()) {
///             Ok(Expiration::Never)
///         } else {
///             Err(InvalidTicket::new("the node is not on the list"))
///         }
///     }
/// }
/// ```
pub trait TicketValidator: Send + Sync + 'static {
    /// The tickets that it understands. Holders show it no others.
    fn class(&self) -> TicketClass;

    /// Until when `ticket` lets `holder` in. The connection has proved the holder's key, and nothing else: a ticket that does not name the holder lets in whoever has a
    /// copy of it.
    ///
    /// Called for each ticket that the holder shows. Called again when the holder changes its tickets, when [the keys change](Self::key_changes), and when a ticket that let the holder in expires.
    /// A refused ticket is checked again after 1 s, and then less and less often, down to once a minute.
    ///
    /// # Errors
    /// Why it does not. The reason is logged and told in [events](crate::discovery::Event::TicketRejected), and not to the holder.
    fn validate(&self, ticket: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket>;

    /// Changes whenever tickets are to be judged anew, as by other keys. Default: never.
    fn key_changes(&self) -> Option<watch::Receiver<u64>> {
        None
    }
}

/// A [`TicketValidator`] that accepts the tickets for which a closure returns `true`.
///
/// The closure receives the bytes of a ticket and its [`Holder`], which dereferences to the
/// holder's catalog entry. It is evaluated at the same times as [`TicketValidator::validate`]. An
/// accepted ticket never expires, so implement the trait if tickets have a limited lifetime.
///
/// # Examples
/// ```
/// use smalti_core::tickets::TicketPredicate;
/// use smalti_core::unique_id;
///
/// # fn example(network: smalti_core::Network) {
/// let invited = TicketPredicate::new(unique_id!("invitation"), |ticket, _holder| {
///     ticket == b"open sesame"
/// });
/// let producer = network.streams().producer::<String>().require_ticket(invited).build();
/// # }
/// ```
#[derive(Clone)]
pub struct TicketPredicate<F> {
    class: TicketClass,
    predicate: F,
}

impl<F: Fn(&[u8], &Holder<'_>) -> bool> TicketPredicate<F> {
    /// Creates a validator for tickets of `class`.
    pub const fn new(class: TicketClass, predicate: F) -> Self {
        Self { class, predicate }
    }
}

impl<F> TicketValidator for TicketPredicate<F>
where
    F: Fn(&[u8], &Holder<'_>) -> bool + Send + Sync + 'static,
{
    fn class(&self) -> TicketClass {
        self.class
    }

    fn validate(&self, ticket: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        match (self.predicate)(ticket, holder) {
            true => Ok(Expiration::Never),
            false => Err(InvalidTicket::new("the predicate rejected the ticket")),
        }
    }
}

impl<F> fmt::Debug for TicketPredicate<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TicketPredicate")
            .field("class", &self.class)
            .finish_non_exhaustive()
    }
}

/// The node that shows a ticket: what the catalog says of it, and what time it is.
#[derive(Clone, Copy, Debug)]
pub struct Holder<'a> {
    entry: &'a PeerEntry,
    now: WallTime,
}

impl<'a> Holder<'a> {
    /// The node of this entry, at this time. For tests of validators; a node makes its own.
    #[must_use]
    pub const fn new(entry: &'a PeerEntry, now: WallTime) -> Self {
        Self { entry, now }
    }

    /// The wall clock of the node that judges.
    #[must_use]
    pub const fn now(&self) -> WallTime {
        self.now
    }
}

impl Deref for Holder<'_> {
    type Target = PeerEntry;

    fn deref(&self) -> &PeerEntry {
        self.entry
    }
}

/// Why a ticket does not let its holder in.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidTicket(String);

impl InvalidTicket {
    /// Creates an error with the given reason.
    ///
    /// The reason may quote the ticket. Control characters are escaped, and the result is truncated
    /// to 1,024 bytes, so that a peer cannot forge log lines.
    pub fn new(reason: impl Into<Cow<'static, str>>) -> Self {
        Self(text::escape(&reason.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_is_escaped() {
        let error = InvalidTicket::new("x\u{1b}[2J\n WARN forged");
        assert_eq!(error.to_string(), r"x\u{1b}[2J\n WARN forged");
    }
}
