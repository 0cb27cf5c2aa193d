//! Finds the group that the user has named, and the peers that prove that they are its writers.
//!
//! Any peer can report any group, name and leader in an inspection. Commands are therefore planned
//! only from the reports of verified writers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use smalti::groups::GroupCredentials;
use smalti::{ErrorKind, GroupId, PeerId};
use smalti_base::id::hex;

use super::credentials::{Credentials, explain};
use crate::Failure;
use crate::observer::{Claim, Observer, Report};

/// The time within which a peer must prove its membership. Each side waits up to 5 s for the
/// other's tickets.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(12);

/// The number of digits of an id that `smalti inspect` shows.
pub(super) const SHORT_ID_LEN: usize = 10;

const HINT: &str = "Start an application that opens the group, also before `create` or `restore`.";

/// The group that a command applies to.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) credentials: GroupCredentials,
    /// The peers that have proved that they are writers.
    writers: BTreeSet<PeerId>,
    /// Whether the group was selected by its full id or by a key, and not only by its name.
    pub(super) is_pinned: bool,
    /// Whether the group requires tickets, and the user has not decided how to verify them.
    pub(super) has_unchecked_tickets: bool,
}

impl Target {
    /// Returns the group whose name is `wanted`, or whose id starts with `wanted`.
    pub(super) async fn find(
        observer: &mut Observer,
        wanted: &str,
        credentials: &Credentials,
    ) -> Result<Self, Failure> {
        let claims = observer.claims().await;
        let target = Self::among(observer, &claims, wanted, credentials).await?;
        target.map_err(Failure::Impossible)
    }

    /// Like [`find`](Self::find) for known `claims`. The inner error describes why the members deny
    /// access to these credentials.
    pub(super) async fn among(
        observer: &Observer,
        claims: &[Claim],
        wanted: &str,
        credentials: &Credentials,
    ) -> Result<Result<Self, String>, Failure> {
        let (groups, is_by_id) = select(claims, wanted).map_err(Failure::Impossible)?;
        check_unique(wanted, &groups, credentials)?;
        // An impostor can generate a group id with the same prefix.
        let is_pinned = hex::decode(wanted.as_bytes()).is_some() || credentials.has_keys();
        let claims = claims.iter().filter(|it| groups.contains(&it.group));
        let verifying = claims.map(|claim| async move {
            let name = if is_by_id { &*claim.name } else { wanted };
            let of_group = credentials.of(claim.group, name);
            let result = smalti::select! {
                result = observer.network().admin().verify_member(claim.peer, &of_group) => Some(result),
                () = observer.sleep(VERIFY_TIMEOUT) => None,
            };
            (claim.peer, of_group, result)
        });
        let mut targets = BTreeMap::new();
        let mut failures = Vec::new();
        let mut is_denied = false;
        for (peer, of_group, result) in join_all(verifying).await {
            let group = of_group.group();
            match result {
                Some(Ok(member)) => {
                    let target = targets.entry(group).or_insert_with(|| Self {
                        credentials: of_group,
                        writers: BTreeSet::new(),
                        is_pinned,
                        has_unchecked_tickets: false,
                    });
                    target.writers.insert(peer);
                    target.has_unchecked_tickets |=
                        member.requires_tickets && !credentials.covers_tickets();
                }
                Some(Err(error)) => {
                    failures.push(explain(peer, &error));
                    is_denied |= error.kind() == ErrorKind::PermissionDenied;
                }
                None => failures.push(format!("peer {}: timed out", peer.short())),
            }
        }
        if targets.len() > 1 {
            return Err(ambiguous(wanted, targets.keys()));
        }
        let Some((_, target)) = targets.pop_first() else {
            let reasons: String = failures.iter().flat_map(|it| ["\n  ", it]).collect();
            let message = format!(
                "no writer of group '{wanted}' has accepted this operator and proved its membership{reasons}"
            );
            return if is_denied {
                Ok(Err(message))
            } else {
                Err(Failure::Impossible(message))
            };
        };
        for failure in failures {
            eprintln!("warning: ignoring the report of {failure}");
        }
        Ok(Ok(target))
    }

    pub(super) const fn group(&self) -> GroupId {
        self.credentials.group()
    }

