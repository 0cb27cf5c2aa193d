//! `smalti put`, `smalti remove` and `smalti append`.

use clap::Args;
use smalti::Consistency;
use smalti::collections::{CollectionKind, RawClient, WriteError};
use smalti::groups::{CommandError, Gateway};
use smalti::logs::LogError;

use super::element::{candidates, find_key, parse};
use super::{Line, collection, failed, source};
use crate::Failure;
use crate::args::ObserverArguments;
use crate::group::{CredentialArguments, Credentials, UNCHECKED_TICKETS, WriteKeyArguments};
use crate::observer::{Observer, observe};

/// The options of all commands that write.
#[derive(Debug, Args)]
pub(crate) struct WriteArguments {
    /// The name or group id prefix of the collection or log
    #[arg(value_name = "NAME")]
    name: String,

    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    #[command(flatten)]
    credentials: CredentialArguments,

    #[command(flatten)]
    write_key: WriteKeyArguments,
}

/// Connects to the group, runs `write`, and prints its result.
async fn run(
    arguments: WriteArguments,
    write: impl AsyncFnOnce(&Observer, &str, Gateway) -> Result<Line, Failure>,
) -> Result<bool, Failure> {
    let credentials = Credentials::new(arguments.credentials, Some(arguments.write_key))?;
    let name = arguments.name;
    observe(arguments.observer, credentials.key(), async |observer| {
        credentials.tickets.present(observer)?;
        let gateway = source::connect(observer, &name, &credentials, Consistency::Strong).await?;
        // A node without a ticket could otherwise receive the value, and report a success.
        if gateway.requires_tickets() && !credentials.covers_tickets() {
            return Err(Failure::Impossible(UNCHECKED_TICKETS.to_owned()));
        }
        write(observer, &name, gateway).await?.print()?;
        Ok(true)
    })
    .await
}

fn read_only() -> Failure {
    Failure::Impossible("writing requires the write key; pass it with --write-key-file".to_owned())
}

fn explain(error: WriteError<()>) -> Failure {
    match error {
        WriteError::Command(error) if matches!(*error, CommandError::ReadOnly(_)) => read_only(),
        error => failed(error),
    }
}

fn wrong_arguments(client: &RawClient, name: &str, [map, set, cell]: [&str; 3]) -> Failure {
    Failure::Impossible(match client.kind() {
        CollectionKind::Map => format!("'{name}' is a map; pass {map}"),
        CollectionKind::Set => format!("'{name}' is a set; pass {set}"),
        CollectionKind::Cell => format!("'{name}' is a cell; pass {cell}"),
        _ => {
            format!("'{name}' is not a map, a set or a cell, so only its application can write it")
        }
    })
}

/// Sets a key of a map, inserts an item into a set, or sets the value of a cell.
pub(crate) async fn put(
    arguments: WriteArguments,
    first: String,
    second: Option<String>,
) -> Result<bool, Failure> {
    run(arguments, async |observer, name, gateway| {
        let client = collection(observer, name, &gateway)?;
        let key = find_key(&client, name, &first);
        let (key, value) = match (client.kind(), &second) {
            (CollectionKind::Map, Some(value)) => (Some(key.await?), Some(value)),
            (CollectionKind::Set, None) => (Some(key.await?), None),
            (CollectionKind::Cell, None) => (None, Some(&first)),
            _ => return Err(wrong_arguments(&client, name, ["a key and a value", "one item", "one value"])),
        };
        let mut values = value.map(|text| candidates(text)).unwrap_or_default().into_iter();
        let mut result = client.insert(key.clone(), values.next()).await;
        // The gateway has rejected the value, which may have been meant as a string.
        let is_mistyped = |error: &WriteError<()>| {
            matches!(error, WriteError::Command(it) if matches!(**it, CommandError::Unencodable { .. }))
        };
        while result.as_ref().is_err_and(is_mistyped) && let Some(value) = values.next() {
            match client.insert(key.clone(), Some(value)).await {
                Err(error) if is_mistyped(&error) => {}
                other => result = other,
            }
        }
        Ok(Line::default().with("version", Some(result.map_err(explain)?.index)))
    })
    .await
}

/// Removes a key from a map or a set, or the value from a cell.
pub(crate) async fn remove(
    arguments: WriteArguments,
    key: Option<String>,
) -> Result<bool, Failure> {
    run(arguments, async |observer, name, gateway| {
        let client = collection(observer, name, &gateway)?;
        let key = match (client.kind(), &key) {
            (CollectionKind::Map | CollectionKind::Set, Some(key)) => {
                Some(find_key(&client, name, key).await?)
            }
            (CollectionKind::Cell, None) => None,
            _ => {
                return Err(wrong_arguments(
                    &client,
                    name,
                    ["a key", "an item", "no key"],
                ));
            }
        };
        let removed = client.remove(key).await.map_err(explain)?;
        let line = Line::default().with("version", Some(removed.version.index));
        Ok(line.with("removed", Some(removed.output)))
    })
    .await
}

/// Appends one message to a log.
pub(crate) async fn append(
    arguments: WriteArguments,
    message: String,
    key: Option<String>,
) -> Result<bool, Failure> {
    run(arguments, async |observer, name, gateway| {
        let log = super::log::open(observer, name, &gateway)?;
        let log = key.map_or_else(|| log.clone(), |key| log.with_key(key));
        match log.append(parse(&message)).await {
            Ok(offset) => Ok(Line::default().with("offset", Some(offset))),
            Err(LogError::Command(CommandError::ReadOnly(()))) => Err(read_only()),
            Err(error) => Err(failed(error)),
        }
    })
    .await
}
