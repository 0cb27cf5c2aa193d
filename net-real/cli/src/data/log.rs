//! `smalti log read` and `smalti log dead-letters`.

use clap::Args;
use serde::Deserialize;
use smalti::collections::{CollectionKind, JsonEvent, JsonReader};
use smalti::logs::LogStats;
use smalti::streams::{Consumer, ConsumerEvent, Json};

use super::source::{self, Read};
use super::{Line, finish};
use crate::Failure;
use crate::args::ObserverArguments;
use crate::group::{CredentialArguments, Credentials, UNCHECKED_TICKETS, consumer_group, explain};
use crate::observer::{Claim, Observer, observe};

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

/// The key under which a member sends a dead letter.
#[derive(Deserialize)]
struct DeadLetterKey {
    consumer_group: String,
    offset: u64,
    attempts: u32,
}

/// Finds a member of the log that accepts the credentials. The reader returns the dead letters.
async fn open(
    observer: &mut Observer,
    name: &str,
    credentials: &Credentials,
) -> Result<(Claim, JsonReader), Failure> {
    credentials.tickets.present(observer)?;
    let (claims, read) = (
        observer.claims().await,
        Read {
            watch: false,
            allow_stale: false,
        },
    );
    let (claim, reader) = source::open(observer, &claims, name, credentials, read).await?;
    if reader.kind() != CollectionKind::DeadLetters {
        return Err(Failure::Impossible(format!(
            "'{name}' is a collection; use `smalti get`"
        )));
    }
    if reader.requires_tickets() && !credentials.covers_tickets() {
        eprintln!("warning: {UNCHECKED_TICKETS}");
    }
    Ok((claim.clone(), reader))
}

async fn stats(observer: &mut Observer, claim: &Claim) -> Result<LogStats, Failure> {
    let report = observer
        .observe_group(claim.group, &[claim.peer].into())
        .await;
    let group = report.groups.into_iter().find(|it| it.id == claim.group);
    let failure = || {
        Failure::Impossible(format!(
            "peer {} has not reported the log",
            claim.peer.short()
        ))
    };
    group.and_then(|it| it.log).ok_or_else(failure)
}

/// Prints the dead letters of the consumer group `wanted`, or of all consumer groups.
pub(crate) async fn dead_letters(
    arguments: LogArguments,
    wanted: Option<String>,
) -> Result<bool, Failure> {
    let credentials = Credentials::new(arguments.credentials, None)?;
    let listed = observe(arguments.observer, credentials.key(), async |observer| {
        let (claim, mut reader) = open(observer, &arguments.name, &credentials).await?;
        if let Some(wanted) = &wanted {
            consumer_group(&arguments.name, &stats(observer, &claim).await?, wanted)
                .map_err(Failure::Impossible)?;
        }
        let lost = |error| Failure::Impossible(explain(claim.peer, &error));
        while let Some(event) = reader.recv().await.map_err(lost)? {
            let JsonEvent::Change(change) = event else {
                continue;
            };
            let key: DeadLetterKey = serde_json::from_str(
                change.key.as_deref().unwrap_or_default(),
            )
            .map_err(|error| Failure::Impossible(format!("invalid dead letter: {error}")))?;
            if wanted.as_ref().is_none_or(|it| *it == key.consumer_group) {
                Line::default()
                    .with(
                        "consumer_group",
                        Some(serde_json::Value::from(key.consumer_group)),
                    )
                    .with("offset", Some(key.offset))
                    .with("attempts", Some(key.attempts))
                    .with("value", change.value)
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
    let printed = observe(arguments.observer, credentials.key(), async |observer| {
        let (claim, _) = open(observer, &name, &credentials).await?;
        let offsets = stats(observer, &claim).await?.offsets;
        let last = selection
            .last
            .map_or(0, |count| offsets.end.saturating_sub(count));
        let first = selection.from.unwrap_or_else(|| last.max(offsets.start));
        if first > offsets.end {
            return Err(Failure::Impossible(format!(
                "log '{name}' has only the offsets {offsets:?}"
            )));
        }
        let builder = observer
            .network()
            .groups()
            .outputs::<Json>(credentials.of(claim.group, &claim.name));
        let consumer = builder
            .start_at(first.max(offsets.start))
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
