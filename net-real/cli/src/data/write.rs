//! `smalti put`, `smalti remove`, `smalti revoke` and `smalti append`.

use clap::Args;
use smalti::Consistency;
use smalti::collections::WriteError;
use smalti::groups::{CommandError, Gateway};
use smalti::logs::{Appended, Log, LogError};
use smalti_base::value::decode;
use smalti_core::internal::raw::{CollectionKind, RawClient};

use super::element::{RangeArguments, find_key};
use super::operand::Operand;
use super::untyped::Untyped;
use super::{Line, collection, failed, load, source};
use crate::Failure;
use crate::args::ObserverArguments;
use crate::group::{
    CredentialArguments, Credentials, Selector, UNCHECKED_TICKETS, WriteKeyArguments,
};
use crate::observer::{Observer, observe_members};

/// The options of all commands that write.
#[derive(Debug, Args)]
pub(crate) struct WriteArguments {
    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    #[command(flatten)]
    credentials: CredentialArguments,

    #[command(flatten)]
    write_key: WriteKeyArguments,
}

/// Connects to the group `name`, runs `write`, and prints its result.
pub(super) async fn run(
    name: &str,
    arguments: WriteArguments,
    write: impl AsyncFnOnce(&Observer, Gateway) -> Result<Line, Failure>,
) -> Result<bool, Failure> {
    let credentials = Credentials::new(arguments.credentials, Some(arguments.write_key))?;
    let key = credentials.key();
    let selector = Selector::parse(name, &credentials).map_err(Failure::Impossible)?;
    let id = selector.id.to_string();
    observe_members(arguments.observer, key, &id, async |observer| {
        credentials.tickets.present(observer)?;
        let gateway =
            source::connect(observer, name, &selector, &credentials, Consistency::Strong).await?;
        // A node without a ticket could otherwise receive the value, and report a success.
        if gateway.requires_tickets() && !credentials.covers_tickets() {
            return Err(Failure::Impossible(UNCHECKED_TICKETS.to_owned()));
        }
        write(observer, gateway).await?.print()?;
        Ok(true)
    })
    .await
}

pub(super) fn read_only() -> Failure {
    Failure::Impossible("writing requires the write key; pass it with --write-key-file".to_owned())
}

pub(super) fn explain(error: WriteError<()>) -> Failure {
    match error {
        WriteError::Command(error) if matches!(*error, CommandError::ReadOnly(_)) => read_only(),
        error => failed(error),
    }
}

pub(super) fn explain_append(error: LogError) -> Failure {
    match error {
        LogError::Command(CommandError::ReadOnly(())) => read_only(),
        error => failed(error),
    }
}

/// Returns whether the gateway has rejected a write because it cannot decode it.
pub(super) fn is_mistyped(error: &WriteError<()>) -> bool {
    matches!(error, WriteError::Command(it) if matches!(**it, CommandError::Unencodable { .. }))
}

fn wrong_arguments(client: &RawClient, name: &str, [map, set, cell]: [&str; 3]) -> Failure {
    Failure::Impossible(match client.kind() {
        CollectionKind::Map => format!("'{name}' is a map; pass {map}"),
        CollectionKind::Set => format!("'{name}' is a set; pass {set}"),
        CollectionKind::Cell => format!("'{name}' is a cell; pass {cell}"),
        _ => return unwritable(client, name),
    })
}

/// Returns the failure of a write to a collection that is not a map, a set or a cell.
pub(super) fn unwritable(client: &RawClient, name: &str) -> Failure {
    Failure::Impossible(match client.kind() {
        CollectionKind::Leases => {
            format!("'{name}' is a set of leases; use `smalti revoke` to free a key")
        }
        _ => {
            format!("'{name}' is not a map, a set or a cell, so only its application can write it")
        }
    })
}

/// Sets a key of a map, inserts an item into a set, or sets the value of a cell. Without an
/// operand, loads standard input.
pub(crate) async fn put(
    name: &str,
    arguments: WriteArguments,
    first: Option<String>,
    second: Option<String>,
) -> Result<bool, Failure> {
    let Some(first) = first else {
        return load::put(name, arguments).await;
    };
    let first = Operand::read(if second.is_some() { "key" } else { "value" }, &first)?;
    let second = second.map(|it| Operand::read("value", &it)).transpose()?;
    run(name, arguments, async |observer, gateway| {
        let client = collection(observer, name, &gateway)?;
        let key = find_key(&client, name, &first);
        let expected = [
            "a key and a value, or neither to load JSON lines",
            "one item",
            "one value",
        ];
        let (key, value) = match (client.kind(), &second) {
            (CollectionKind::Map, Some(value)) => (Some(key.await?), Some(value)),
            (CollectionKind::Set, None) => (Some(key.await?), None),
            (CollectionKind::Cell, None) => (None, Some(&first)),
            _ => return Err(wrong_arguments(&client, name, expected)),
        };
        let mut values = value
            .map(Operand::encodings)
            .unwrap_or_default()
            .into_iter();
        let mut result = client.insert(key.clone(), values.next()).await;
        // The value may have been meant as a string. If it was not, the first error is reported.
        if result.as_ref().is_err_and(is_mistyped)
            && let Some(string) = values.next()
        {
            match client.insert(key, Some(string)).await {
                Err(error) if is_mistyped(&error) => {}
                other => result = other,
            }
        }
        Ok(Line::default().with("version", Some(result.map_err(explain)?.index)))
    })
    .await
}

