//! Access to groups whose types are unknown, for the `smalti` command.

use bytes::Bytes;
use smalti_base::time::Duration;
pub use smalti_collections::log::split_key;
pub use smalti_collections::remote::{EncodedRange, EncodedWrite, RowQuery};
pub use smalti_collections::{ChangeKind, Row};

use crate::admin::GroupReport;
pub use crate::collections::collection_kind::CollectionKind;
pub use crate::collections::raw::RawClient;
use crate::collections::{CollectionConfig, LOG_KIND};
pub use crate::groups::clients::{EncodedCommand, RawMachineClient};
use crate::groups::{Consistency, Gateway, GroupCredentials, GroupKey};
use crate::logs::{Log, LogError, OutputConsumerBuilder};
pub use crate::streams::json::EncodedMessage;
use crate::streams::{Consumer, ConsumerFeed};
use crate::{Datum, Error, Network};

/// Connects a client to a group of which only the id is known.
///
/// `timeout` limits this call, and each later command and read. With [`Consistency::Weak`], the
/// client also accepts a member without a leader, and its reads may be stale.
///
/// # Errors
/// Fails if no member is found within the timeout, or if all members refuse the credentials.
pub async fn connect(
    network: &Network,
    name: &str,
    credentials: GroupCredentials,
    consistency: Consistency,
    timeout: Duration,
) -> Result<Gateway, Error> {
    let groups = network.groups();
    crate::groups::clients::connect(groups, name, credentials, consistency, timeout).await
}

/// Returns the kind of the reported group, or `None` if the group is not a collection.
#[must_use]
pub const fn collection_kind(report: &GroupReport) -> Option<CollectionKind> {
    report.collection
}

/// Returns the group key of the collection `name` that is opened with `config`.
#[must_use]
pub fn collection_key(config: &CollectionConfig, kind: CollectionKind, name: &str) -> GroupKey {
    config.key(kind.identifier(), name.into())
}

/// Returns the group key of the log `name` that is opened with `config`.
#[must_use]
pub fn log_key(config: &CollectionConfig, name: &str) -> GroupKey {
    config.key(LOG_KIND, name.into())
}

/// Returns a client of the gateway's group, or `None` if the group is not a log.
#[must_use]
pub fn log<T>(network: &Network, gateway: &Gateway) -> Option<Log<T, Gateway>> {
    Log::of_gateway(network, gateway)
}

/// Returns the MessagePack encoding of the message at `offset`.
///
/// # Errors
/// Fails under the same conditions as [`Log::read`], except that it decodes nothing.
pub async fn read_encoded<T>(log: &Log<T, Gateway>, offset: u64) -> Result<Bytes, LogError> {
    log.read_encoded(offset).await
}

/// Returns a builder for a consumer of the messages or events of the gateway's group.
pub fn outputs<E: Datum>(network: &Network, gateway: &Gateway) -> OutputConsumerBuilder<E> {
    let groups = network.groups().clone();
    let credentials = gateway.credentials().clone();
    let name = groups.table().name_of(credentials.group());
    OutputConsumerBuilder::new(Ok((groups, name, credentials)))
}

/// Like [`outputs`], but each message of a log starts with its key, which [`split_key`] separates.
/// That does not apply with a filter, because the member then removes the keys.
pub fn outputs_with_keys(
    network: &Network,
    gateway: &Gateway,
) -> OutputConsumerBuilder<EncodedMessage> {
    let mut builder = outputs(network, gateway);
    builder.retains_keys = true;
    builder
}

/// Returns the offset at the position of a log's consumer, or `None` before its first subscription.
#[must_use]
pub fn next_offset<E>(consumer: &Consumer<E>) -> Option<u64> {
    let key = ConsumerFeed::position_key(consumer.stream_id());
    Some(consumer.position().get(&key)?.next)
}
