//! Events of streams and groups, each to all who listen.

use tokio::sync::broadcast;

/// Events kept for who does not take them in time.
pub(crate) const BACKLOG: usize = 100;

/// So many events came that the oldest were dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} events were dropped because they were not taken in time")]
pub struct EventsLagged(pub u64);

/// Receives what is told from now on. Handles have a weak sender: when the worker that tells the events drops its own, they
/// end, whoever has a handle still.
pub(crate) fn listen<E: Clone>(sender: &broadcast::WeakSender<E>) -> broadcast::Receiver<E> {
    match sender.upgrade() {
        Some(sender) => sender.subscribe(),
        // Without a sender it ends at once.
        None => broadcast::channel(1).1,
    }
}

/// What happens to a producer, a consumer or a group, in order.
#[derive(Debug)]
pub struct Events<E>(broadcast::Receiver<E>);

impl<E: Clone> Events<E> {
    pub(crate) fn new(sender: &broadcast::WeakSender<E>) -> Self {
        Self(listen(sender))
    }

    /// The next event, or `None` once what it is of has ended on this node. Cancellation safe.
    ///
    /// # Errors
    /// [`EventsLagged`] in the place of events that were dropped, because more than 100 were not taken; the
    /// next call goes on with the oldest kept.
    pub async fn recv(&mut self) -> Result<Option<E>, EventsLagged> {
        match self.0.recv().await {
            Ok(event) => Ok(Some(event)),
            Err(broadcast::error::RecvError::Closed) => Ok(None),
            Err(broadcast::error::RecvError::Lagged(count)) => Err(EventsLagged(count)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;

    use smalti_consensus::Index;
    use smalti_consensus::keys::GroupKey;

    use crate::collections::Map;
    use crate::network::alone::Alone;

    type Condition = Pin<Box<dyn Future<Output = bool>>>;

    #[test]
    fn all_events_and_conditions_end_when_the_node_shuts_down() {
        let runtime = Arc::new(Alone::default());
        let network = runtime.node();
        let (discovery, streams) = (network.discovery(), network.streams());
        let (producer, consumer) = (streams.produce::<u64>(), streams.consume::<u64>());
        let group = network.groups().with_key(GroupKey::from_bytes([1; 32]));
        let group = runtime.run(group.join()).unwrap();
        let map = runtime
            .run(Map::<u64, u64>::builder(&network, "map").online_writer())
            .unwrap();
        let conditions = || -> Vec<(&str, Condition)> {
            vec![
                (
                    "producer, subscribed",
                    Box::pin(producer.when().subscribed()),
                ),
                ("producer, online", Box::pin(producer.when().online())),
                (
                    "consumer, subscribed",
                    Box::pin(consumer.when().subscribed()),
                ),
                ("consumer, online", Box::pin(consumer.when().online())),
                ("group, quorum lost", Box::pin(group.when().quorum_lost())),
                (
                    "group, committed",
                    Box::pin(group.when().committed().reaches(Index(99))),
                ),
                ("map, quorum lost", Box::pin(map.when().quorum_lost())),
                ("map, updated", Box::pin(map.when().updated())),
            ]
        };
        let mut events = (
            discovery.events(),
            producer.events(),
            consumer.events(),
            group.events(),
            map.events(),
        );
        let mut catalog = discovery.catalog_watch();
        let before = conditions();
        runtime.run(network.shutdown());

        runtime.run(async { while events.0.recv().await != Ok(None) {} });
        runtime.run(async { while events.1.recv().await != Ok(None) {} });
        runtime.run(async { while events.2.recv().await != Ok(None) {} });
        runtime.run(async { while events.3.recv().await != Ok(None) {} });
        runtime.run(async { while events.4.recv().await != Ok(None) {} });
        runtime.run(async { while catalog.changed().await.is_ok() {} });
        for (name, mut condition) in before.into_iter().chain(conditions()) {
            let ended = runtime.run_without("", async { while condition.as_mut().await {} });
            assert!(ended.is_some(), "{name}");
        }
        // A receiver that begins to listen now hears that it is over.
        assert_eq!(runtime.run(discovery.events().recv()), Ok(None));
        assert_eq!(runtime.run(producer.events().recv()), Ok(None));
        assert_eq!(runtime.run(consumer.events().recv()), Ok(None));
        assert_eq!(runtime.run(group.events().recv()), Ok(None));
        assert!(runtime.run(group.when().offline()));
    }
}