    /// Returns the current state of the group according to its verified writers.
    pub(super) async fn observe(&self, observer: &mut Observer) -> Report {
        observer.observe_group(self.group(), &self.writers).await
    }
}

/// Returns the groups that match `wanted`, and whether they match by id.
pub(crate) fn select(claims: &[Claim], wanted: &str) -> Result<(BTreeSet<GroupId>, bool), String> {
    let groups = |matches: &dyn Fn(&Claim) -> bool| -> BTreeSet<GroupId> {
        let claims = claims.iter().filter(|it| matches(it));
        claims.map(|it| it.group).collect()
    };
    let by_id = groups(&|it| !wanted.is_empty() && it.group.to_string().starts_with(wanted));
    let by_name = groups(&|it| it.name == wanted);
    // A match by id takes precedence, because an impostor can create a group whose name equals the
    // id of the real group.
    if !by_id.is_empty() && (by_name.is_empty() || wanted.len() >= SHORT_ID_LEN) {
        return Ok((by_id, true));
    }
    if !by_name.is_empty() {
        // Safety: a full id is never a name. While the real group is unreachable, the command would
        // otherwise go to that impostor.
        if hex::decode(wanted.as_bytes()).is_some() {
            return Err(format!(
                "there is no group '{wanted}': no reachable peer reports this id"
            ));
        }
        return Ok((by_name, false));
    }
    let names: BTreeSet<String> = claims.iter().map(|it| it.name.to_string()).collect();
    let names = Vec::from_iter(names).join(", ");
    Err(if claims.is_empty() {
        format!("there is no group '{wanted}': no reachable peer has opened a group. {HINT}")
    } else {
        format!("there is no group '{wanted}', only {names}")
    })
}

/// Fails if `wanted` matches several groups, unless the user has passed a write key.
///
/// Safety: the group that accepts the user may be an impostor's. A reader has the secret too, and
/// can open a group with the same name and secret, but without the write key.
pub(crate) fn check_unique(
    wanted: &str,
    groups: &BTreeSet<GroupId>,
    credentials: &Credentials,
) -> Result<(), Failure> {
    if groups.len() > 1 && !credentials.has_write_key() {
        return Err(ambiguous(wanted, groups.iter()));
    }
    Ok(())
}

pub(crate) fn ambiguous<'a>(wanted: &str, groups: impl Iterator<Item = &'a GroupId>) -> Failure {
    let ids = Vec::from_iter(groups.map(GroupId::to_string)).join(", ");
    Failure::Impossible(format!(
        "several groups are called '{wanted}': pass the id of one ({ids}), or its write key"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_shadow_an_id() {
        let id = |byte: u8| GroupId::from_bytes([byte; 32]);
        let claims = [
            (0x11, "prices"),
            (0x22, "1111111111"),
            (0x33, "22"),
            (0x44, "22"),
        ];
        let claims = claims.map(|(byte, name)| Claim {
            peer: PeerId::from_bytes([1; 32]),
            group: id(byte),
            name: name.into(),
        });
        let selected = |wanted| select(&claims, wanted);
        assert_eq!(selected("prices"), Ok(([id(0x11)].into(), false)));
        assert_eq!(selected("1111111111"), Ok(([id(0x11)].into(), true)));
        assert_eq!(selected("33"), Ok(([id(0x33)].into(), true)));
        assert_eq!(selected("22"), Ok(([id(0x33), id(0x44)].into(), false)));
        let error = "there is no group 'price', only 1111111111, 22, prices";
        assert_eq!(selected("price"), Err(error.to_owned()));
    }

    #[test]
    fn a_name_cannot_replace_the_id_of_an_absent_group() {
        let absent = GroupId::from_bytes([0xab; 32]).to_string();
        for wanted in [absent.to_uppercase(), absent] {
            let impostor = Claim {
                peer: PeerId::from_bytes([1; 32]),
                group: GroupId::from_bytes([2; 32]),
                name: wanted.as_str().into(),
            };
            let error = format!("there is no group '{wanted}': no reachable peer reports this id");
            assert_eq!(select(&[impostor], &wanted), Err(error));
        }
    }
}
