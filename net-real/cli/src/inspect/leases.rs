//! Reads the lease holders for `smalti inspect`, using the credentials of a reader.

use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;
use smalti::PeerId;
use smalti::collections::{CollectionKind, JsonEvent};
use smalti_base::text::escape_within;

use crate::Failure;
use crate::data::source::{self, Read};
use crate::group::Credentials;
use crate::observer::{Claim, Group, Lease, Leases, Observer};

/// The timeout for reading the leases of one group. It is longer than the time for which a member
/// waits for this node's tickets.
const TIMEOUT: Duration = Duration::from_secs(7);

/// The maximum number of leases that are listed for one group.
const LEASES_MAX: usize = 100;

/// The maximum length of a key, in bytes.
const KEY_LEN_MAX: usize = 100;

/// The fields of a lease that are shown.
#[derive(Deserialize)]
struct Entry {
    holder: String,
    token: u64,
}

/// Reads the leases of each group that is a lease collection, and stores them in `groups`.
pub(super) async fn add(observer: &Observer, credentials: &Credentials, groups: &mut [Group]) {
    let claims = &observer.latest_claims();
    let groups = groups.iter_mut();
    let groups = groups.filter(|it| it.collection == Some(CollectionKind::Leases));
    join_all(groups.map(|group| async move {
        let (id, mut leases) = (group.id.to_string(), Leases::default());
        let result = smalti::select! {
            result = read(observer, claims, &id, credentials, &mut leases.held) => result,
            () = observer.sleep(TIMEOUT) => Err(Failure::Impossible("timed out".to_owned())),
        };
        match result {
            Ok(is_complete) => leases.complete = is_complete,
            Err(error) => tracing::info!(group = group.name, %error, "failed to read leases"),
        }
        group.leases = Some(leases);
    }))
    .await;
}

/// Appends the held leases to `held`, and returns whether the list is complete.
async fn read(
    observer: &Observer,
    claims: &[Claim],
    group: &str,
    credentials: &Credentials,
    held: &mut Vec<Lease>,
) -> Result<bool, Failure> {
    let read = Read {
        watch: false,
        allow_stale: false,
    };
    let failed = |error: &dyn std::error::Error| Failure::Impossible(error.to_string());
    let (_, mut reader) = source::open(observer, claims, group, credentials, read).await?;
    while let Some(event) = reader.recv().await.map_err(|error| failed(&error))? {
        let JsonEvent::Change(change) = event else {
            continue;
        };
        let entry = serde_json::from_str::<Entry>(&change.lease.unwrap_or_default());
        let entry = entry.map_err(|_| Failure::Impossible("invalid lease".to_owned()))?;
        if held.len() == LEASES_MAX {
            return Ok(false);
        }
        held.push(Lease {
            key: escape_within(&change.key.unwrap_or_default(), KEY_LEN_MAX),
            holder: entry
                .holder
                .parse::<PeerId>()
                .map_err(|error| failed(&error))?,
            token: entry.token,
        });
    }
    Ok(true)
}
