//! Finds the producers of a stream in the catalog, and evaluates them for one consumer.

use std::collections::BTreeSet;

use smalti_base::id::{PeerId, StreamId};
use smalti_base::time::Duration;
use smalti_discovery::{Catalog, PeerEntry};
use smalti_messaging::streams::consumer::{Candidate, Cost, Input};

use crate::discovery::{Discovery, PeerPredicate, satisfies};
use crate::streams::preference::{self, Preference};
use crate::tickets::{Decisions, Gate, changes};

/// The producers that a consumer accepts and prefers.
pub(in crate::streams) struct ProducerCriteria {
    pub(in crate::streams) predicates: Vec<PeerPredicate>,
    pub(in crate::streams) excludes_local: bool,
    pub(in crate::streams) gate: Option<Gate>,
    pub(in crate::streams) preferences: Vec<Preference>,
}

/// The producers that have been reported to the state machine.
pub(super) struct ProducerCandidates {
    discovery: Discovery,
    stream: StreamId,
    criteria: ProducerCriteria,
    /// The ticket validation results that were last reported to the state machine.
    decisions: Decisions,
    catalog: Catalog,
    /// The peers that produce the stream.
    listed: BTreeSet<PeerId>,
}

/// The difference between two catalogs.
pub(super) struct CatalogUpdate {
    /// The peers that may have changed.
    pub(super) touched: BTreeSet<PeerId>,
    /// Whether the content of this node's own entry has changed.
    pub(super) has_local_changed: bool,
}

impl ProducerCandidates {
    pub(super) fn new(discovery: Discovery, stream: StreamId, criteria: ProducerCriteria) -> Self {
        Self {
            discovery,
            stream,
            criteria,
            decisions: Decisions::new(),
            catalog: Catalog::default(),
            listed: BTreeSet::new(),
        }
    }

    pub(super) const fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub(super) fn read_catalog(&mut self) -> CatalogUpdate {
        let before = std::mem::replace(&mut self.catalog, self.discovery.catalog());
        let local = before.local().zip(self.catalog.local());
        CatalogUpdate {
            touched: self.catalog.touched_since(&before),
            has_local_changed: local.is_some_and(|(before, now)| !now.has_same_content(before)),
        }
    }

    /// Returns the update for new results of validating tickets.
    pub(super) fn set_decisions(&mut self, decisions: Decisions) -> Input {
        let touched = changes(&self.decisions, &decisions);
        self.decisions = decisions;
        self.evaluate(touched)
    }

    /// Returns the current cost of each producer.
    pub(super) fn review(&self) -> Input {
        let catalog = self.discovery.catalog();
        let costs = self.listed.iter().filter_map(|peer| {
            let entry = catalog.get(peer)?;
            Some((*peer, self.cost(&catalog, entry)))
        });
        Input::Reviewed(costs.collect())
    }

    /// Returns the catalog update for the peers in `touched`.
    pub(super) fn evaluate(&mut self, touched: BTreeSet<PeerId>) -> Input {
        let mut listed = Vec::new();
        let mut unlisted = Vec::new();
        let mut far = Vec::new();
        for peer in touched {
            match self.candidate(&peer) {
                Some(candidate) => {
                    self.listed.insert(peer);
                    listed.push(candidate);
                }
                None if !self.listed.remove(&peer) => {}
                None if self.catalog.exceeds_max_rtt(&peer) => far.push(peer),
                None => unlisted.push(peer),
            }
        }
        Input::CatalogChanged {
            listed,
            unlisted,
            far,
        }
    }

    /// Returns `peer` as a candidate if it produces the stream.
    fn candidate(&self, peer: &PeerId) -> Option<Candidate> {
        if self.criteria.excludes_local && *peer == self.discovery.local_id() {
            return None;
        }
        // An unsigned entry makes the node sync, and a subscription must not overtake that.
        let entry: &PeerEntry = self.catalog.get_signed(peer)?;
        entry.streams().get(&self.stream)?;
        Some(Candidate {
            peer: *peer,
            version: entry.version(),
            accepted: satisfies(&self.catalog, peer, &self.criteria.predicates)
                && self
                    .criteria
                    .gate
                    .as_ref()
                    .is_none_or(|gate| gate.admits(peer)),
            is_reached: *peer == self.discovery.local_id() || self.catalog.rtt(peer).is_some(),
            cost: self.cost(&self.catalog, entry),
        })
    }

    fn cost(&self, catalog: &Catalog, entry: &PeerEntry) -> Cost {
        let is_local = *entry.id() == self.discovery.local_id();
        let rtt = is_local.then_some(Duration::ZERO);
        preference::cost(
            &self.criteria.preferences,
            entry,
            rtt.or(catalog.rtt(entry.id())),
        )
    }
}
