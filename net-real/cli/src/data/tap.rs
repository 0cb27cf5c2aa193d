//! `smalti tap`: consumes a stream of any type.

use std::collections::BTreeMap;

use smalti::streams::{Consumer, ConsumerEvent, Start, SubscriptionRefusal};
use smalti::{PeerId, StreamId};
use smalti_base::text::quote;
use smalti_core::internal::raw::EncodedMessage;

use super::json::to_json;
use super::output::{note, until_closed};
use super::{Line, TapArguments, finish};
use crate::Failure;
use crate::group::Tickets;
use crate::observer::{Observer, Stream, observe};

/// Prints the messages of a stream.
pub(crate) async fn tap(arguments: TapArguments) -> Result<bool, Failure> {
    let tickets = Tickets::new(arguments.tickets)?;
    let tapped = observe(arguments.observer, tickets.key.clone(), async |observer| {
        tickets.present(observer)?;
        let stream = find(&observer.observe().await.streams, &arguments.stream)?;
        let streams = observer.network().streams();
        let mut consumer = streams
            .consumer::<EncodedMessage>()
            .with_stream_id(stream)
            .best_effort();
        if let Some(validator) = &tickets.validator {
            consumer = consumer.require_ticket(validator.clone());
        }
        let start = arguments.last.map_or(Start::Now, Start::Last);
        let consumer = consumer.start(start).build();
        let consumer = consumer.map_err(|error| Failure::Impossible(error.to_string()))?;
        note("note: a tap does not bring a producer online, and may miss messages");
        until_closed(print_messages(observer, consumer, arguments.count)).await
    });
    finish(tapped.await, true)
}

/// Returns the produced stream whose name is `wanted`, or whose id starts with `wanted`.
fn find(streams: &[Stream], wanted: &str) -> Result<StreamId, Failure> {
    let produced = || streams.iter().filter(|it| !it.producers.is_empty());
    // Prefer the stream whose id is derived from `wanted`, because the names that peers report are
    // not authenticated.
    let mut found = Vec::from_iter(produced().filter(|it| it.id == StreamId::from(wanted)));
    if found.is_empty() {
        found.extend(produced().filter(|it| it.name == wanted));
    }
    if found.is_empty() && !wanted.is_empty() {
        found.extend(produced().filter(|it| it.id.to_string().starts_with(wanted)));
    }
    let wanted = quote(wanted);
    Err(Failure::Impossible(match found[..] {
        [stream] => return Ok(stream.id),
        [] => format!("no peer produces stream {wanted}; `smalti inspect` lists the streams"),
        _ => {
            let ids = Vec::from_iter(found.iter().map(|it| it.id.to_string())).join(", ");
            format!("several streams match {wanted}: pass the id of one ({ids})")
        }
    }))
}

async fn print_messages(
    observer: &Observer,
    mut consumer: Consumer<EncodedMessage>,
    mut remaining: Option<u64>,
) -> Result<bool, Failure> {
    let mut events = consumer.events();
    let mut refusals = BTreeMap::new();
    let line = |event, peer: PeerId| Line::event(event).with("producer", Some(quoted(peer)));
    // List the current producers too, because the consumer may have subscribed to them before
    // `events` was created.
    for peer in consumer.producers() {
        note(format_args!("subscribed to {}", peer.short()));
    }
    while remaining != Some(0) {
        smalti::select! {
            event = events.recv() => match event.transpose() {
                Ok(None) => break,
                Ok(Some(ConsumerEvent::Lagged { peer, messages })) => {
                    line("lagged", peer).with("missed", Some(messages)).print()?;
                }
                Ok(Some(ConsumerEvent::Subscribed { peer })) => {
                    refusals.remove(&peer);
                    note(format_args!("subscribed to {}", peer.short()));
                }
                Ok(Some(ConsumerEvent::Unsubscribed { peer, .. })) => {
                    note(format_args!("unsubscribed from {}", peer.short()));
                }
                Ok(Some(ConsumerEvent::Refused { peer, refusal })) => {
                    if refusals.get(&peer) != Some(&refusal) {
                        note(format_args!("warning: refused by {}: {refusal}", peer.short()));
                    }
                    refusals.insert(peer, refusal);
                    check_admitted(observer, consumer.stream_id(), &mut refusals)?;
                }
                Ok(Some(ConsumerEvent::HistoryLost { peer })) => line("lagged", peer).print()?,
                Ok(Some(_)) => {}
                Err(_) => Line::event("lagged").print()?,
            },
            message = consumer.recv_with_meta() => {
                let Some((EncodedMessage(value), meta)) = message else { break };
                let message = line("message", meta.producer).with("sequence", Some(meta.sequence));
                message.with("value", Some(to_json(&value))).print()?;
                remaining = remaining.map(|it| it - 1);
            },
        }
    }
    Ok(true)
}

fn quoted(peer: PeerId) -> String {
    format!("\"{peer}\"")
}

/// Fails if every producer of `stream` has rejected this node, and forgets departed producers.
fn check_admitted(
    observer: &Observer,
    stream: StreamId,
    refusals: &mut BTreeMap<PeerId, SubscriptionRefusal>,
) -> Result<(), Failure> {
    let catalog = observer.network().discovery().catalog();
    refusals.retain(|peer, _| catalog.get(peer).is_some());
    let producers = catalog
        .peers()
        .filter(|it| it.streams().contains_key(&stream));
    let producers = Vec::from_iter(producers.map(|it| refusals.get(it.id())));
    if !producers.is_empty()
        && producers
            .iter()
            .all(|it| *it == Some(&SubscriptionRefusal::Rejected))
    {
        return Err(Failure::Impossible(
            "every producer has rejected this node; if the stream requires a ticket, pass a valid \
             one with --ticket-file, and the key of its holder with --operator-key-file"
                .to_owned(),
        ));
    }
    Ok(())
}
