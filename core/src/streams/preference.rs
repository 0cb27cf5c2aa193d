//! Which producers a consumer prefers, where it does not want all.

use std::collections::BTreeSet;
use std::sync::Arc;

use smalti_base::id::Tag;
use smalti_base::time::Duration;
use smalti_discovery::PeerEntry;
use smalti_messaging::streams::consumer::{Cost, Part};

/// One thing that speaks for a producer, or against it.
pub(super) enum Preference {
    /// It is near.
    Near,
    /// It has these tags.
    Tags(BTreeSet<Tag>),
    /// What the application says.
    By(Arc<dyn Fn(&PeerEntry) -> u64 + Send + Sync>),
}

/// What speaks against the producer with this entry.
pub(super) fn cost(preferences: &[Preference], entry: &PeerEntry, rtt: Option<Duration>) -> Cost {
    let part = |preference: &Preference| match preference {
        Preference::Near => Part::Rtt(rtt),
        Preference::Tags(tags) => {
            let lacking = tags.iter().filter(|tag| !entry.has_tag(tag)).count();
            Part::Exact(lacking as u64)
        }
        Preference::By(cost) => Part::Exact(cost(entry)),
    };
    Cost(preferences.iter().map(part).collect())
}
