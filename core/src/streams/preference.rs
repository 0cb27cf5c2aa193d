//! The preferences by which a consumer with a producer limit ranks producers.

use std::collections::BTreeSet;

use smalti_base::id::Tag;
use smalti_base::time::Duration;
use smalti_discovery::PeerEntry;
use smalti_messaging::streams::consumer::{Cost, CostComponent};

/// One criterion for ranking producers.
pub(super) enum Preference {
    /// Prefers a lower round-trip time.
    Near,
    /// Prefers producers that have more of these tags.
    Tags(BTreeSet<Tag>),
}

/// Returns the cost of the producer with the given entry and round-trip time.
pub(super) fn cost(preferences: &[Preference], entry: &PeerEntry, rtt: Option<Duration>) -> Cost {
    let part = |preference: &Preference| match preference {
        Preference::Near => CostComponent::Rtt(rtt),
        Preference::Tags(tags) => {
            let lacking = tags.iter().filter(|tag| !entry.has_tag(tag)).count();
            CostComponent::Exact(lacking as u64)
        }
    };
    Cost(preferences.iter().map(part).collect())
}
