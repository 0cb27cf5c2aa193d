//! The producer and the consumer of a Smalti log.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use smalti::logs::{GroupConsumer, Log, LogError};
use smalti::streams::Start;
use smalti::{Consumer, PeerId};

use super::{Appender, Subscriber, Worker, serve_consumer, serve_producer};
use crate::Result;
use crate::connection::RETRY_DELAY;
use crate::member::{self, NAME};
use crate::protocol::{Commands, Report};
use crate::workload::Reply;

/// The maximum number of messages that a consumer receives per reading of the clock.
const BATCH_LEN: usize = 256;

/// Runs a producer on a member or on a client.
pub(crate) async fn produce<A>(log: Log<Bytes, A>, commands: Commands) -> Result<()>
where
    A: Send + Sync + 'static,
{
    let pending = FuturesUnordered::new();
    serve_producer(LogAppender { log, pending }, commands).await
}

struct LogAppender<A> {
    log: Log<Bytes, A>,
    pending: FuturesUnordered<BoxFuture<'static, Result<Reply>>>,
}

impl<A: Send + Sync + 'static> Appender for LogAppender<A> {
    fn send(&mut self, id: u64, message: Bytes) {
        let log = self.log.clone();
        self.pending.push(Box::pin(async move {
            let is_ok = log.append(message).await.is_ok();
            Result::Ok(Reply { id, is_ok })
        }));
    }

    fn send_once(&mut self, id: u64, message: Bytes) {
        let log = self.log.clone();
        self.pending.push(Box::pin(async move {
            loop {
                match log.append_once(NAME, id, message.clone()).await {
                    Ok(_) => return Result::Ok(Reply { id, is_ok: true }),
                    Err(LogError::Command(_)) => {}
                    Err(error) => return Err(error.into()),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }));
    }

    async fn receive(&mut self) -> Result<Reply> {
        self.pending.next().await.ok_or("no append is pending")?
    }

    fn join(&self, name: &str) -> impl Future<Output = Result<impl Worker + use<A>>> + Send {
        let builder = self.log.consumer_group(name);
        async { Ok(builder.join().await?) }
    }
}

impl Worker for GroupConsumer<Bytes> {
    async fn process(&mut self, limit: usize) -> Result<usize> {
        let deliveries = self.recv_many(limit).await?;
        self.ack_all(&deliveries).await?;
        Ok(deliveries.len())
    }
}

/// Runs a node that consumes the log without joining its group.
pub(crate) async fn consume(bootstrap: String, commands: Commands) -> Result<()> {
    let network = member::diskless(&bootstrap).await?;
    let builder = Log::<Bytes>::builder(&network, NAME).consumer();
    let consumer = builder.start(Start::Oldest).build()?;
    let subscribed = consumer.when().subscribed();
    subscribed.await?;
    let source = consumer
        .producers()
        .pop()
        .ok_or("the consumer has no source")?;
    Report::Ready(source.to_string()).send();
    serve_consumer(LogSubscriber { consumer, source }, commands).await
}

struct LogSubscriber {
    consumer: Consumer<Bytes>,
    source: PeerId,
}

impl Subscriber for LogSubscriber {
    async fn receive(&mut self, batch: &mut Vec<Bytes>) -> Result<()> {
        let Some((message, meta)) = self.consumer.recv_with_meta().await else {
            return Err(format!("the consumer has stopped: {:?}", self.consumer.stopped()).into());
        };
        if meta.producer != self.source {
            self.source = meta.producer;
            Report::Ready(self.source.to_string()).send();
        }
        batch.push(message);
        batch.extend((1..BATCH_LEN).map_while(|_| self.consumer.try_recv().ok()));
        Ok(())
    }
}
