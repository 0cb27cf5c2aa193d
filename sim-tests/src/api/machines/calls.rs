//! The handles of the counter, its queries and its reports.

use std::rc::Rc;
use std::time::Duration;

use smalti::admin::StateMachineReport;
use smalti::groups::{GroupAdmin, GroupBuilder, GroupClient, Queried, QueryError};
use smalti::{Consistency, Error, Group, GroupKey};
use smalti_core::internal::InternalSettings;
use smalti_sim::sleep;
use tokio::sync::OnceCell;
use tokio::task::spawn_local;

use super::counter::{CounterState, NewCommand, OldCommand, OrderCounter, VersionedCommand};
use super::orders::OrderKind;
use super::steps::json_order_of;
use crate::api::actions::{Argument, MachineCall};
use crate::api::handles::NAME;
use crate::api::process::AppProcess;
use crate::api::world::NodeSettings;

pub(super) type CounterClient = GroupClient<OrderCounter<NewCommand>>;

pub(super) enum TypedCounter {
    Old(Group<OrderCounter<OldCommand>>),
    New(Group<OrderCounter<NewCommand>>),
    Client(CounterClient),
}

/// Evaluates `$call` with `$counter` bound to the member or the client of a process.
macro_rules! with_counter {
    ($process:expr, |$counter:ident| $call:expr) => {
        match $process.counter().await {
            TypedCounter::Old($counter) => $call,
            TypedCounter::New($counter) => $call,
            TypedCounter::Client($counter) => $call,
        }
    };
}
pub(super) use with_counter;

#[derive(Default)]
pub(in crate::api) struct MachineHandles {
    counter: OnceCell<TypedCounter>,
    /// The client, which a member opens too if a step requires one.
    client: OnceCell<CounterClient>,
}

impl AppProcess {
    /// Opens the counter. A member then relays its events whenever it leads.
    pub(in crate::api) fn start_counter(self: &Rc<Self>) {
        let setup = &self.run.setup;
        if !setup.is_diskless_client(self.node) {
            let records = &mut self.journal().machines;
            let is_new = setup.nodes[self.node] != NodeSettings::OldVersion
                || records.upgraded.contains(&self.node);
            records.versions.insert(self.node, is_new.into());
        }
        let process = self.clone();
        spawn_local(async move {
            match process.counter().await {
                TypedCounter::Old(group) => process.run_outbox(group).await,
                TypedCounter::New(group) => process.run_outbox(group).await,
                TypedCounter::Client(_) => {}
            }
        });
    }

    pub(super) fn counter_builder<C: VersionedCommand>(&self) -> GroupBuilder<OrderCounter<C>> {
        let settings = self.run.setup.nodes[self.node];
        let mut config = settings.consensus_config();
        if settings == NodeSettings::FrequentSnapshots {
            // A member that has missed a few entries then installs a snapshot, and copies events.
            config = config.with_log_window(2);
        }
        let builder = self.network.groups().with_key(GroupKey::named(NAME));
        let builder = builder.with_state_machine(OrderCounter::default());
        builder.serve_queries().with_consensus_config(config)
    }

    async fn join_counter<C: VersionedCommand>(&self) -> Result<Group<OrderCounter<C>>, Error> {
        let builder = self.counter_builder();
        let group = builder.join().await?;
        group.when().online().await?;
        Ok(group)
    }

    pub(super) async fn counter(&self) -> &TypedCounter {
        let open = async || -> Result<TypedCounter, Error> {
            let version = self.journal().machines.versions.get(&self.node).copied();
            Ok(match version {
                Some(0) => TypedCounter::Old(self.join_counter().await?),
                Some(_) => TypedCounter::New(self.join_counter().await?),
                None => TypedCounter::Client(self.counter_client().await.clone()),
            })
        };
        let counter = &self.machines.counter;
        counter.get_or_init(|| self.open_until_done(open)).await
    }

    pub(super) async fn counter_client(&self) -> &CounterClient {
        let open = async || {
            let builder = self.counter_builder::<NewCommand>();
            builder.client().await
        };
        let client = &self.machines.client;
        client.get_or_init(|| self.open_until_done(open)).await
    }

