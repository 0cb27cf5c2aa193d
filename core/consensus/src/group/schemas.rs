//! The command types of the other members.
//!
//! During a rolling upgrade, members have different command types. Each member that may vote
//! announces its schema, so that the others submit only commands that it can decode.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::id::{Digest, PeerId};
use smalti_base::schema::{Field, Schema};

use crate::CommandSchema;

/// The command type of another member.
#[derive(Debug)]
pub struct CommandType {
    /// The schema of the type.
    pub schema: Arc<Schema>,
    /// The fields for which the type has a default value.
    pub filled: Vec<Field>,
}

/// The members that must be able to decode a new command, each with its type if that is known.
pub type Decoders = Vec<(PeerId, Option<Arc<CommandType>>)>;

/// The messages that an announcement requires in response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SchemaResponse {
    /// Whether to send all known schemas to the sender of the announcement. They were already sent
    /// when the bond was established on this node. The peer may have dropped them, because its end
    /// of the bond may not have been established yet.
    pub(super) reply: bool,
    /// Whether to forward the announcement to the other peers. An upgraded member may be connected
    /// to only one peer for a while. The remaining peers must still learn its schema, so that they
    /// submit no command that it cannot decode.
    pub(super) forward: bool,
}

/// The schemas that members have announced.
///
/// The schema of a disconnected member is retained, because a member usually returns unchanged.
#[derive(Debug)]
pub(super) struct Schemas {
    me: PeerId,
    known: BTreeMap<PeerId, KnownSchema>,
    /// The peers that have announced their own schema on their current connection.
    confirmed: BTreeSet<PeerId>,
    voters: Vec<PeerId>,
    has_changed: bool,
}

#[derive(Debug)]
struct KnownSchema {
    command_type: Arc<CommandType>,
    announcement: CommandSchema,
}

impl Schemas {
    pub(super) const fn new(me: PeerId) -> Self {
        Self {
            me,
            known: BTreeMap::new(),
            confirmed: BTreeSet::new(),
            voters: Vec::new(),
            has_changed: false,
        }
    }

    /// Records that a connection to `peer` has started or ended. The peer may have been upgraded.
    pub(super) fn connection_changed(&mut self, peer: PeerId) {
        self.has_changed |= self.confirmed.remove(&peer);
    }

    pub(super) fn set_voters(&mut self, voters: impl Iterator<Item = PeerId> + Clone) {
        if !voters.clone().eq(self.voters.iter().copied()) {
            self.voters = voters.collect();
            self.has_changed = true;
        }
    }

    /// Records an announcement that `sender` has made or forwarded, unless it is stale or
    /// malformed. `own` is the digest of the local schema.
    pub(super) fn receive(
        &mut self,
        sender: PeerId,
        announcement: &CommandSchema,
        own: Option<Digest>,
    ) -> SchemaResponse {
        let peer = announcement.of.peer;
        let is_direct = peer == sender;
        if peer == self.me || (!is_direct && self.is_stale(announcement)) {
            return SchemaResponse::default();
        }
        let Ok(schema) = Schema::from_bytes(&announcement.schema) else {
            return SchemaResponse::default();
        };
        let previous = self.known.get(&peer);
        let assumed = previous.map(|it| it.command_type.schema.digest()).or(own);
        let is_new = assumed.is_some_and(|assumed| assumed != schema.digest());
        let known = KnownSchema {
            command_type: Arc::new(CommandType {
                schema: Arc::new(schema),
                filled: announcement.filled.clone(),
            }),
            announcement: announcement.clone(),
        };
        self.known.insert(peer, known);
        self.has_changed = true;
        SchemaResponse {
            reply: is_direct && self.confirmed.insert(sender),
            // Forwarding a forwarded announcement could loop.
            forward: is_direct && is_new,
        }
    }

    /// Returns whether a forwarded announcement may be older than the recorded one. If the recorded
    /// announcement came directly from the member on its current connection, only an announcement
    /// from a provably later run replaces it.
    fn is_stale(&self, forwarded: &CommandSchema) -> bool {
        let peer = forwarded.of.peer;
        self.known.get(&peer).is_some_and(|known| {
            let recorded = &known.announcement;
            if self.confirmed.contains(&peer) {
                recorded.of != forwarded.of || forwarded.run.boot <= recorded.run.boot
            } else {
                recorded.of == forwarded.of && forwarded.run.boot < recorded.run.boot
            }
        })
    }

    /// Returns the recorded announcements of the other voters.
    pub(super) fn of_voters(&self) -> impl Iterator<Item = &CommandSchema> {
        let known = self.voters.iter().filter_map(|peer| self.known.get(peer));
        known.map(|known| &known.announcement)
    }

