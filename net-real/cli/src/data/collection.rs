//! `smalti get` and `smalti watch`.

use smalti::Consistency;
use smalti::collections::{Lagged, Version};
use smalti_base::value::to_json;
use smalti_core::internal::raw::{ChangeKind, CollectionKind, Row};

use super::element::find_key;
use super::{CollectionArguments, Line, collection, connect, failed, finish};
use crate::Failure;
use crate::group::Credentials;
use crate::observer::observe_members;

/// Prints the contents of a collection.
pub(crate) async fn get(arguments: CollectionArguments) -> Result<bool, Failure> {
    finish(run(arguments, false).await, false)
}

/// Prints the contents of a collection, and then its changes.
pub(crate) async fn watch(arguments: CollectionArguments) -> Result<bool, Failure> {
    finish(run(arguments, true).await, true)
}

async fn run(arguments: CollectionArguments, watch: bool) -> Result<bool, Failure> {
    let credentials = Credentials::new(arguments.credentials, None)?;
    let (name, text) = (arguments.name, arguments.key);
    let consistency = match arguments.allow_stale {
        true => Consistency::Weak,
        false => Consistency::Strong,
    };
    let key = credentials.key();
    observe_members(arguments.observer, key, &name, async |observer| {
        let gateway = connect(observer, &name, &credentials, consistency).await?;
        let client = collection(observer, &name, &gateway)?;
        if let Some(peer) = gateway.peer().filter(|_| gateway.leader().is_none()) {
            eprintln!(
                "warning: {} has no leader, so its data may be stale",
                peer.short()
            );
        }
        let key = match &text {
            Some(text) => Some(find_key(&client, &name, text).await?),
            None => None,
        };
        let contents = client.rows(key.clone(), usize::MAX).await.map_err(failed)?;
        let print = |rows: &[Row], version| {
            rows.iter()
                .try_for_each(|row| row_line(row, client.kind(), (watch, version)).print())
        };
        if !watch {
            return match text.filter(|_| contents.is_empty()) {
                Some(text) => Err(Failure::Impossible(format!(
                    "collection '{name}' has no key {text}"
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
        let mut changes = client.watch(key, contents.version);
        drop(contents);
        loop {
            let lost =
                |error| Failure::Impossible(format!("reading '{name}' was interrupted: {error}"));
            match changes.next().await.map_err(lost)? {
                Ok(next) => print(&next.changes, Some(next.version))?,
                Err(Lagged { view: all }) => {
                    Line::event("lagged").print()?;
                    print_snapshot(&all.changes, Some(all.version))?;
                }
            }
        }
    })
    .await
}

fn with_version(line: Line, version: Option<Version>) -> Line {
    line.with("version", version.map(|it| it.index.0))
}

fn row_line(row: &Row, kind: CollectionKind, (watch, version): (bool, Option<Version>)) -> Line {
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
    let mut line = match watch {
        true => with_version(Line::event(event), version),
        false => Line::default(),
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
        .with("value", row.value.as_deref().map(to_json))
}
