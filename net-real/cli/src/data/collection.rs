//! `smalti get` and `smalti watch`.

use std::ops::Bound;
use std::time::Duration;

use smalti::Consistency;
use smalti::collections::{Lagged, Version};
use smalti_base::text::escape;
use smalti_core::internal::raw::{ChangeKind, CollectionKind, Row, RowQuery};

use super::element::find_key;
use super::json::to_json;
use super::operand::Operand;
use super::output::until_closed;
use super::{
    CollectionArguments, GetArguments, Line, collection, connect, failed, finish, warn_if_stale,
    with_version,
};
use crate::Failure;
use crate::group::Credentials;
use crate::observer::observe_members;

/// The interval at which an idle watch checks that it has a gateway.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the contents of a collection.
pub(crate) async fn get(
    arguments: CollectionArguments,
    options: GetArguments,
) -> Result<bool, Failure> {
    finish(run(arguments, Some(options)).await, false)
}

/// Prints the contents of a collection, and then its changes.
pub(crate) async fn watch(arguments: CollectionArguments) -> Result<bool, Failure> {
    finish(run(arguments, None).await, true)
}

async fn run(arguments: CollectionArguments, get: Option<GetArguments>) -> Result<bool, Failure> {
    let watch = get.is_none();
    let with_values = !arguments.keys_only;
    let credentials = Credentials::new(arguments.credentials, None)?;
    let name = arguments.name;
    let wanted = Operand::read_key(arguments.key.as_deref())?;
    let range = arguments.range.read()?;
    let consistency = if arguments.allow_stale {
        Consistency::Weak
    } else {
        Consistency::Strong
    };
    let key = credentials.key();
    observe_members(arguments.observer, key, &name, async |observer| {
        let gateway = connect(observer, &name, &credentials, consistency).await?;
        let client = collection(observer, &name, &gateway)?;
        warn_if_stale(&gateway);
        let keys = match &wanted {
            Some(wanted) => {
                let key = Bound::Included(find_key(&client, &name, wanted).await?);
                (key.clone(), key)
            }
            None => range.find(&client, &name).await?,
        };
        if get.as_ref().is_some_and(|options| options.count) {
            let count = client.count(keys).await.map_err(failed)?;
            return Line::default()
                .with("count", Some(count))
                .print()
                .map(|()| true);
        }
        let limit = get.and_then(|options| options.limit).unwrap_or(usize::MAX);
        let contents = client
            .rows(RowQuery {
                with_values,
                ..RowQuery::keys(keys.clone(), limit)
            })
            .await
            .map_err(failed)?;
        let print = |rows: &[Row], version| {
            rows.iter().try_for_each(|row| {
                let value = row.value.as_deref().filter(|_| with_values).map(to_json);
                row_line(row, client.kind(), watch, version)
                    .with("value", value)
                    .print()
            })
        };
        if !watch {
            return match wanted.filter(|_| contents.is_empty() && limit > 0) {
                Some(wanted) => Err(Failure::Impossible(format!(
                    "collection '{name}' has no key {}",
                    escape(wanted.text())
                ))),
                None => print(&contents, None).map(|()| true),
            };
        }
        let print_snapshot = |rows: &[Row], version| {
            with_version(Line::event("snapshot"), version).print()?;
            print(rows, None)?;
            Line::event("synced").print()
        };
        print_snapshot(&contents, contents.version)?;
        let mut changes = client.watch(keys.clone(), contents.version);
        drop(contents);
        until_closed(async {
            loop {
                let lost = |error| {
                    Failure::Impossible(format!("reading '{name}' was interrupted: {error}"))
                };
                match tokio::time::timeout(CHECK_INTERVAL, changes.next()).await {
                    Ok(Some(Ok(next))) => print(&next.changes, Some(next.version))?,
                    Ok(Some(Err(Lagged { version, contents }))) => {
                        Line::event("lagged").print()?;
                        print_snapshot(&contents, Some(version))?;
                    }
                    Ok(None) => return changes.stop_reason().map(lost).map_or(Ok(true), Err),
                    // A watch waits indefinitely, but a read reports why no member answers.
                    Err(_) if gateway.peer().is_none() => {
                        client
                            .rows(RowQuery::keys(keys.clone(), 0))
                            .await
                            .map_err(lost)?;
                    }
                    Err(_) => {}
                }
            }
        })
        .await
    })
    .await
}

fn row_line(row: &Row, kind: CollectionKind, watch: bool, version: Option<Version>) -> Line {
    let (event, numbers) = match row.kind {
        ChangeKind::Put => ("put", vec![]),
        ChangeKind::Remove => ("remove", vec![]),
        ChangeKind::Clear => ("clear", vec![]),
        ChangeKind::InsertAt(index) => ("insert", vec![("index", index)]),
        ChangeKind::RemoveAt(index) => ("remove", vec![("index", index)]),
        ChangeKind::Swap(index, with) => ("swap", vec![("index", index), ("with", with)]),
        ChangeKind::Truncate(len) => ("truncate", vec![("len", len)]),
        _ => ("unknown", vec![]),
    };
    let mut line = if watch {
        with_version(Line::event(event), version)
    } else {
        Line::default()
    };
    for (name, number) in numbers {
        line = line.with(name, Some(number));
    }
    let priority = if kind == CollectionKind::Leases {
        "lease"
    } else {
        "priority"
    };
    line.with("key", row.key.as_deref().map(to_json))
        .with(priority, row.priority.as_deref().map(to_json))
}
