//! Connects a log to its member.

use std::sync::{Arc, Mutex};

use smalti_base::id::UniqueId;
use smalti_base::sync::IgnorePoison;
use smalti_consensus::entries::Commands;

use super::admin::{ExportedLog, operator_command};
use super::machine::LogShared;
use super::maintenance;
use super::message_types::MessageType;
use super::service::LogService;
use crate::groups::{
    ClientService, ConsumerGroupChange, Feature, FeatureReport, Groups, LocalMember,
    OperationRefused,
};

/// The feature of a log's member.
pub(super) struct LogFeature {
    /// The node, through which the log reads a damaged message from another member.
    groups: Groups,
    shared: Arc<LogShared>,
    /// The service of the latest open, which new clients use too.
    service: Mutex<Option<Arc<LogService>>>,
}

impl LogFeature {
    pub(super) fn new(groups: Groups, shared: Arc<LogShared>) -> Self {
        Self {
            groups,
            shared,
            service: Mutex::default(),
        }
    }

    /// Returns the service for a new handle, or for a host, which has no `message_type`.
    pub(super) fn open(
        &self,
        member: &LocalMember,
        message_type: Option<MessageType>,
    ) -> Arc<LogService> {
        // This precedes the service, so that no message of a client passes unchecked.
        if let Some(message_type) = message_type {
            self.shared.message_types.add(message_type);
        }
        let commands = member.background_commands();
        let service = LogService::new(self.groups.clone(), self.log(member), commands);
        let service = Arc::new(service);
        *self.service.lock().ignore_poison() = Some(service.clone());
        service
    }

    fn log(&self, member: &LocalMember) -> ExportedLog {
        ExportedLog {
            group: member.group,
            shared: self.shared.clone(),
            store: member.events().clone(),
        }
    }

    fn latest_service(&self) -> Option<Arc<LogService>> {
        self.service.lock().ignore_poison().clone()
    }
}

impl Feature for LogFeature {
    fn start(&self, member: &LocalMember) {
        self.shared.group.get_or_init(|| member.group);
        let commands = member.background_commands();
        let maintenance = maintenance::run(self.groups.clone(), self.log(member), commands);
        member.tasks.spawn("maintain a log", maintenance);
    }

    fn service(self: Arc<Self>, _member: &LocalMember) -> Option<Arc<dyn ClientService>> {
        Some(self.latest_service()?)
    }

    fn report(&self) -> FeatureReport {
        let service = self.latest_service();
        service.map_or(FeatureReport::Opaque, |it| {
            FeatureReport::Log(it.log.stats())
        })
    }

    fn operator_command(
        &self,
        name: UniqueId,
        change: ConsumerGroupChange,
    ) -> Result<Commands, OperationRefused> {
        let service = self.latest_service();
        let service = service.ok_or(OperationRefused::UnknownConsumerGroup)?;
        operator_command(&service.log, name, change)
    }
}
