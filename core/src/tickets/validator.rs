//! The trait with which applications validate tickets.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;

use futures_util::stream::BoxStream;
use smalti_base::text;
use smalti_base::time::WallTime;
use smalti_discovery::PeerEntry;
use smalti_discovery::tickets::{Expiration, TicketClass};

/// A validator that decides whether a ticket admits its holder.
///
/// A validator must be deterministic for a given ticket, holder, time and set of keys, and must
/// read the time only from [`Holder::now`]. It then also works in a simulation.
///
/// # Examples
/// ```
/// use smalti::tickets::{Expiration, Holder, InvalidTicket, TicketClass, TicketValidator};
/// use smalti::{PeerId, unique_id};
///
/// /// Admits the listed nodes, regardless of the contents of their tickets.
/// struct AllowList(Vec<PeerId>);
///
/// impl TicketValidator for AllowList {
///     fn class(&self) -> TicketClass {
///         unique_id!("allow-list")
///     }
///
///     fn validate(&self, _: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
///         if self.0.contains(holder.id()) {
///             Ok(Expiration::Never)
///         } else {
///             Err(InvalidTicket::new("the node is not on the list"))
///         }
///     }
/// }
/// ```
pub trait TicketValidator: Send + Sync + 'static {
    /// Returns the class of tickets that this validator accepts. It receives no tickets of other
    /// classes.
    fn class(&self) -> TicketClass;

    /// Validates `ticket`, and returns the time until which it admits `holder`.
    ///
    /// The connection proves only the holder's key. A ticket that does not name its holder is a
    /// bearer token, which admits any node that has a copy.
    ///
    /// The method is called for each ticket that the holder presents. It is called again if the
    /// holder changes its tickets, if [the keys change](Self::key_changes), or if the accepted
    /// ticket expires. A rejected ticket is validated again with exponential backoff from 1 s to 60
    /// s.
    ///
    /// # Errors
    /// Returns the reason for rejecting the ticket. The reason is logged and reported as an
    /// [event](crate::discovery::Event::TicketRejected), but is not sent to the holder.
    fn validate(&self, ticket: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket>;

    /// Returns a stream that yields whenever tickets must be validated again, for example after a
    /// key rotation.
    ///
    /// The default is `None`, for validators whose keys never change.
    fn key_changes(&self) -> Option<BoxStream<'static, ()>> {
        None
    }

    /// Describes the settings that distinguish two validators with the same type and class.
    ///
    /// A collection that is opened twice on one node must have equal validators, and uses those of
    /// the first handle. The description appears in the error if they differ, so it must contain no
    /// secret. The default is empty, which makes all validators of one type and class equal.
    fn settings(&self) -> String {
        String::new()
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
/// use smalti::tickets::TicketPredicate;
/// use smalti::unique_id;
///
/// # fn example(network: smalti::Network) {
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
        if (self.predicate)(ticket, holder) {
            Ok(Expiration::Never)
        } else {
            Err(InvalidTicket::new("the predicate rejected the ticket"))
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

/// The node that presents a ticket, and the time of the validation.
///
/// A holder dereferences to the node's catalog entry.
#[derive(Clone, Copy, Debug)]
pub struct Holder<'a> {
    entry: &'a PeerEntry,
    now: WallTime,
}

impl<'a> Holder<'a> {
    /// Creates a holder from a catalog entry and a time, for testing validators.
    #[must_use]
    pub const fn new(entry: &'a PeerEntry, now: WallTime) -> Self {
        Self { entry, now }
    }

    /// Returns the wall time of the validating node.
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

/// The reason why a ticket does not admit its holder.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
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
