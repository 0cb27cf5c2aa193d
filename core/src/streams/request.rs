//! Subscription requests, and the events that a producer's worker receives.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::{CloseCode, decode};
use smalti_discovery::Catalog;
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::{Reply, SchemaCheck, StartAt, Subscribe, SubscriptionRefusal};
use tokio_util::sync::CancellationToken;

use super::reply_writer::ReplyWriter;
use super::subscription_table::SubscriptionKey;
use crate::connections::framed::FrameReader;
use crate::connections::{ConnectionGuard, Permit};
use crate::task::Tasks;

/// The time within which a consumer of another type must report whether it can decode the messages.
const SCHEMA_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which a peer must acknowledge a refusal or the end of a stream.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// An event for the worker of a producer.
pub(super) enum Event {
    /// A subscription request, with the consumer's compatibility result if its type differs.
    SubscriptionRequest(Box<SubscriptionRequest>, Option<Box<SchemaCheck>>),
    /// A consumer with an incompatible type has left.
    IncompatibleLeft(SubscriptionKey),
    Ended(SubscriptionId),
    Leave(SubscriptionId),
    Catalog(Catalog),
    /// The results of validating the consumers' tickets have changed.
    TicketsChanged,
    QueueFull,
    Retire,
}

/// A subscription request that has not been accepted or refused yet.
pub(super) struct SubscriptionRequest {
    pub(super) peer: PeerId,
    pub(super) subscribe: Subscribe,
    /// The position at which the subscription starts.
    pub(super) start_at: StartAt,
    pub(super) guard: Arc<ConnectionGuard>,
    pub(super) reply_writer: ReplyWriter,
    /// The stream half that the consumer finishes when it leaves.
    pub(super) frames: FrameReader,
    /// Charges the request to the budget of its peer until it is answered.
    pub(super) permit: Option<Permit>,
}

impl SubscriptionRequest {
    /// Sends the schema to a consumer of another type, and returns its compatibility result.
    /// Returns `None` if the consumer does not send a valid result in time.
    pub(super) async fn describe(&mut self, schema: Bytes, tasks: &Tasks) -> Option<SchemaCheck> {
        let schema_check = async {
            self.reply_writer
                .reply(&Reply::Described(schema))
                .await
                .ok()?;
            let frame = self.frames.next().await.ok()??;
            decode(&frame).ok()
        };
        let schema_check = tasks.timeout(
            SCHEMA_CHECK_TIMEOUT,
            "schema compatibility result",
            schema_check,
        );
        let schema_check = schema_check.await.flatten();
        if schema_check.is_none() {
            self.reply_writer.send.reset(CloseCode::TIMED_OUT);
        }
        schema_check
    }

    /// Holds the stream of an incompatible consumer open until the consumer or the producer ends.
    pub(super) async fn hold_open(mut self, retire: CancellationToken) {
        drop(self.permit.take());
        crate::select! {
            () = retire.cancelled() => self.reply_writer.send.reset(CloseCode::STREAM_ENDED),
            _ = self.frames.next() => self.reply_writer.send.reset(CloseCode::STREAM_SCHEMA_DIFFERS),
        }
    }

    /// Sends `refusal` and finishes the stream.
    pub(super) async fn refuse(mut self, refusal: SubscriptionRefusal, tasks: &Tasks) {
        let refusing = async {
            self.reply_writer.reply(&Reply::Refused(refusal)).await?;
            self.reply_writer.send.finish();
            poll_fn(|cx| self.reply_writer.send.poll_stopped(cx)).await
        };
        // If the refusal is lost, the consumer times out.
        let _ = tasks.timeout(CLOSE_TIMEOUT, "refusal", refusing).await;
        drop((self.permit, self.guard));
    }
}
