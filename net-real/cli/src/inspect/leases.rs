//! Reads the lease holders for `smalti inspect`, using the credentials of a reader.

use std::ops::Bound::Unbounded;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;
use smalti::{Consistency, GroupId, PeerId};
use smalti_base::text::escape_within;
use smalti_base::value::decode;
use smalti_core::internal::raw::{CollectionKind, RawClient, RowQuery};

use crate::Failure;
use crate::data::json::to_json;
use crate::data::source;
use crate::group::Credentials;
use crate::observer::{Group, Lease, Leases, Observer};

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
    holder: PeerId,
    token: u64,
}

/// Reads the leases of each group that is a lease collection, and stores them in `groups`.
pub(super) async fn add(observer: &Observer, credentials: &Credentials, groups: &mut [Group]) {
    let groups = groups.iter_mut();
    let groups = groups.filter(|it| it.collection == Some(CollectionKind::Leases));
    join_all(groups.map(|group| async move {
        let mut leases = Leases::default();
        let has_leader = group.leader.is_some();
        let result = smalti::select! {
            result = read(observer, group.id, has_leader, credentials, &mut leases.held) => result,
            () = observer.sleep(TIMEOUT) => Err(Failure::Impossible("timed out".to_owned())),
        };
        match result {
            Ok(is_complete) => leases.complete = is_complete,
            Err(error) => tracing::info!(group = %group.name, %error, "failed to read leases"),
        }
        group.leases = Some(leases);
    }))
    .await;
}

/// Appends the held leases to `held`, and returns whether the list is complete.
async fn read(
    observer: &Observer,
    group: GroupId,
    has_leader: bool,
    credentials: &Credentials,
    held: &mut Vec<Lease>,
) -> Result<bool, Failure> {
    let failed = |error: &dyn std::error::Error| Failure::Impossible(error.to_string());
    if !has_leader {
        return Ok(false);
    }
    let gateway = source::connect(
        observer,
        &group.short(),
        &group.into(),
        credentials,
        Consistency::Strong,
    )
    .await?;
    let Some(client) = RawClient::new(&gateway) else {
        return Ok(false);
    };
    let rows = client
        .rows(RowQuery::entries((Unbounded, Unbounded), LEASES_MAX + 1))
        .await
        .map_err(|error| failed(&error))?;
    for row in rows.iter().take(LEASES_MAX) {
        let entry = decode::<Entry>(row.priority.as_deref().unwrap_or_default());
        let Entry { holder, token } = entry.map_err(|error| failed(&error))?;
        let key = escape_within(
            &to_json(row.key.as_deref().unwrap_or_default()),
            KEY_LEN_MAX,
        );
        held.push(Lease { key, holder, token });
    }
    Ok(rows.len() <= LEASES_MAX)
}