    /// Returns the members that must decode new commands, if they or their types have changed.
    /// These are the voters, and the connected members that could replace a voter.
    pub(super) fn poll_decoders(&mut self) -> Option<Decoders> {
        if !std::mem::take(&mut self.has_changed) {
            return None;
        }
        let mut peers: BTreeSet<PeerId> = self.confirmed.clone();
        peers.extend(&self.voters);
        peers.remove(&self.me);
        let type_of = |peer| self.known.get(&peer).map(|it| it.command_type.clone());
        Some(peers.into_iter().map(|it| (it, type_of(it))).collect())
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::id::Incarnation;

    use super::*;
    use crate::{Member, Run};

    const ME: PeerId = PeerId::from_bytes([1; 32]);
    const A: PeerId = PeerId::from_bytes([2; 32]);
    const B: PeerId = PeerId::from_bytes([3; 32]);

    fn old() -> &'static Schema {
        Schema::of::<u32>()
    }

    /// The local schema.
    fn new() -> &'static Schema {
        Schema::of::<String>()
    }

    fn announcement(peer: PeerId, boot: u64, schema: &Schema) -> CommandSchema {
        let incarnation = Incarnation::from_bytes([0; 16]);
        CommandSchema {
            of: Member { peer, incarnation },
            run: Run { boot, id: boot },
            schema: schema.to_bytes().unwrap().into(),
            filled: Vec::new(),
        }
    }

    /// Returns whether a reply and forwarding are required.
    fn receive(schemas: &mut Schemas, sender: PeerId, message: &CommandSchema) -> (bool, bool) {
        let response = schemas.receive(sender, message, Some(new().digest()));
        (response.reply, response.forward)
    }

    fn decoders(schemas: &mut Schemas) -> Option<Vec<(PeerId, Option<Digest>)>> {
        let decoders = schemas.poll_decoders()?.into_iter();
        let digests = decoders.map(|(peer, it)| (peer, it.map(|it| it.schema.digest())));
        Some(digests.collect())
    }

    #[test]
    fn a_learner_counts_while_connected_and_a_voter_always() {
        let mut schemas = Schemas::new(ME);
        let a_is_old = Some(vec![(A, Some(old().digest()))]);
        receive(&mut schemas, A, &announcement(A, 1, old()));
        assert_eq!(decoders(&mut schemas), a_is_old);
        schemas.connection_changed(A);
        assert_eq!(decoders(&mut schemas), Some(Vec::new()));
        schemas.set_voters([ME, A].into_iter());
        assert_eq!(decoders(&mut schemas), a_is_old);
        schemas.set_voters([ME, A].into_iter());
        assert_eq!(decoders(&mut schemas), None);
        schemas.set_voters([ME, B].into_iter());
        assert_eq!(decoders(&mut schemas), Some(vec![(B, None)]));
    }

    #[test]
    fn only_a_direct_announcement_of_a_changed_schema_is_forwarded() {
        let mut schemas = Schemas::new(ME);
        schemas.set_voters([ME, A, B].into_iter());
        let mut receive = |sender, peer, boot, schema| {
            receive(&mut schemas, sender, &announcement(peer, boot, schema))
        };
        assert_eq!(receive(A, A, 1, new()), (true, false));
        assert_eq!(receive(A, A, 1, new()), (false, false));
        assert_eq!(receive(A, B, 1, old()), (false, false));
        assert_eq!(receive(B, B, 2, new()), (true, true));
        assert_eq!(schemas.of_voters().count(), 2);
    }

    #[test]
    fn a_forwarded_announcement_replaces_only_that_of_an_earlier_run() {
        let mut schemas = Schemas::new(ME);
        let b_is_old = Some(vec![(B, Some(old().digest()))]);
        receive(&mut schemas, B, &announcement(B, 2, new()));
        schemas.poll_decoders();
        for boot in [1, 2] {
            receive(&mut schemas, A, &announcement(B, boot, old()));
            assert_eq!(decoders(&mut schemas), None);
        }
        // B was downgraded, and has reconnected to A first.
        receive(&mut schemas, A, &announcement(B, 3, old()));
        assert_eq!(decoders(&mut schemas), b_is_old);
        // The runs of two incarnations are not ordered, so the direct announcement wins.
        let mut other_incarnation = announcement(B, 9, new());
        other_incarnation.of.incarnation = Incarnation::from_bytes([1; 16]);
        receive(&mut schemas, A, &other_incarnation);
        assert_eq!(decoders(&mut schemas), None);
    }

    #[test]
    fn malformed_announcements_and_those_about_this_member_are_ignored() {
        let mut schemas = Schemas::new(ME);
        let mut malformed = announcement(A, 1, old());
        malformed.schema = vec![0xff; 3].into();
        assert_eq!(receive(&mut schemas, A, &malformed), (false, false));
        receive(&mut schemas, A, &announcement(ME, 1, old()));
        assert_eq!(decoders(&mut schemas), None);
    }
}
