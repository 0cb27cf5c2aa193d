//! Connects a command to a group as a client.

use std::time::Duration;

use smalti::Consistency;
use smalti::ErrorKind;
use smalti::groups::Gateway;
use smalti_base::text::Name;
use smalti_core::internal::raw;

use crate::Failure;
use crate::group::{Credentials, Selector};
use crate::observer::Observer;

/// The timeout of the connection, and of each read or write. It is longer than the time for which a
/// member waits for this node's tickets.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the selected group, which errors call `wanted`.
pub(crate) async fn connect(
    observer: &Observer,
    wanted: &str,
    selector: &Selector,
    credentials: &Credentials,
    consistency: Consistency,
) -> Result<Gateway, Failure> {
    let members = selector.members(&observer.latest_claims());
    let members = members.map_err(Failure::Impossible)?;
    // The names are unauthenticated, and the key of a collection is derived from its name. Each
    // reported name is therefore tried, and the proofs decide.
    let names = std::collections::BTreeSet::from_iter(members.iter().map(|it| &it.name));
    let connect = |name: &Name| {
        let network = observer.network();
        let credentials = credentials.of(selector.id, name);
        Box::pin(raw::connect(
            network,
            wanted,
            credentials,
            consistency,
            TIMEOUT,
        ))
    };
    let connected = futures_util::future::select_ok(names.into_iter().map(connect)).await;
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