    /// Returns the member of this process, or `None` on a client.
    pub(super) async fn counter_member(&self) -> Option<&GroupAdmin> {
        match self.counter().await {
            TypedCounter::Old(group) => Some(&**group),
            TypedCounter::New(group) => Some(&**group),
            TypedCounter::Client(_) => None,
        }
    }

    pub(in crate::api) async fn call_machine(&self, call: MachineCall, argument: Argument) {
        match call {
            MachineCall::AddOrder => self.add_order(OrderKind::Plain).await,
            MachineCall::AddBonus => self.add_order(OrderKind::Bonus).await,
            MachineCall::ExecuteJson => self.add_json_order(json_order_of(argument)).await,
            MachineCall::ReadCounter => drop(self.read_counter().await),
            MachineCall::WaitFor => self.wait_for_changes(argument).await,
            MachineCall::WaitInCrowd => self.query_among_waits().await,
            MachineCall::LeadBriefly => self.lead_briefly().await,
            MachineCall::PassLeadership => {
                if let Some(member) = self.counter_member().await {
                    // The worlds of collections check the result.
                    drop(member.transfer_leadership(None).await);
                }
            }
            MachineCall::Upgrade => drop(self.journal().machines.upgraded.insert(self.node)),
            MachineCall::InspectMachine => {
                let target = usize::from(argument.0) % self.run.setup.nodes.len();
                self.inspect_machine(target).await;
            }
            MachineCall::TakeBackup => drop(self.take_backup(argument).await),
            MachineCall::RestoreBackup => drop(self.restore_backup(argument).await),
            MachineCall::ReadEvents => drop(self.read_events(argument).await),
        }
    }

    pub(super) async fn read_counter(&self) -> Option<CounterState> {
        with_counter!(self, |counter| {
            self.check_query(counter.query((), Consistency::Strong))
                .await
        })
    }

    /// Awaits a strong query, and checks its result and its duration.
    pub(super) async fn check_query(
        &self,
        query: impl Future<Output = Result<Queried<CounterState>, QueryError>>,
    ) -> Option<CounterState> {
        let floor = self.journal().machines.changes();
        let from = self.journal().stamp();
        let state = self.checked(query).await?.result;
        self.observe("a query", &state, floor);
        self.check_delay("a query", from);
        Some(state)
    }

    /// Compares the report of the node `target` with its version and with the state.
    pub(super) async fn inspect_machine(&self, target: usize) -> Option<()> {
        let from = self.journal().stamp();
        let before = self.read_counter().await?;
        sleep(self.propagation()).await;
        let report = match self.machine_report(target).await {
            Ok(report) => report,
            Err(error) => {
                self.fail_unless_disturbed(from, format_args!("an inspection fails: {error}"));
                return None;
            }
        };
        let state = self.read_counter().await?;
        let version = self.journal().machines.versions.get(&target).copied();
        let matches_state = |report: &StateMachineReport| {
            report.highest_required_version == state.highest_required_version
                && report.timers == state.shop.timers
                && report.events == (state.first_event(0).unwrap_or(state.end())..state.end())
        };
        let is_right = report.as_ref().map(|it| it.version) == version
            && (state != before || report.as_ref().is_none_or(matches_state));
        if !is_right {
            self.fail_unless_disturbed(
                from,
                format_args!(
                    "a report does not match its host: n{target} has version {version:?} and \
                     {state:?}, but reports {report:?}"
                ),
            );
        }
        Some(())
    }

    /// Returns the report of the node `target`. This node's own report comes from its metrics.
    async fn machine_report(&self, target: usize) -> Result<Option<StateMachineReport>, Error> {
        if target == self.node {
            let groups = self.network.metrics().read().groups;
            return Ok(groups.into_iter().find_map(|it| it.state_machine));
        }
        let peer = self.journal().peer_of(target);
        let groups = self.network.admin().inspect(peer).await?.groups;
        Ok(groups.into_iter().find_map(|it| it.state_machine))
    }

    /// Returns the time in which all healthy members apply a committed command.
    pub(super) fn propagation(&self) -> Duration {
        self.journal().propagation()
    }
}
