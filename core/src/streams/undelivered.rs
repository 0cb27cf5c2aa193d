//! Forwards undelivered messages to the application's sink.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_sink::Sink;
use futures_util::SinkExt;
use smalti_base::time::Duration;
use smalti_messaging::datum::Datum;

use super::fanout::FanoutMachine;
use super::shared::ProducerCore;
use crate::task::warn_limited;

/// The timeout for each message after the producer has closed, and for closing the sink.
const SINK_TIMEOUT: Duration = Duration::from_secs(5);

/// The application's sink for undelivered messages.
pub(super) type UndeliveredSink<D> = Pin<Box<dyn Sink<D, Error = SinkFailed> + Send>>;

/// The error of a sink that has failed or timed out.
#[derive(Debug)]
pub(super) struct SinkFailed;

pub(super) fn sink<D: 'static>(sink: impl Sink<D> + Send + 'static) -> UndeliveredSink<D> {
    Box::pin(sink.sink_map_err(|_| SinkFailed))
}

/// Forwards undelivered messages until the producer has ended or the sink fails.
pub(super) async fn forward<D: Datum>(core: Arc<ProducerCore>, mut sink: UndeliveredSink<D>) {
    while let Some(encoded) = next(&core, &mut sink).await {
        match D::decode(encoded) {
            Ok(message) => {
                if feed(&core, &mut sink, message).await.is_err() {
                    tracing::warn!(
                        stream = %core.stream.label(),
                        "sink for undelivered messages failed; dropping further messages");
                    break;
                }
            }
            Err(error) => warn_limited!(core.tasks,
                stream = %core.stream.label(),
                %error,
                "dropped an undelivered message that cannot be decoded"),
        }
    }
    core.fanout.update(FanoutMachine::disable_undelivered);
    let closed = poll_fn(|cx| sink.as_mut().poll_close(cx));
    // Messages that the sink has not flushed before the timeout are lost. The result is ignored,
    // and any earlier failure of the sink has already been logged.
    let _ = core
        .tasks
        .timeout(SINK_TIMEOUT, "close the undelivered sink", closed)
        .await;
}

/// Waits for the next message, and flushes the sink while there is none.
async fn next<D>(core: &ProducerCore, sink: &mut UndeliveredSink<D>) -> Option<Bytes> {
    poll_fn(|cx| {
        let next = core.fanout.update(|it| it.poll_undelivered(cx.waker()));
        if next.is_pending() {
            // Ignore a failed flush, because the sink reports the failure again when the next
            // message is sent.
            let _: Poll<Result<(), SinkFailed>> = sink.as_mut().poll_flush(cx);
        }
        next
    })
    .await
}

/// Sends a message to the sink. After the producer has closed, the wait is bounded by a timeout.
async fn feed<D>(
    core: &ProducerCore,
    sink: &mut UndeliveredSink<D>,
    message: D,
) -> Result<(), SinkFailed> {
    crate::select! {
        ready = poll_fn(|cx| sink.as_mut().poll_ready(cx)) => ready,
        () = core.retire.cancelled() => {
            let ready = poll_fn(|cx| sink.as_mut().poll_ready(cx));
            let ready = core.tasks.timeout(SINK_TIMEOUT, "undelivered message", ready).await;
            ready.unwrap_or(Err(SinkFailed))
        },
    }?;
    sink.as_mut().start_send(message)
}
