//! The commands of `smalti log` that print data.

use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::task::Poll;

use clap::Args;
use humantime::format_rfc3339_seconds;
use serde_json::Value;
use smalti::Consistency;
use smalti::groups::Gateway;
use smalti::logs::{Log, LogError};
use smalti::primitives::Bytes;
use smalti::streams::{Consumer, ConsumerEvent, Meta, Start};
use smalti_core::internal::raw::{self, EncodedMessage, split_key};

use super::json::to_json;
use super::output::{note, until_closed};
use super::source::TIMEOUT;
use super::untyped::Untyped;
use super::{GroupContents, Line, connect, failed, finish};
use crate::args::ObserverArguments;
use crate::group::{CredentialArguments, Credentials, consumer_group};
use crate::observer::{Observer, observe_members};
use crate::{Failure, print};

/// The options of all commands that read from a log.
#[derive(Debug, Args)]
pub(crate) struct LogArguments {
    /// The name or group id prefix of the log
    #[arg(value_name = "LOG")]
    name: String,

    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    #[command(flatten)]
    credentials: CredentialArguments,
}

/// The messages to print.
#[derive(Debug, Args)]
pub(crate) struct MessageSelection {
    /// Start at this offset instead of the oldest retained message
    #[arg(
        long,
        env = "SMALTI_FROM",
        value_name = "OFFSET",
        conflicts_with = "last"
    )]
    from: Option<u64>,

    /// Start with the last N messages of all keys
    #[arg(long, env = "SMALTI_LAST", value_name = "N")]
    last: Option<u64>,

    /// Print only the messages with this key
    #[arg(long, value_name = "KEY")]
    message_key: Option<String>,

    /// Print only the messages whose key starts with this string
    #[arg(long, value_name = "TEXT", conflicts_with = "message_key")]
    prefix: Option<String>,

    /// Exit after N messages
    #[arg(long, env = "SMALTI_COUNT", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    /// Wait for new messages until Ctrl-C
    #[arg(long, short, env = "SMALTI_FOLLOW")]
    follow: bool,
}

/// Returns the client of the group `name`, which must be a log.
pub(super) fn open(
    observer: &Observer,
    name: &str,
    gateway: &Gateway,
) -> Result<Log<Untyped, Gateway>, Failure> {
    match GroupContents::of(observer, gateway) {
        GroupContents::Log(log) => Ok(*log),
        other => Err(other.unexpected(name)),
    }
}

/// Prints the dead letters of the consumer group `wanted`, or of all consumer groups.
pub(crate) async fn dead_letters(
    arguments: LogArguments,
    wanted: Option<String>,
) -> Result<bool, Failure> {
    let credentials = Credentials::new(arguments.credentials, None)?;
    let key = credentials.key();
    let name = &arguments.name;
    let listed = observe_members(arguments.observer, key, name, async |observer| {
        let gateway = connect(observer, name, &credentials, Consistency::Strong).await?;
        let log = open(observer, name, &gateway)?;
        let mut stats = log.stats().await.map_err(failed)?;
        if let Some(wanted) = &wanted {
            consumer_group(&name.as_str().into(), &stats, wanted).map_err(Failure::Impossible)?;
            stats.consumer_groups.retain(|(name, _)| **name == **wanted);
        }
        for (group, _) in stats.consumer_groups {
            for letter in log.list_dead_letters(&group).await.map_err(failed)? {
                let value = match raw::read_encoded(&log, letter.offset).await {
                    Ok(message) => Some(to_json(&message)),
                    Err(LogError::NotRetained { .. } | LogError::Damaged { .. }) => None,
                    Err(error) => return Err(failed(error)),
                };
                Line::default()
                    .with("consumer_group", Some(Value::from(&*group)))
                    .with("offset", Some(letter.offset))
                    .with("key", letter.key.map(|it| Value::from(it.to_string())))
                    .with(
                        "time",
                        Some(Value::from(
                            format_rfc3339_seconds(letter.time.into()).to_string(),
                        )),
                    )
                    .with("attempts", Some(letter.attempts))
                    .with("reason", Some(Value::from(&*letter.reason)))
                    .with("value", value)
                    .print()?;
            }
        }
        Ok(true)
    });
    finish(listed.await, false)
}

/// Prints the key for which the most messages wait in a consumer group, if any message waits.
pub(crate) async fn blocking_key(
    arguments: LogArguments,
    consumer_group: String,
) -> Result<bool, Failure> {
    let credentials = Credentials::new(arguments.credentials, None)?;
    let key = credentials.key();
    let name = &arguments.name;
    let printed = observe_members(arguments.observer, key, name, async |observer| {
        let gateway = connect(observer, name, &credentials, Consistency::Strong).await?;
        let log = open(observer, name, &gateway)?;
        if let Some(key) = log.blocking_key(&consumer_group).await.map_err(failed)? {
            print(&format!("{key}\n"))?;
        }
        Ok(true)
    });
    finish(printed.await, false)
}

/// Returns the offsets of the events that a custom state machine retains.
async fn event_offsets(observer: &Observer, gateway: &Gateway) -> Result<Range<u64>, Failure> {
    let resolve = async |start| {
        let builder = raw::outputs::<EncodedMessage>(observer.network(), gateway);
        let consumer = builder.start(start).build().map_err(failed)?;
        let subscribed = tokio::time::timeout(TIMEOUT, consumer.when().subscribed()).await;
        let subscribed = subscribed.map_err(|_| {
            failed("no member has provided the events; `smalti inspect` reports the reason")
        })?;
        subscribed.map_err(failed)?;
        raw::next_offset(&consumer).ok_or_else(|| interrupted(&consumer))
    };
    Ok(resolve(Start::Oldest).await?..resolve(Start::Now).await?)
}

