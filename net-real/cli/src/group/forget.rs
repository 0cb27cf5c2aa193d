//! `smalti group forget`, which erases the copy of one node.
//!
//! The command uses no plan, because a node does not report a group that it cannot run.

use smalti::PeerId;
use smalti::admin::Operation;
use smalti_base::text::quote;

use super::credentials::{Credentials, explain};
use super::plan::list;
use super::selector::Selector;
use super::{confirm, print_line};
use crate::Failure;
use crate::observer::{Observer, Report};

pub(super) struct ForgetOptions<'a> {
    pub(super) credentials: &'a Credentials,
    pub(super) group: &'a str,
    pub(super) node: &'a str,
    pub(super) dry_run: bool,
    pub(super) yes: bool,
}

/// Runs the command, and returns whether it completed.
pub(super) async fn forget(
    observer: &mut Observer,
    options: ForgetOptions<'_>,
) -> Result<bool, Failure> {
    let group = options.group;
    let selector = Selector::parse(group, options.credentials).map_err(Failure::Impossible)?;
    let name = selector.key_name(&observer.claims().await);
    let credentials = options
        .credentials
        .of(selector.id, &name.map_err(Failure::Impossible)?);
    let node = find_node(&observer.observe().await, options.node).map_err(Failure::Impossible)?;
    let short = node.short();
    print_line(&format!(
        "peer {short} will ERASE its copy of group {group}. This cannot be undone.\n\
         Writes that only this peer has will be LOST, even if they were acknowledged."
    ))?;
    if options.dry_run {
        print_line("dry run: nothing was changed")?;
        return Ok(true);
    }
    if !options.yes && !confirm().await? {
        print_line("nothing was changed")?;
        return Ok(false);
    }
    let admin = observer.network().admin();
    let erased = admin.operate(node, credentials, Operation::Forget).await;
    erased.map_err(|error| Failure::Impossible(explain(node, &error)))?;
    print_line(&format!("done: peer {short} has no copy of group {group}"))?;
    Ok(true)
}

/// Returns the reachable node whose name is `wanted`, or whose id starts with it.
fn find_node(report: &Report, wanted: &str) -> Result<PeerId, String> {
    let reachable = report.peers.iter().filter(|peer| peer.answers);
    let reachable: Vec<PeerId> = reachable.map(|peer| peer.id).collect();
    let begins = |peer: &PeerId| !wanted.is_empty() && peer.to_string().starts_with(wanted);
    let mut found = reachable.clone();
    found.retain(|peer| peer.short() == wanted || begins(peer));
    let wanted = quote(wanted);
    match found[..] {
        [node] => Ok(node),
        [] => Err(format!(
            "no reachable node matches {wanted}; the nodes are {}",
            list(&reachable)
        )),
        _ => {
            let ids = Vec::from_iter(found.iter().map(PeerId::to_string)).join(", ");
            Err(format!("several nodes match {wanted}; pass one of {ids}"))
        }
    }
}
