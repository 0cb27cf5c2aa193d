//! The interface through which a collection, a log or a state machine extends a member.

use std::any::Any;
use std::sync::Arc;

use smalti_base::id::UniqueId;
use smalti_collections::log::LogStats;
use smalti_consensus::entries::Commands;

use super::local::LocalMember;
use super::service::ClientService;
use crate::groups::admin::operation::{ConsumerGroupChange, OperationRefused};
use crate::groups::status::generation_changes::GenerationChanges;

/// The part of a member that depends on the contents of its group. Each member has one, which the
/// join that starts the member provides.
pub(crate) trait Feature: Any + Send + Sync {
    /// Starts the background task. Called once, after the worker has been spawned.
    fn start(&self, _member: &LocalMember) {}

    /// Returns the service for a new client, or `None` if the member cannot be a gateway.
    fn service(self: Arc<Self>, member: &LocalMember) -> Option<Arc<dyn ClientService>>;

    /// Clears the local contents after a deletion, before the status reports it.
    fn deleted(&self) {}

    /// Describes the contents for metrics and operators.
    fn report(&self) -> FeatureReport {
        FeatureReport::Opaque
    }

    /// Converts an operator's change to the consumer group `name` into a command.
    fn operator_command(
        &self,
        _name: UniqueId,
        _change: ConsumerGroupChange,
    ) -> Result<Commands, OperationRefused> {
        Err(OperationRefused::UnknownConsumerGroup)
    }
}

/// The contents of a group, as metrics and operators see them.
#[derive(Clone, Default)]
pub(crate) enum FeatureReport {
    /// An application's state machine, or contents that this node has not opened.
    #[default]
    Opaque,
    /// A collection whose state machine has this signature.
    Collection(UniqueId),
    Log(LogStats),
}

impl FeatureReport {
    pub(crate) fn into_log(self) -> Option<LogStats> {
        match self {
            Self::Log(stats) => Some(stats),
            _ => None,
        }
    }
}

/// The feature of a member without contents. A passive member has never loaded them, and a failed
/// one retains only its last report.
#[derive(Default)]
pub(in crate::groups) struct InactiveFeature(pub(in crate::groups) FeatureReport);

impl Feature for InactiveFeature {
    fn service(self: Arc<Self>, _member: &LocalMember) -> Option<Arc<dyn ClientService>> {
        None
    }

    fn report(&self) -> FeatureReport {
        self.0.clone()
    }

    fn operator_command(
        &self,
        name: UniqueId,
        _change: ConsumerGroupChange,
    ) -> Result<Commands, OperationRefused> {
        let known = self.report().into_log().into_iter();
        let mut known = known.flat_map(|stats| stats.consumer_groups);
        Err(if known.any(|(other, _)| UniqueId::from(&*other) == name) {
            OperationRefused::NotAMember
        } else {
            OperationRefused::UnknownConsumerGroup
        })
    }
}

/// The application's data in a member. It can be large and can refer to the node, so the node
/// releases it when the member ends, even if the [`LocalMember`] stays listed.
#[derive(Clone)]
pub(in crate::groups) struct MemberData {
    pub(in crate::groups) feature: Arc<dyn Feature>,
    pub(in crate::groups) generation_changes: Arc<GenerationChanges>,
}

impl MemberData {
    pub(in crate::groups) fn new(feature: Arc<dyn Feature>) -> Self {
        Self {
            feature,
            generation_changes: Arc::default(),
        }
    }
}
