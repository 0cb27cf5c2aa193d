//! `smalti log read` and `smalti log dead-letters`.

use clap::Args;
use humantime_serde::re::humantime::format_rfc3339_seconds;
use serde_json::Value;
use smalti::Consistency;
use smalti::groups::Gateway;
use smalti::logs::{Log, LogError};
use smalti::streams::{Consumer, ConsumerEvent, Json, Start};
use smalti_base::value::to_json;
use smalti_core::internal::raw::{self, RawClient};

use super::{Line, connect, failed, finish};
use crate::Failure;
use crate::args::ObserverArguments;
use crate::group::{CredentialArguments, Credentials, consumer_group};
use crate::observer::{Observer, observe_members};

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

    /// Start with the last N messages
    #[arg(long, env = "SMALTI_LAST", value_name = "N")]
    last: Option<u64>,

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
) -> Result<Log<Value, Gateway>, Failure> {
    raw::log(observer.network(), gateway).ok_or_else(|| match RawClient::new(gateway) {
        Some(_) => failed(format_args!(
            "'{name}' is a collection; use `smalti get` or `smalti put`"
        )),
        None => failed(format_args!(
            "'{name}' is a custom state machine, and not a log"
        )),
    })
}

/// Prints the dead letters of the consumer group `wanted`, or of all consumer groups.
pub(crate) async fn dead_letters(
    arguments: LogArguments,
    wanted: Option<String>,
) -> Result<bool, Failure> {
    let credentials = Credentials::new(arguments.credentials, None)?;
    let (key, name) = (credentials.key(), &arguments.name);
    let listed = observe_members(arguments.observer, key, name, async |observer| {
        let gateway = connect(observer, name, &credentials, Consistency::Strong).await?;
        let log = open(observer, name, &gateway)?;
        let mut stats = log.stats().await.map_err(failed)?;
        if let Some(wanted) = &wanted {
            consumer_group(name, &stats, wanted).map_err(Failure::Impossible)?;
            stats.consumer_groups.retain(|(name, _)| name == wanted);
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
                    .with("reason", Some(Value::from(letter.reason)))
                    .with("value", value)
                    .print()?;
            }
        }
        Ok(true)
    });
    finish(listed.await, false)
}

/// Prints the messages of a log.
pub(crate) async fn read(
    arguments: LogArguments,
    selection: MessageSelection,
) -> Result<bool, Failure> {
    let (name, credentials) = (
        arguments.name,
        Credentials::new(arguments.credentials, None)?,
    );
    let key = credentials.key();
    let printed = observe_members(arguments.observer, key, &name, async |observer| {
        let gateway = connect(observer, &name, &credentials, Consistency::Strong).await?;
        let offsets = open(observer, &name, &gateway)?
            .offsets()
            .await
            .map_err(failed)?;
        let last = selection
            .last
            .map_or(0, |count| offsets.end.saturating_sub(count));
        let first = selection.from.unwrap_or_else(|| last.max(offsets.start));
        if first > offsets.end {
            return Err(Failure::Impossible(format!(
                "log '{name}' has only the offsets {offsets:?}"
            )));
        }
        let builder = raw::outputs::<Json>(observer.network(), &gateway);
        let consumer = builder
            .start(Start::Offset(first.max(offsets.start)))
            .build()
            .map_err(|error| Failure::Impossible(error.to_string()))?;
        let end = if selection.follow {
            u64::MAX
        } else {
            offsets.end
        };
        print_messages(consumer, first..end, selection.count.unwrap_or(u64::MAX)).await
    });
    finish(printed.await, selection.follow)
}

async fn print_messages(
    mut consumer: Consumer<Json>,
    mut offsets: std::ops::Range<u64>,
    mut remaining: u64,
) -> Result<bool, Failure> {
    let mut events = consumer.events();
    while remaining > 0 && !offsets.is_empty() {
        smalti::select! {
            message = consumer.recv_with_meta() => {
                let Some((json, meta)) = message else {
                    let reason = consumer.stopped().map(|it| format!(": {it}")).unwrap_or_default();
                    return Err(Failure::Impossible(format!("reading was interrupted{reason}")));
                };
                if meta.sequence > offsets.start {
                    eprintln!("warning: the offsets {:?} are not retained", offsets.start..meta.sequence);
                }
                Line::default().with("offset", Some(meta.sequence)).with("value", Some(json)).print()?;
                (offsets.start, remaining) = (meta.sequence + 1, remaining - 1);
            },
            event = events.recv() => match event {
                Some(Ok(ConsumerEvent::Unsubscribed { peer, .. })) => {
                    eprintln!("warning: lost member {}; waiting for another one", peer.short());
                }
                // Retention has removed the remaining messages.
                Some(Ok(ConsumerEvent::Lagged { messages, .. })) if messages >= offsets.end - offsets.start => {
                    eprintln!("warning: the offsets {offsets:?} are not retained");
                    break;
                }
                _ => {}
            },
        }
    }
    Ok(true)
}
