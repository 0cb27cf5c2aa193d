//! Subscription requests, and the events that a producer's worker receives.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::{CloseCode, decode};
use smalti_discovery::Catalog;
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::{Beginning, Reply, SchemaCheck, Subscribe, SubscriptionRefusal};
use tokio_util::sync::CancellationToken;

use super::answer::Answer;
use super::roster::Key;
use crate::connections::framed::FrameReader;
use crate::connections::{Lease, Permit};
use crate::task::Tasks;

/// The time within which a consumer of another type must report whether it can decode the messages.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which a peer must acknowledge a refusal or the end of a stream.
pub(super) const FAREWELL_TIMEOUT: Duration = Duration::from_secs(5);

/// An event for the worker of a producer.
pub(super) enum Event {
    /// A subscription request, with the consumer's compatibility result if its type differs.
    Request(Box<Request>, Option<Box<SchemaCheck>>),
    /// A consumer with an incompatible type has left.
    Gone(Key),
    Ended(SubscriptionId),
    Leave(SubscriptionId),
    Catalog(Catalog),
    /// The results of validating the consumers' tickets have changed.
    Decided,
    QueueFull,
    Retire,
}

/// A subscription request that has not been accepted or refused yet.
pub(super) struct Request {
    pub(super) peer: PeerId,
    pub(super) subscribe: Subscribe,
    /// The position at which the subscription starts.
    pub(super) beginning: Beginning,
    pub(super) lease: Arc<Lease>,
    pub(super) answer: Answer,
    /// The stream half that the consumer finishes when it leaves.
    pub(super) frames: FrameReader,
    /// Charges the request to the budget of its peer until it is answered.
    pub(super) permit: Option<Permit>,
}

impl Request {
    /// Sends the schema to a consumer of another type, and returns its compatibility result.
    /// Returns `None` if the consumer does not send a valid result in time.
    pub(super) async fn describe(&mut self, schema: Bytes, tasks: &Tasks) -> Option<SchemaCheck> {
        let judged = async {
            self.answer.reply(&Reply::Described(schema)).await.ok()?;
            let verdict = self.frames.next().await.ok()??;
            decode(&verdict).ok()
        };
        let judged = tasks.timeout(VERDICT_TIMEOUT, "schema compatibility result", judged);
        let judged = judged.await.flatten();
        if judged.is_none() {
            self.answer.send.reset(CloseCode::TIMED_OUT);
        }
        judged
    }

    /// Holds the stream of an incompatible consumer open until the consumer or the producer ends.
    pub(super) async fn keep(mut self, retire: CancellationToken) {
        drop(self.permit.take());
        crate::select! {
            () = retire.cancelled() => self.answer.send.reset(CloseCode::STREAM_ENDED),
            _ = self.frames.next() => self.answer.send.reset(CloseCode::STREAM_SCHEMA_DIFFERS),
        }
    }

    /// Sends `refusal` and finishes the stream.
    pub(super) async fn refuse(mut self, refusal: SubscriptionRefusal, tasks: &Tasks) {
        let told = async {
            self.answer.reply(&Reply::Refused(refusal)).await?;
            self.answer.send.finish();
            poll_fn(|cx| self.answer.send.poll_stopped(cx)).await
        };
        // If the refusal is lost, the consumer times out.
        let _ = tasks.timeout(FAREWELL_TIMEOUT, "refusal", told).await;
        drop((self.permit, self.lease));
    }
}
