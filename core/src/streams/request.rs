//! Subscription requests, and the events that a producer's worker receives.

use std::future::poll_fn;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_discovery::Catalog;
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::{Reply, StartAt, Subscribe, SubscriptionRefusal};

use super::reply_writer::ReplyWriter;
use crate::connections::framed::FrameReader;
use crate::connections::{ConnectionGuard, Permit};
use crate::task::Tasks;

/// The time within which a peer must acknowledge a refusal or the end of a stream.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// An event for the worker of a producer.
pub(super) enum Event {
    SubscriptionRequest(Box<SubscriptionRequest>),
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
