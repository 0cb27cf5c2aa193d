//! Frees large contents on a blocking thread.
//!
//! Views and snapshots share their elements with the live contents. After a large removal, they are
//! the last owners of the removed elements. The group's task drops them, and would send no
//! heartbeats until it had freed each element.

use std::sync::Arc;

use smalti_base::mutant;
use smalti_consensus::application::{ChunkStream, FrozenState};

use crate::runtime::{Spawner, run_blocking};

/// A value that is dropped on a blocking thread.
pub(super) struct DeferredDrop<T: Send + 'static> {
    /// `None` only during the drop.
    value: Option<T>,
    spawner: Arc<dyn Spawner>,
}

impl<T: Send + 'static> DeferredDrop<T> {
    pub(super) fn new(value: T, spawner: &Arc<dyn Spawner>) -> Self {
        Self {
            value: Some(value),
            spawner: spawner.clone(),
        }
    }
}

impl<T: Send + 'static> Drop for DeferredDrop<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        if !mutant!(LargeContentsFreedInline) {
            // The work starts without a poll, and has no result.
            drop(run_blocking(&*self.spawner, "free contents", || {
                drop(value);
            }));
        }
    }
}

impl<T: FrozenState + 'static> FrozenState for DeferredDrop<T> {
    fn chunks(&self, len: usize) -> ChunkStream {
        // A member can abandon the stream, which owns a copy of the contents.
        Box::new(DeferredDrop {
            value: self.value.as_ref().map(|state| state.chunks(len)),
            spawner: self.spawner.clone(),
        })
    }
}

impl<T: Iterator + Send + 'static> Iterator for DeferredDrop<T> {
    type Item = T::Item;

    fn next(&mut self) -> Option<T::Item> {
        self.value.as_mut()?.next()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use bytes::BytesMut;
    use smalti_base::{Mutant, assert_noticed};
    use smalti_collections::{CollectionMachine, MapOperation};
    use smalti_consensus::application::{ApplyContext, OutputsBuilder, ReplicatedState};

    use super::*;
    use crate::collections::kinds::{Batch, Map};
    use crate::collections::replica::{CollectionReplica, ReplicaShared};
    use crate::runtime::{BlockingWork, BoxFuture};

    /// A value that counts its drops on this thread.
    #[derive(Clone, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Counted(u8);

    thread_local! {
        static DROPS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
    }

    impl Drop for Counted {
        fn drop(&mut self) {
            DROPS.set(DROPS.get() + 1);
        }
    }

    type Values = Map<u32, Counted>;

    #[derive(Default)]
    struct QueuedWork(Mutex<Vec<BlockingWork>>);

    impl Spawner for QueuedWork {
        fn spawn(&self, name: &'static str, _: BoxFuture<'static, ()>) {
            panic!("a member spawns no task, but has spawned {name}");
        }

        fn blocking(&self, _: &'static str, work: BlockingWork) {
            self.0.lock().expect("no work has panicked").push(work);
        }
    }

    fn apply_in_job(member: &mut CollectionReplica, batch: &Batch<Values>) {
        let mut command = BytesMut::new();
        batch.operations.command(0, None).encode(&mut command);
        member.prepare_for_job();
        let commands = &mut std::iter::once(&command[..]);
        member.apply(
            ApplyContext::default(),
            commands,
            &mut OutputsBuilder::default(),
        );
        member.publish(None);
    }

    /// Clears a map of `len` values, and drops a snapshot and its stream. Returns the number of
    /// values that this has left to a blocking thread.
    fn deferred_drops(len: u32) -> u32 {
        let queued = Arc::new(QueuedWork::default());
        let shared = ReplicaShared::new(CollectionMachine::new::<Values>(), queued.clone());
        let mut member = CollectionReplica::new("map", Arc::new(shared));
        let run_queued = || {
            let queued = std::mem::take(&mut *queued.0.lock().expect("no work has panicked"));
            queued.into_iter().for_each(|work| work()());
        };
        let mut filling = Batch::<Values>::new();
        filling.extend((0..len).map(|key| (key, Counted(0))));
        apply_in_job(&mut member, &filling);
        run_queued();

        let snapshot = member.freeze();
        let stream = snapshot.chunks(1_000);
        let mut clearing = Batch::<Values>::new();
        clearing.push::<u64>(&MapOperation::Clear);
        apply_in_job(&mut member, &clearing);
        drop((snapshot, stream));
        DROPS.set(0);
        run_queued();
        DROPS.get()
    }

    fn assert_large_contents_are_deferred((): ()) {
        // The history does not retain a write of this size.
        assert_eq!(deferred_drops(20_000), 20_000, "a blocking thread frees");
    }

    #[test]
    fn only_large_contents_are_freed_on_a_blocking_thread() {
        assert_eq!(deferred_drops(100), 0);
        assert_large_contents_are_deferred(());
        assert_noticed(
            &[(
                Mutant::LargeContentsFreedInline,
                assert_large_contents_are_deferred,
                "a blocking thread frees",
            )],
            |mutant| Mutant::enable_on_thread(Some(mutant)),
        );
    }
}
