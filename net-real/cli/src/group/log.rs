//! Plans the commands of `smalti log` that change a log.

use std::ops::Range;
use std::time::Duration;

use clap::Args;
use smalti::PeerId;
use smalti::admin::{ConsumerGroupChange, Operation};
use smalti::logs::{ConsumerStatus, LogStats, Retention};
use smalti_base::text::Name;

use super::plan::leader;
use crate::inspect::table::human_duration;
use crate::observer::Group;
use crate::ticket::parse_time;

/// A limit, or `None` for no limit.
#[derive(Clone, Copy, Debug)]
struct Limit<T>(Option<T>);

/// The limits to change. The others keep their values.
#[derive(Args, Clone, Debug)]
pub(crate) struct RetentionChange {
    /// Retain the last N messages, or `unlimited`
    #[arg(long, env = "SMALTI_MAX_MESSAGES", value_name = "N")]
    #[arg(value_parser = |text: &str| parse_limit(text, parse_count))]
    max_messages: Option<Limit<u64>>,

    /// Retain about this many bytes, such as 500MiB, or `unlimited`
    #[arg(long, env = "SMALTI_MAX_BYTES", value_name = "SIZE")]
    #[arg(value_parser = |text: &str| parse_limit(text, parse_size))]
    max_bytes: Option<Limit<u64>>,

    /// Retain messages for this long, such as 7d, or `unlimited`
    #[arg(long, env = "SMALTI_MAX_AGE", value_name = "TIME")]
    #[arg(value_parser = |text: &str| parse_limit(text, parse_time))]
    max_age: Option<Limit<Duration>>,

    /// Forget a producer without retained messages after this idle time
    #[arg(long, env = "SMALTI_EXPIRE_PRODUCERS_AFTER", value_name = "TIME")]
    #[arg(value_parser = parse_time)]
    expire_producers_after: Option<Duration>,

    /// Ignore a repeated message id for this long
    #[arg(long, env = "SMALTI_EXPIRE_IDS_AFTER", value_name = "TIME")]
    #[arg(value_parser = parse_time)]
    expire_ids_after: Option<Duration>,
}

impl RetentionChange {
    pub(super) const fn is_empty(&self) -> bool {
        self.max_messages.is_none()
            && self.max_bytes.is_none()
            && self.max_age.is_none()
            && self.expire_producers_after.is_none()
            && self.expire_ids_after.is_none()
    }
}

fn parse_limit<T>(text: &str, parse: fn(&str) -> Result<T, String>) -> Result<Limit<T>, String> {
    let limit = (text != "unlimited").then(|| parse(text)).transpose();
    limit
        .map(Limit)
        .map_err(|error| format!("{error}, or `unlimited`"))
}

fn parse_count(text: &str) -> Result<u64, String> {
    let count = text.parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| "expected a positive integer".to_owned())
}

