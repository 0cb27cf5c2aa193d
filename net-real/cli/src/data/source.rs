//! Selects the member from which a collection is read.

use smalti::collections::JsonReader;
use smalti::groups::{OperationError, OperationRefused};

use crate::Failure;
use crate::group::{Credentials, ambiguous, explain, select};
use crate::observer::{Claim, Observer};

/// The options of a read.
#[derive(Clone, Copy)]
pub(crate) struct Read {
    pub(crate) watch: bool,
    pub(crate) allow_stale: bool,
}

/// Starts reading the collection `wanted` from the first writer that proves its membership. The
/// leader is tried first, because it has the latest state.
pub(crate) async fn open<'a>(
    observer: &Observer,
    claims: &'a [Claim],
    wanted: &str,
    credentials: &Credentials,
    read: Read,
) -> Result<(&'a Claim, JsonReader), Failure> {
    let (groups, is_by_id) = select(claims, wanted).map_err(Failure::Impossible)?;
    if groups.len() > 1 && (is_by_id || !credentials.has_keys()) {
        return Err(ambiguous(wanted, groups.iter()));
    }
    let mut claims = Vec::from_iter(claims.iter().filter(|it| groups.contains(&it.group)));
    claims.sort_by_key(|it| !it.is_leader);
    let mut reasons = String::new();
    for claim in claims {
        let Claim {
            peer, group, name, ..
        } = claim;
        let of_group = credentials.of(*group, name);
        let opened = observer.network().read_json(*peer, of_group, read.watch);
        match opened.await {
            Ok(reader) if reader.is_online() || read.allow_stale => return Ok((claim, reader)),
            Ok(_) => {
                let peer = peer.short();
                reasons += &format!(
                    "\n  peer {peer}: the member has no leader or has not caught up; pass \
                     --allow-stale to read from it"
                );
            }
            Err(OperationError::Refused(OperationRefused::ReadOnly)) => {
                reasons += &format!("\n  peer {}: the member has no write key", peer.short());
            }
            Err(error) => {
                reasons += &format!("\n  {}", explain(*peer, &error));
                // Do not try the other members. Each would wait 5 s for the missing ticket and then
                // refuse too.
                if error == OperationRefused::MissingTicket.into() {
                    break;
                }
            }
        }
    }
    let message = format!("failed to read '{wanted}'{reasons}");
    Err(Failure::Impossible(message))
}
