//! Decides which drop of a node waits for which shutdowns.
//!
//! A drop that waits also blocks the other futures of its thread. They may read from a second node
//! of the same network, and the shutdown would then wait for them until it discards their messages.
//! Among the nodes of one network on one executor, only the last drop therefore waits, for all.

use std::collections::BTreeMap;
use std::sync::{Mutex, mpsc};

use smalti_base::id::NetworkId;
use smalti_base::sync::IgnorePoison;

/// A channel that disconnects once a shutdown has ended, or once the executor has dropped it.
pub(super) type ShutdownEnd = mpsc::Receiver<()>;

static SIBLINGS: Mutex<BTreeMap<SiblingKey, Siblings>> = Mutex::new(BTreeMap::new());

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SiblingKey {
    executor: String,
    network: NetworkId,
}

/// The nodes of one network on one executor.
#[derive(Default)]
struct Siblings {
    /// The number of nodes that have not been dropped.
    held: usize,
    /// The shutdowns that the drops of the others have started.
    ending: Vec<ShutdownEnd>,
}

/// The registration of a node among its siblings.
pub(super) struct DropWait {
    /// `None` if the backend does not identify its executor.
    key: Option<SiblingKey>,
    own: Mutex<Option<ShutdownEnd>>,
}

impl DropWait {
    pub(super) fn register(executor: Option<String>, network: NetworkId, own: ShutdownEnd) -> Self {
        let key = executor.map(|executor| SiblingKey { executor, network });
        if let Some(key) = key.clone() {
            SIBLINGS.lock().ignore_poison().entry(key).or_default().held += 1;
        }
        let own = Mutex::new(Some(own));
        Self { key, own }
    }

    /// Ends the registration, and returns the shutdowns for which this drop must wait. They include
    /// the node's own only if the drop `starts_shutdown`.
    pub(super) fn release(&mut self, starts_shutdown: bool) -> Vec<ShutdownEnd> {
        let own = self.own.lock().ignore_poison().take();
        let own = own.filter(|_| starts_shutdown);
        let Some(key) = self.key.take() else {
            return Vec::from_iter(own);
        };
        let mut all = SIBLINGS.lock().ignore_poison();
        let Siblings { held, mut ending } = all.remove(&key).expect("the node is registered");
        ending.retain(|it| it.try_recv() == Err(mpsc::TryRecvError::Empty));
        ending.extend(own);
        if held == 1 {
            return ending;
        }
        let held = held - 1;
        all.insert(key, Siblings { held, ending });
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_node_of_a_network_and_an_executor_waits_for_all() {
        let mut running = Vec::new();
        let mut node = |executor: &str, network: &str| {
            let (sender, end) = mpsc::channel();
            running.push(sender);
            DropWait::register(Some(executor.to_owned()), network.into(), end)
        };
        let mut siblings = [(); 3].map(|()| node("first", "shop"));
        assert_eq!(node("second", "shop").release(true).len(), 1);
        assert_eq!(node("first", "bank").release(false).len(), 0);
        assert_eq!(
            siblings.each_mut().map(|it| it.release(true).len()),
            [0, 0, 3]
        );
    }
}
