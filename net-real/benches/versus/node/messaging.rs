//! The handler and the caller of a Smalti function, and the producer of a stream.

use smalti::declare::FunctionDef;
use smalti::functions::Caller;
use smalti::{Network, Producer, function};

use super::{Handle, diskless};
use crate::Result;
use crate::protocol::Report;
use crate::values::{Order, SMALL_LEN};
use crate::workload::{PUBLISH_LEN, Request};

function!(Echo = fn(Order) -> Order, "versus.echo");

/// Runs a node that returns each request.
pub(crate) async fn respond() -> Result<()> {
    let network = diskless(None).await?;
    let _handler = Echo::handler(&network).serve(|order, _| std::future::ready(Ok(order)))?;
    Report::Ready(network.local().addr().to_string()).send();
    std::future::pending().await
}

pub(super) struct Sender {
    caller: Caller<Order, Order, <Echo as FunctionDef>::Error>,
    producer: Producer<Order>,
}

impl Sender {
    pub(super) async fn new(network: &Network) -> Result<Self> {
        let caller = Echo::caller(network).build();
        caller.available().await?;
        let producer = network.streams().produce();
        Ok(Self { caller, producer })
    }
}

impl Handle for Sender {
    async fn execute(&self, request: Request) -> Result<()> {
        match request {
            Request::Call(number) => drop(self.caller.call(Order::new(number, SMALL_LEN)).await?),
            Request::Publish(first) => {
                let producer = self.producer.clone();
                for number in first..first + PUBLISH_LEN {
                    producer.send(Order::new(number, SMALL_LEN)).await?;
                }
            }
            _ => return request.unsupported(),
        }
        Ok(())
    }
}
