//! The producer and the worker of a Smalti log.

use smalti::logs::{GroupConsumer, Log, LogError};
use tokio::sync::Mutex;

use super::{Handle, NAME};
use crate::Result;
use crate::connection::RETRY_DELAY;
use crate::values::{Order, SMALL_LEN};
use crate::workload::Request;

/// A log on a member or on a client.
pub(super) struct LogHandle<A> {
    log: Log<Order, A>,
    worker: Mutex<Option<GroupConsumer<Order>>>,
}

impl<A: Send + Sync + 'static> LogHandle<A> {
    pub(super) fn new(log: Log<Order, A>) -> Self {
        let worker = Mutex::new(None);
        Self { log, worker }
    }

    async fn append_once(&self, number: u64) -> Result<()> {
        let order = Order::new(number, SMALL_LEN);
        loop {
            match self.log.append_once(NAME, number, order.clone()).await {
                Ok(_) => return Ok(()),
                Err(LogError::Command(_)) => {}
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn process(&self, mut left: usize) -> Result<()> {
        let mut slot = self.worker.lock().await;
        let worker = match &mut *slot {
            Some(worker) => worker,
            empty => empty.insert(self.log.consumer_group(NAME).join().await?),
        };
        while left > 0 {
            let deliveries = worker.recv_many(left).await?;
            worker.ack_all(&deliveries).await?;
            left -= deliveries.len();
        }
        Ok(())
    }
}

impl<A: Send + Sync + 'static> Handle for LogHandle<A> {
    async fn execute(&self, request: Request) -> Result<()> {
        match request {
            Request::Append { number, len } => {
                self.log.append(Order::new(number, len)).await?;
                Ok(())
            }
            // Boxing these futures avoids enlarging the future of every append.
            Request::AppendOnce(number) => Box::pin(self.append_once(number)).await,
            Request::Process(len) => Box::pin(self.process(len)).await,
            _ => request.unsupported(),
        }
    }
}