fn parse_size(text: &str) -> Result<u64, String> {
    let units = [("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40), ("", 0)];
    let size = units.into_iter().find_map(|(unit, exponent)| {
        parse_count(text.strip_suffix(unit)?)
            .ok()?
            .checked_mul(1 << exponent)
    });
    size.ok_or_else(|| {
        "expected a positive integer, optionally followed by KiB, MiB, GiB or TiB".to_owned()
    })
}

/// Parses `all`, one offset, or a range that excludes its end.
pub(crate) fn parse_offsets(text: &str) -> Result<Range<u64>, String> {
    let parse = || match text.split_once("..") {
        _ if text == "all" => Some(0..u64::MAX),
        Some((first, end)) => Some(first.parse().ok()?..end.parse().ok()?),
        None => text
            .parse()
            .ok()
            .map(|offset: u64| offset..offset.saturating_add(1)),
    };
    let offsets = parse().filter(|offsets| !offsets.is_empty());
    offsets
        .ok_or_else(|| "expected `all`, an offset such as 17, or a range such as 17..20".to_owned())
}

/// Describes the limits with the names of their options.
pub(super) fn describe(retention: &Retention) -> String {
    let show = |limit: Option<String>| limit.unwrap_or_else(|| "unlimited".to_owned());
    format!(
        "max-messages: {}, max-bytes: {}, max-age: {}, expire-producers-after: {}, \
         expire-ids-after: {}",
        show(retention.messages.map(|it| it.to_string())),
        show(retention.bytes.map(|it| it.to_string())),
        show(retention.age.map(human_duration)),
        human_duration(retention.producer_expiry),
        human_duration(retention.duplicate_window),
    )
}

/// Returns the member to contact, the operation and its effect for `retention`.
pub(super) fn plan_retention(
    group: &Group,
    change: &RetentionChange,
) -> Result<(Vec<PeerId>, Operation, String), String> {
    let name = &group.name;
    let mut new = group.retention;
    if group.collection.is_some() {
        return Err(format!(
            "group {name} is a collection, which retains no messages"
        ));
    }
    new.messages = change.max_messages.map_or(new.messages, |it| it.0);
    new.bytes = change.max_bytes.map_or(new.bytes, |it| it.0);
    new.age = change.max_age.map_or(new.age, |it| it.0);
    new.producer_expiry = change.expire_producers_after.unwrap_or(new.producer_expiry);
    new.duplicate_window = change.expire_ids_after.unwrap_or(new.duplicate_window);
    let mut effect = format!(
        "the retention of {name} changes\n  from {}\n  to   {}",
        describe(&group.retention),
        describe(&new),
    );
    if change.max_messages.is_some() || change.max_bytes.is_some() || change.max_age.is_some() {
        effect += "\nMessages beyond the limits are DELETED on every node, unless a consumer group \
                   has not acknowledged them.";
    }
    Ok((
        vec![active_member(group)?],
        Operation::SetRetention(new),
        effect,
    ))
}

/// A change of a consumer group.
#[derive(Clone, Debug)]
pub(crate) enum ConsumerGroupAction {
    Requeue(Range<u64>),
    Drop(Range<u64>),
    Reject(u64),
    Move(u64),
    Discard(String),
    UnsetMaxDeliveries,
    Delete,
}

/// Returns the member to contact, the operation and its effect for a change of a consumer group.
pub(super) fn plan_consumer_group(
    group: &Group,
    wanted: &str,
    action: &ConsumerGroupAction,
) -> Result<(Vec<PeerId>, Operation, String), String> {
    let name = &group.name;
    let peer = active_member(group)?;
    let log = group
        .log
        .as_ref()
        .ok_or_else(|| format!("group {name} is not a log"))?;
    let (shown, status) = consumer_group(name, log, wanted)?;
    let subject = format!("consumer group {shown} of log {name}");
    let letters = status.dead_letters;
    let lag = status.lag;
    let waiting = status.waiting;
    let select = |offsets: Range<u64>| match (letters, offsets.start, offsets.end) {
        (0, ..) => Err(format!("{subject} has no dead letters")),
        (_, 0, u64::MAX) => Ok(format!("has dead letters ({letters}), and all of them")),
        _ => Ok(format!(
            "has dead letters ({letters}), and those at the offsets {offsets:?}"
        )),
    };
    let (change, effect) = match *action {
        ConsumerGroupAction::Requeue(Range { start: first, end }) => (
            ConsumerGroupChange::Requeue { first, end },
            select(first..end)? + " will be delivered again",
        ),
        ConsumerGroupAction::Drop(Range { start: first, end }) => (
            ConsumerGroupChange::Drop { first, end },
            select(first..end)? + " will be DELETED",
        ),
        ConsumerGroupAction::Reject(offset) => (
            ConsumerGroupChange::RejectPending { offset },
            format!("will turn the message at offset {offset} into a dead letter"),
        ),
        ConsumerGroupAction::Move(offset) => (
            ConsumerGroupChange::Move { offset },
            format!(
                "has unfinished messages ({lag}). It will SKIP those before offset \
                 {offset}, and will deliver all later messages ({}), including the acknowledged \
                 ones.",
                log.offsets.end.saturating_sub(offset)
            ),
        ),
        ConsumerGroupAction::Discard(ref key) => (
            ConsumerGroupChange::DiscardWaiting { key: key.into() },
            format!(
                "has waiting messages ({waiting}), and will NEVER deliver those of the key '{key}'"
            ),
        ),
        ConsumerGroupAction::UnsetMaxDeliveries => (
            ConsumerGroupChange::UnsetMaxDeliveries,
            "will have no limit on failed attempts. Afterwards, the members of the log CANNOT be \
             rolled back to Smalti 0.1.0."
                .to_owned(),
        ),
        ConsumerGroupAction::Delete => (
            ConsumerGroupChange::Delete,
            format!(
                "will be DELETED with its progress, its unfinished messages ({lag}) and its dead \
                 letters ({letters}). A worker that joins afterwards creates it again."
            ),
        ),
    };
    let name = wanted.into();
    Ok((
        vec![peer],
        Operation::ConsumerGroup { name, change },
        format!("{subject} {effect}"),
    ))
}

/// Returns the name and the status of the consumer group `wanted` of the log `name`.
pub(crate) fn consumer_group(
    name: &Name,
    log: &LogStats,
    wanted: &str,
) -> Result<(Name, ConsumerStatus), String> {
    let shown = Name::from(wanted);
    let found = log.consumer_groups.iter().find(|(it, _)| *it == shown);
    found.cloned().ok_or_else(|| {
        format!("log {name} has no consumer group '{shown}'; `smalti inspect` lists them")
    })
}

/// Returns a member that can submit a command, and prefers the leader.
pub(super) fn active_member(group: &Group) -> Result<PeerId, String> {
    let leader = leader(group)?;
    let active = group.members.iter().filter(|it| it.online && !it.passive);
    let member = active.min_by_key(|it| it.peer != leader);
    member.map(|it| it.peer).ok_or_else(|| {
        format!(
            "no application has group {} open; start one that opens it",
            group.name
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_offsets_are_validated() {
        assert_eq!(parse_size("3MiB"), Ok(3 << 20));
        assert_eq!(parse_size("100"), Ok(100));
        for wrong in ["", "0", "MiB", "3MB", "-1", "99999999999TiB"] {
            assert!(parse_size(wrong).is_err(), "{wrong}");
        }
        assert_eq!(parse_offsets("17"), Ok(17..18));
        assert_eq!(parse_offsets("17..20"), Ok(17..20));
        for wrong in ["", "..", "20..17", "17..17", "a"] {
            assert!(parse_offsets(wrong).is_err(), "{wrong}");
        }
    }
}
