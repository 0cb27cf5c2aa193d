//! Connects a collection to its member.

use std::any::Any;
use std::sync::{Arc, Mutex, Weak};

use smalti_base::id::{StoreId, UniqueId};
use smalti_base::sync::IgnorePoison;
use smalti_collections::CollectionMachine;
use smalti_collections::remote::ElementTypes;

use super::collection_kind::CollectionKind;
use super::lease_expiry;
use super::replica::ReplicaShared;
use super::service::CollectionService;
use crate::groups::{ClientService, Feature, FeatureReport, LocalMember};

/// The feature of a collection's member.
pub(crate) struct CollectionFeature {
    pub(super) id: StoreId,
    pub(super) signature: UniqueId,
    pub(super) types: Arc<ElementTypes>,
    pub(super) new_machine: fn() -> CollectionMachine,
    pub(super) shared: Arc<ReplicaShared>,
    /// The task that the handles of a set of leases share. Its type belongs to a higher layer.
    pub(super) lease_task: Mutex<Option<Weak<dyn Any + Send + Sync>>>,
}

impl CollectionFeature {
    pub(super) fn new_service(&self, member: &LocalMember) -> Arc<dyn ClientService> {
        let storage = member.storage.clone();
        Arc::new(CollectionService::new(
            self.types.clone(),
            storage,
            &self.shared,
        ))
    }

    /// Returns the task of a set of leases, and calls `start` if no handle has one.
    pub(crate) fn lease_task<T: Send + Sync + 'static>(
        &self,
        start: impl FnOnce() -> Arc<T>,
    ) -> Arc<T> {
        let mut task = self.lease_task.lock().ignore_poison();
        let running = task.as_ref().and_then(|it| it.upgrade()?.downcast().ok());
        running.unwrap_or_else(|| {
            let started = start();
            *task = Some(Arc::<T>::downgrade(&started));
            started
        })
    }

    /// Removes the task of a set of leases, so that the next handle starts another one.
    pub(crate) fn take_lease_task<T: Send + Sync + 'static>(&self) -> Option<Arc<T>> {
        let task = self.lease_task.lock().ignore_poison().take();
        task?.upgrade()?.downcast().ok()
    }
}

impl Feature for CollectionFeature {
    fn start(&self, member: &LocalMember) {
        if CollectionKind::of(self.signature) == Some(CollectionKind::Leases) {
            let commands = member.background_commands();
            let expiry = lease_expiry::run(commands, self.id, self.shared.clone());
            member.tasks.spawn("expire leases", expiry);
        }
    }

    fn service(self: Arc<Self>, member: &LocalMember) -> Option<Arc<dyn ClientService>> {
        Some(self.new_service(member))
    }

    fn deleted(&self) {
        self.shared.snapshot.set_deleted(&(self.new_machine)());
    }

    fn report(&self) -> FeatureReport {
        FeatureReport::Collection(self.signature)
    }
}