/// Removes a range from a map, a key from a map or a set, or the value from a cell.
pub(crate) async fn remove(
    name: &str,
    arguments: WriteArguments,
    key: Option<String>,
    range: RangeArguments,
) -> Result<bool, Failure> {
    let key = Operand::read_key(key.as_deref())?;
    let range = range.read()?;
    run(name, arguments, async |observer, gateway| {
        let client = collection(observer, name, &gateway)?;
        if range.is_set() {
            if client.kind() != CollectionKind::Map {
                return Err(failed(format_args!(
                    "'{name}' is not a map, so no range can be removed"
                )));
            }
            let removed = client.remove_range(range.find(&client, name).await?);
            let removed = removed.await.map_err(explain)?;
            let line = Line::default().with("version", Some(removed.version.index));
            return Ok(line.with("removed", Some(removed.output)));
        }
        let expected = ["a key", "an item", "no key"];
        let key = match (client.kind(), &key) {
            (CollectionKind::Map | CollectionKind::Set, Some(key)) => {
                Some(find_key(&client, name, key).await?)
            }
            (CollectionKind::Cell, None) => None,
            _ => return Err(wrong_arguments(&client, name, expected)),
        };
        let removed = client.remove(key).await.map_err(explain)?;
        let line = Line::default().with("version", Some(removed.version.index));
        Ok(line.with("removed", Some(removed.output)))
    })
    .await
}

/// Revokes the lease that holds a key with `token`.
pub(crate) async fn revoke(
    name: &str,
    arguments: WriteArguments,
    key: String,
    token: u64,
) -> Result<bool, Failure> {
    let key = Operand::read("key", &key)?;
    run(name, arguments, async |observer, gateway| {
        let client = collection(observer, name, &gateway)?;
        if client.kind() != CollectionKind::Leases {
            return Err(failed(format_args!("'{name}' is not a set of leases")));
        }
        let key = find_key(&client, name, &key).await?;
        if !client.revoke(key, token).await.map_err(explain)? {
            return Err(failed(format_args!(
                "no lease holds this key with the token {token}; `smalti inspect` lists the holders"
            )));
        }
        Ok(Line::default().with("revoked", Some(token)))
    })
    .await
}

async fn append_value(
    log: &Log<Untyped, Gateway>,
    id: Option<&str>,
    message: Untyped,
) -> Result<Appended, LogError> {
    match id {
        Some(id) => log.append_with_id(id, message).await,
        None => log.append(message).await.map(Appended::New),
    }
}

/// Returns whether the gateway has rejected a message because it cannot decode it.
const fn is_mistyped_message(result: &Result<Appended, LogError>) -> bool {
    matches!(
        result,
        Err(LogError::Command(CommandError::Unencodable { .. }))
    )
}

/// Appends one message to a log. Without a message, loads standard input.
pub(crate) async fn append(
    name: &str,
    arguments: WriteArguments,
    message: Option<String>,
    key: Option<String>,
    id: Option<String>,
) -> Result<bool, Failure> {
    let Some(message) = message else {
        return load::append(name, arguments, key).await;
    };
    let encodings = Operand::read("message", &message)?.encodings();
    let likeliest = decode(&encodings[0]).map_err(failed)?;
    let string = encodings
        .get(1)
        .map(|it| decode(it))
        .transpose()
        .map_err(failed)?;
    run(name, arguments, async |observer, gateway| {
        let log = super::log::open(observer, name, &gateway)?;
        let log = key.map_or_else(|| log.clone(), |key| log.with_key(key));
        let mut appended = append_value(&log, id.as_deref(), likeliest).await;
        // The message may have been meant as a string. If it was not, the first error is reported.
        if let Some(string) = string.filter(|_| is_mistyped_message(&appended)) {
            let as_string = append_value(&log, id.as_deref(), string).await;
            if !is_mistyped_message(&as_string) {
                appended = as_string;
            }
        }
        let appended = appended.map_err(explain_append)?;
        let is_duplicate = id.map(|_| matches!(appended, Appended::Duplicate(_)));
        let line = Line::default().with("offset", appended.offset());
        Ok(line.with("duplicate", is_duplicate))
    })
    .await
}
