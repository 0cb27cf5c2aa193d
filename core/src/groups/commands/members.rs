//! What types the other members have for commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::schema::Schema;
use smalti_consensus::{CommandSchema, Member, Message, Run};

use super::{Theirs, Writer};

/// The schemas that members have told which vote, or may. One that is away keeps its own, since it comes back as what it was, as a rule.
pub(in crate::groups) struct Members {
    own: PeerId,
    schemas: BTreeMap<PeerId, Told>,
    /// Those who have said so themselves since they were connected.
    heard: BTreeSet<PeerId>,
    /// The voters that the writer was told of.
    voters: Arc<[PeerId]>,
}

/// A schema, as it was told.
#[derive(Clone)]
struct Told {
    theirs: Arc<Theirs>,
    said: CommandSchema,
}

impl Told {
    /// Whether what others say of the member in this run may be news: it comes late sometimes. What a member has said of itself
    /// since it was connected stands, unless it was certainly started again.
    fn is_before(&self, of: Member, run: Run, has_spoken: bool) -> bool {
        if has_spoken {
            self.said.of == of && self.said.run.boot < run.boot
        } else {
            self.said.of != of || self.said.run.boot <= run.boot
        }
    }
}

/// What is to be done about what a member has said.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::groups) struct News {
    /// It is to be told what this node knows: it may have missed what it was told when it was connected, since one end of a connection
    /// knows of it before the other.
    pub(in crate::groups) is_first: bool,
    /// The others are to be told. A node that was started with another version may be connected with one member alone for a while, and
    /// the rest must not send what it cannot read.
    pub(in crate::groups) is_for_others: bool,
}

impl Members {
    /// Nothing is known of the other members of this node.
    pub(in crate::groups) fn new(own: PeerId) -> Self {
        Self {
            own,
            schemas: BTreeMap::new(),
            heard: BTreeSet::new(),
            voters: Arc::new([]),
        }
    }

    /// A connection with a member begins or ends: it may come back as what it was not.
    pub(in crate::groups) fn reconnects(&mut self, peer: PeerId, writer: &Writer) {
        if self.heard.remove(&peer) {
            self.tell(writer);
        }
    }

    /// Notes what `peer` says of the commands of a member, itself or another. What is no schema says nothing.
    pub(in crate::groups) fn heard(
        &mut self,
        peer: PeerId,
        said: &CommandSchema,
        writer: &Writer,
    ) -> News {
        let of = said.of;
        let is_own_word = of.peer == peer;
        let before = self.schemas.get(&of.peer);
        let has_spoken = self.heard.contains(&of.peer);
        let is_late =
            !is_own_word && before.is_some_and(|told| !told.is_before(of, said.run, has_spoken));
        let schema = Schema::from_bytes(&said.schema);
        let (Ok(schema), false) = (schema, is_late || of.peer == self.own) else {
            return News::default();
        };
        let before = before.map(|told| told.theirs.schema.digest());
        let is_new = match before {
            Some(before) => before != schema.digest(),
            None => writer.differs(&schema),
        };
        let told = Told {
            theirs: Arc::new(Theirs {
                schema: Arc::new(schema),
                filled: said.filled.clone(),
            }),
            said: said.clone(),
        };
        self.schemas.insert(of.peer, told);
        let is_first = is_own_word && self.heard.insert(peer);
        self.tell(writer);
        News {
            is_first,
            // Only what was heard at first hand: what passes through many would go round for ever.
            is_for_others: is_own_word && is_new,
        }
    }

    /// Tells the writer who votes, where that has changed.
    pub(in crate::groups) fn vote(&mut self, voters: &Arc<[PeerId]>, writer: &Writer) {
        if !Arc::ptr_eq(voters, &self.voters) {
            self.voters = voters.clone();
            self.tell(writer);
        }
    }

    /// The messages that tell of the other voters.
    pub(in crate::groups) fn others(&self) -> Vec<Message> {
        let told = self.voters.iter().filter_map(|peer| self.schemas.get(peer));
        let said = told.map(|told| Message::Schema(Box::new(told.said.clone())));
        said.collect()
    }

    /// Tells the writer who has to read what it writes: the voters, and those that are connected and will vote when one is missing.
    fn tell(&self, writer: &Writer) {
        let schema = |peer| self.schemas.get(peer).map(|told| told.theirs.clone());
        let all: BTreeSet<&PeerId> = self.voters.iter().chain(&self.heard).collect();
        let others = all.into_iter().filter(|peer| **peer != self.own);
        writer.set_readers(others.map(|peer| (*peer, schema(peer))).collect());
    }
}