/// Prints the messages of a log, or the events of a custom state machine.
pub(crate) async fn read(
    arguments: LogArguments,
    selection: MessageSelection,
) -> Result<bool, Failure> {
    let name = arguments.name;
    let credentials = Credentials::new(arguments.credentials, None)?;
    let key = credentials.key();
    let printed = observe_members(arguments.observer, key, &name, async |observer| {
        let gateway = connect(observer, &name, &credentials, Consistency::Strong).await?;
        let has_filter = selection.message_key.is_some() || selection.prefix.is_some();
        let contents = GroupContents::of(observer, &gateway);
        let is_log = matches!(contents, GroupContents::Log(_));
        let offsets = match contents {
            GroupContents::Log(log) => log.offsets().await.map_err(failed)?,
            GroupContents::StateMachine(_) if has_filter => {
                return Err(failed(format_args!(
                    "the events of '{name}' have no keys; omit --message-key and --prefix"
                )));
            }
            GroupContents::StateMachine(_) => event_offsets(observer, &gateway).await?,
            other @ GroupContents::Collection(_) => return Err(other.unexpected(&name)),
        };
        let last = selection
            .last
            .map_or(0, |count| offsets.end.saturating_sub(count));
        let first = selection.from.unwrap_or_else(|| last.max(offsets.start));
        if first > offsets.end {
            return Err(Failure::Impossible(format!(
                "'{name}' has only the offsets {offsets:?}"
            )));
        }
        if first < offsets.start {
            note(format_args!(
                "warning: the offsets {:?} are not retained",
                first..offsets.start
            ));
        }
        let builder = raw::outputs_with_keys(observer.network(), &gateway);
        // A member that filters removes the keys, so only a known key can be left to it.
        let builder = match &selection.message_key {
            Some(key) => builder.with_key(key),
            None => builder,
        };
        let consumer = builder
            .start(Start::Offset(first.max(offsets.start)))
            .build()
            .map_err(|error| Failure::Impossible(error.to_string()))?;
        let end = if selection.follow {
            u64::MAX
        } else {
            offsets.end
        };
        let count = selection.count.unwrap_or(u64::MAX);
        let line = |offset, event: &[u8]| {
            let (key, value) = if is_log {
                split_key(event)
            } else {
                (None, event)
            };
            let key = key.or(selection.message_key.as_deref().map(str::as_bytes));
            let has_prefix = |prefix: &str| key.is_some_and(|it| it.starts_with(prefix.as_bytes()));
            selection.prefix.as_deref().is_none_or(has_prefix).then(|| {
                Line::default()
                    .with("offset", Some::<u64>(offset))
                    .with("key", key.map(key_json))
                    .with("value", Some(to_json(value)))
            })
        };
        until_closed(print_messages(consumer, end, count, line)).await
    });
    finish(printed.await, selection.follow)
}

/// Returns the JSON of a message's key, which is a string if the key is text.
fn key_json(key: &[u8]) -> String {
    let bytes = |_| Untyped::Bytes(Bytes::copy_from_slice(key));
    to_json(
        &str::from_utf8(key)
            .map_or_else(bytes, Untyped::from)
            .encode(),
    )
}

/// Prints at most `remaining` messages whose offsets are below `end`. `line` formats a message, or
/// returns `None` to skip it.
async fn print_messages(
    mut consumer: Consumer<EncodedMessage>,
    end: u64,
    mut remaining: u64,
    line: impl Fn(u64, &[u8]) -> Option<Line>,
) -> Result<bool, Failure> {
    let mut events = consumer.events();
    while remaining > 0 {
        // The report of a gap precedes the end that the gap may cause.
        smalti::select! {
            event = events.recv() => match event {
                Some(Ok(ConsumerEvent::Unsubscribed { peer, .. })) => {
                    let peer = peer.short();
                    note(format_args!("warning: lost member {peer}; waiting for another one"));
                }
                Some(Ok(ConsumerEvent::Lagged { messages, .. })) => {
                    note(format_args!("warning: up to {messages} messages are not retained"));
                }
                Some(_) => {}
                None => return Err(interrupted(&consumer)),
            },
            message = recv_before(&mut consumer, end) => {
                let Some((EncodedMessage(value), meta)) = message? else { break };
                if let Some(line) = line(meta.sequence, &value) {
                    line.print()?;
                    remaining -= 1;
                }
            },
        }
    }
    Ok(true)
}

/// Returns the next message, or `None` once the consumer has reached the offset `end`, which a
/// filter or retention can skip. Cancel safe.
async fn recv_before(
    consumer: &mut Consumer<EncodedMessage>,
    end: u64,
) -> Result<Option<(EncodedMessage, Meta)>, Failure> {
    poll_fn(|cx| {
        let received = pin!(consumer.recv_with_meta()).poll(cx);
        match received {
            Poll::Ready(Some(message)) => {
                Poll::Ready(Ok((message.1.sequence < end).then_some(message)))
            }
            _ if raw::next_offset(consumer) >= Some(end) => Poll::Ready(Ok(None)),
            Poll::Ready(None) => Poll::Ready(Err(interrupted(consumer))),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

fn interrupted(consumer: &Consumer<EncodedMessage>) -> Failure {
    let reason = consumer.stopped().map(|it| format!(": {it}"));
    Failure::Impossible(format!(
        "reading was interrupted{}",
        reason.unwrap_or_default()
    ))
}
