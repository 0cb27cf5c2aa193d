//! Finds the peers that prove that they are writers of the group that the user has selected.
//!
//! Any peer can report any group, name and leader in an inspection. Commands are therefore planned
//! only from the reports of verified writers.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use smalti::groups::GroupCredentials;
use smalti::{GroupId, PeerId};

use super::credentials::{Credentials, explain};
use super::selector::Selector;
use crate::Failure;
use crate::data::output::note;
use crate::observer::{Claim, Observer, Report};

/// The time within which a peer must prove its membership. Each side waits up to 5 s for the
/// other's tickets.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(12);

/// The group that a command applies to.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) credentials: GroupCredentials,
    /// The peers that have proved that they are writers.
    pub(super) writers: BTreeSet<PeerId>,
    /// Whether the group requires tickets, and the user has not decided how to verify them.
    pub(super) has_unchecked_tickets: bool,
}

impl Target {
    /// Returns the group that `wanted` selects, which is a full id or `KIND:NAME`.
    pub(super) async fn find(
        observer: &mut Observer,
        wanted: &str,
        credentials: &Credentials,
    ) -> Result<Self, Failure> {
        let selector = Selector::parse(wanted, credentials).map_err(Failure::Impossible)?;
        let claims = observer.claims().await;
        Self::among(observer, &claims, &selector, credentials).await
    }

    /// Verifies the peers that are members of the selected group according to `claims`. Fails
    /// unless one of them accepts the credentials and proves that it is a writer.
    pub(super) async fn among(
        observer: &Observer,
        claims: &[Claim],
        selector: &Selector,
        credentials: &Credentials,
    ) -> Result<Self, Failure> {
        let members = selector.members(claims).map_err(Failure::Impossible)?;
        let verifying = members.iter().map(|claim| async move {
            let of_group = credentials.of(claim.group, &claim.name);
            let result = smalti::select! {
                result = observer.network().admin().verify_member(claim.peer, &of_group) => Some(result),
                () = observer.sleep(VERIFY_TIMEOUT) => None,
            };
            (claim.peer, of_group, result)
        });
        let mut target = None;
        let mut failures = Vec::new();
        for (peer, of_group, result) in join_all(verifying).await {
            match result {
                Some(Ok(member)) => {
                    let target = target.get_or_insert_with(|| Self {
                        credentials: of_group,
                        writers: BTreeSet::new(),
                        has_unchecked_tickets: false,
                    });
                    target.writers.insert(peer);
                    target.has_unchecked_tickets |=
                        member.requires_tickets && !credentials.covers_tickets();
                }
                Some(Err(error)) => failures.push(explain(peer, &error)),
                None => failures.push(format!("peer {}: timed out", peer.short())),
            }
        }
        let Some(target) = target else {
            let reasons: String = failures.iter().flat_map(|it| ["\n  ", it]).collect();
            return Err(Failure::Impossible(format!(
                "no writer of the group has accepted this operator and proved its membership{reasons}"
            )));
        };
        for failure in failures {
            note(format_args!("warning: ignoring the report of {failure}"));
        }
        Ok(target)
    }

    pub(super) const fn group(&self) -> GroupId {
        self.credentials.group()
    }

    /// Returns the current state of the group according to its verified writers.
    pub(super) async fn observe(&self, observer: &mut Observer) -> Report {
        observer.observe_group(self.group(), &self.writers).await
    }
}
