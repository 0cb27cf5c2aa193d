//! Connects a command to a collection or a log as a client.

use std::time::Duration;

use smalti::Consistency;
use smalti::ErrorKind;
use smalti::groups::Gateway;
use smalti_base::text::Name;
use smalti_core::internal::raw;

use crate::Failure;
use crate::group::{Credentials, ambiguous, check_unique, select};
use crate::observer::Observer;

/// The timeout of the connection, and of each read or write. It is longer than the time for which a
/// member waits for this node's tickets.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the group whose name or id prefix is `wanted`.
pub(crate) async fn connect(
    observer: &Observer,
    wanted: &str,
    credentials: &Credentials,
    consistency: Consistency,
) -> Result<Gateway, Failure> {
    let claims = observer.latest_claims();
    let (groups, is_by_id) = select(&claims, wanted).map_err(Failure::Impossible)?;
    if groups.len() > 1 && is_by_id {
        return Err(ambiguous(wanted, groups.iter()));
    }
    check_unique(wanted, &groups, credentials)?;
    // The names are unauthenticated, and the key of a collection is derived from its name. Each
    // reported name is therefore tried, and the proofs decide.
    let claims = claims.iter().filter(|it| groups.contains(&it.group));
    let candidates = std::collections::BTreeSet::from_iter(claims.map(|it| (it.group, &it.name)));
    let connect = |(group, name): (_, &Name)| {
        let network = observer.network();
        let credentials = credentials.of(group, name);
        Box::pin(raw::connect(
            network,
            wanted,
            credentials,
            consistency,
            TIMEOUT,
        ))
    };
    let connected = futures_util::future::select_ok(candidates.into_iter().map(connect)).await;
    connected.map(|(gateway, _)| gateway).map_err(|error| {
        let remedy = match error.kind() {
            ErrorKind::PermissionDenied if credentials.has_write_key() => {
                "; check the write key (--write-key-file), the secret (--group-secret-file) and \
                 the ticket (--ticket-file)"
            }
            ErrorKind::PermissionDenied => {
                "; pass the secret with --group-secret-file, or a ticket with --ticket-file and \
                 the key of its holder with --operator-key-file"
            }
            _ => "",
        };
        Failure::Impossible(format!("{error}{remedy}"))
    })
}
