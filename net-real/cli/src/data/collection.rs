//! `smalti get` and `smalti watch`.

use serde_json::Value;
use smalti::collections::{ChangeKind, CollectionKind, JsonChange, JsonEvent, Version};

use super::source::{self, Read};
use super::{CollectionArguments, Line, finish};
use crate::Failure;
use crate::group::{Credentials, UNCHECKED_TICKETS, explain};
use crate::observer::observe;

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
    let (name, key) = (arguments.name, arguments.key.map(Key::new));
    let allow_stale = arguments.allow_stale;
    observe(arguments.observer, credentials.key(), async |observer| {
        credentials.tickets.present(observer)?;
        let (claims, read) = (observer.claims().await, Read { watch, allow_stale });
        let (claim, mut reader) =
            source::open(observer, &claims, &name, &credentials, read).await?;
        let peer = claim.peer;
        if reader.kind() == CollectionKind::DeadLetters {
            return Err(Failure::Impossible(format!(
                "'{name}' is a log; use `smalti log read`"
            )));
        }
        if reader.requires_tickets() && !credentials.covers_tickets() {
            eprintln!("warning: {UNCHECKED_TICKETS}");
        }
        if !reader.is_online() {
            eprintln!(
                "warning: {} is not online, so its data may be stale",
                peer.short()
            );
        }
        let has_no_keys = matches!(
            reader.kind(),
            CollectionKind::Vec | CollectionKind::Cell | CollectionKind::Once
        );
        if key.is_some() && has_no_keys {
            let message = format!("collection '{name}' has no keys; omit the key");
            return Err(Failure::Impossible(message));
        }
        let lost = |error| {
            let reason = explain(peer, &error);
            Failure::Impossible(format!("reading '{name}' was interrupted: {reason}"))
        };
        let mut is_first = true;
        while let Some(event) = reader.recv().await.map_err(lost)? {
            match event {
                JsonEvent::Change(change) => {
                    let keys = key.as_ref().zip(change.key.as_deref());
                    if keys.is_some_and(|(wanted, key)| !wanted.matches(key)) {
                        continue;
                    }
                    change_line(&change, watch).print()?;
                    if key.is_some() && !watch {
                        return Ok(true);
                    }
                }
                _ if !watch => {}
                JsonEvent::Snapshot(version) => {
                    if !std::mem::take(&mut is_first) {
                        Line::event("lagged").print()?;
                    }
                    with_version(Line::event("snapshot"), version).print()?;
                }
                JsonEvent::Synced => Line::event("synced").print()?,
                JsonEvent::Online(true) => Line::event("online").print()?,
                JsonEvent::Online(false) => Line::event("offline").print()?,
                _ => {}
            }
        }
        match &key {
            Some(Key { text, .. }) => Err(Failure::Impossible(format!(
                "collection '{name}' has no key {text}"
            ))),
            None => Ok(true),
        }
    })
    .await
}

fn with_version(line: Line, version: Option<Version>) -> Line {
    line.with("version", version.map(|it| it.index.0))
}

fn change_line(change: &JsonChange, watch: bool) -> Line {
    let (event, numbers) = match change.kind {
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
        true => with_version(Line::event(event), change.version),
        false => Line::default(),
    };
    for (name, number) in numbers {
        line = line.with(name, Some(number));
    }
    line.with("key", change.key.as_ref())
        .with("priority", change.priority.as_ref())
        .with("lease", change.lease.as_ref())
        .with("value", change.value.as_ref())
}

/// The key that the user passed on the command line.
struct Key {
    text: String,
    json: Option<Value>,
}

impl Key {
    fn new(text: String) -> Self {
        let json = serde_json::from_str(&text).ok();
        Self { text, json }
    }

    fn matches(&self, key: &str) -> bool {
        key == self.text
            || match serde_json::from_str(key) {
                Ok(Value::String(key)) if key == self.text => true,
                // The JSON parser rounds 128-bit integers to floats, so a key that parses as a
                // float can match only as text.
                Ok(key) => !has_float(&key) && self.json == Some(key),
                Err(_) => false,
            }
    }
}

fn has_float(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_float),
        Value::Object(fields) => fields.values().any(has_float),
        value => value.is_f64(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_matches_as_json_or_as_a_plain_string() {
        let [large, next] = [u128::MAX - 1, u128::MAX].map(|it| it.to_string());
        for (wanted, key, expected) in [
            ("bread", r#""bread""#, true),
            (r#""bread""#, r#""bread""#, true),
            ("7", r#""7""#, true),
            ("7", "70", false),
            (r#"{"b": 2, "a": 1}"#, r#"{"a":1,"b":2}"#, true),
            (&large, &large, true),
            (&large, &next, false),
        ] {
            let matches = Key::new(wanted.to_owned()).matches(key);
            assert_eq!(matches, expected, "{wanted} {key}");
        }
    }
}
