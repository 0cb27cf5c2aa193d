//! Tie-breaking between duplicate connections or links to one peer, such as simultaneous dials.

use crate::id::{Incarnation, PeerId};
use crate::wire::Side;

/// The properties of a connection or link that break a tie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Candidate {
    /// The incarnation of the peer.
    pub incarnation: Incarnation,
    /// This node's side of the connection.
    pub side: Side,
}

/// The outcome of a tie between the current connection and a new one with the same peer and
/// protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// Use the new connection. The old connection accepts no new streams and closes when its open
    /// streams have ended.
    RetireOld,
    /// Continue to use the old connection. The new connection accepts no new streams and closes
    /// when its open streams have ended.
    RetireNew,
    /// Close the old connection immediately, because it belongs to a previous incarnation of the
    /// peer.
    CloseOld,
}

/// Decides which connection to use. Both ends reach the same result, regardless of the order in
/// which they see the connections.
///
/// - If the incarnations differ, the peer has restarted and the old connection is dead.
/// - If the same node dialed twice, the new connection wins. The dialer would not have dialed again
///   if it still had the first connection.
/// - If both nodes dialed simultaneously, the connection dialed by the smaller peer id wins.
pub fn decide(us: PeerId, peer: PeerId, old: Candidate, new: Candidate) -> Resolution {
    if old.incarnation != new.incarnation {
        return Resolution::CloseOld;
    }
    if old.side == new.side {
        return Resolution::RetireOld;
    }
    let dialled_by_us_stays = us < peer;
    if (new.side == Side::Dialer) == dialled_by_us_stays {
        Resolution::RetireOld
    } else {
        Resolution::RetireNew
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: PeerId = PeerId::from_bytes([1; 32]);
    const GREAT: PeerId = PeerId::from_bytes([2; 32]);
    const RUN: Incarnation = Incarnation::from_bytes([1; 16]);
    const NEXT_RUN: Incarnation = Incarnation::from_bytes([2; 16]);

    const fn candidate(incarnation: Incarnation, side: Side) -> Candidate {
        Candidate { incarnation, side }
    }

    #[test]
    fn simultaneous_dials_keep_the_connection_of_the_smaller_id() {
        let dialled = candidate(RUN, Side::Dialer);
        let accepted = candidate(RUN, Side::Acceptor);
        assert_eq!(
            decide(SMALL, GREAT, dialled, accepted),
            Resolution::RetireNew
        );
        assert_eq!(
            decide(SMALL, GREAT, accepted, dialled),
            Resolution::RetireOld
        );
        assert_eq!(
            decide(GREAT, SMALL, dialled, accepted),
            Resolution::RetireOld
        );
        assert_eq!(
            decide(GREAT, SMALL, accepted, dialled),
            Resolution::RetireNew
        );
    }

    #[test]
    fn second_dial_from_the_same_side_replaces_the_first() {
        for side in [Side::Dialer, Side::Acceptor] {
            let both = candidate(RUN, side);
            assert_eq!(decide(SMALL, GREAT, both, both), Resolution::RetireOld);
            assert_eq!(decide(GREAT, SMALL, both, both), Resolution::RetireOld);
        }
    }

    #[test]
    fn peer_restart_closes_the_old_connection() {
        for old in [Side::Dialer, Side::Acceptor] {
            for new in [Side::Dialer, Side::Acceptor] {
                let resolution =
                    decide(SMALL, GREAT, candidate(RUN, old), candidate(NEXT_RUN, new));
                assert_eq!(resolution, Resolution::CloseOld);
            }
        }
    }
}
