//! The actions that a step can perform, and the meaning of its argument.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti::PeerId;
use smalti::admin::Operation;

use super::map::transactions::TransactionBody;
use super::{functions, logs, machines, streams};

/// The number of different arguments. It is a multiple of the length of each list of choices.
pub(super) const ARGUMENTS: u8 = 120;

/// Defines an enum with the coverage point of each variant.
macro_rules! actions {
    ($(#[$doc:meta])* $name:ident { $($variant:ident,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub(super) enum $name {
            $($variant,)*
        }

        impl $name {
            pub(super) const ALL: &[Self] = &[$(Self::$variant),*];

            const fn coverage_point(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!("step: ", stringify!($variant)),)*
                }
            }
        }
    };
}

actions! {
    /// An action of the environment, which the script performs.
    NodeAction { Pause, Shutdown, Crash, Partition, Freeze, Repair, RollBack, }
}

actions! {
    /// A call that opens or ends a handle or a member.
    GroupCall {
        Writer, TwoWriters, OnlineWriter, Reader, Client, JoinOnly, OtherSettings, WrongKeyType,
        WrongValueType, Host, DropHandle, DropAll, Leave, LeaveAll, Delete, Recreate, Transfer,
        Inspect, OpenUnrelated, Forget, Command,
    }
}

actions! {
    /// A call on a map.
    MapCall {
        Insert, InsertLarge, Remove, CompareExchange, Update, Commit, Extend, RemoveMany, Expire,
        Read, Query, LocalRead, Watch, Select, Transact, TransactRange,
    }
}

actions! {
    /// A call on a set of leases or on a lease.
    LeaseCall { Acquire, AcquireBriefly, TryAcquire, Release, DropLease, SetValue, Revoke, }
}

actions! {
    /// A call that only the guest makes. The guest also makes all other calls.
    GuestCall { Operate, BackUp, OpenMany, ReceiveCredentials, }
}

actions! {
    /// A call on the producer or on a consumer of a stream.
    StreamCall {
        Produce, Send, TrySend, SendMany, Pace, Burst, Flood, Close, DropProducer, Consume, Filter,
        Replay, Tap, ReadSlowly, View, Stall, DropConsumer, ReadSteadily, SendBulk,
    }
}

actions! {
    /// A call that serves or calls a function.
    FunctionCall {
        Serve, ServeOneSlot, ServeSlotPerNode, ServeToCompletion, DropHandler, Call, CallMany,
        CallIdempotent, CallRemote, CallRouted, CallFailing, CallHastily, CallLong, CallLarge,
        CallLater, Download, Stream, StreamSlowly, StreamSteadily, DropCallers, Probe,
    }
}

actions! {
    /// A call on a log or on its consumer group.
    LogCall {
        AppendJobs, AppendKeyed, AppendPoison, AppendInvalid, Work, FailJobs, DropJobs, StallJobs,
        ExitAtJob, StopWorkers, MoveGroup, RejectPending, Requeue, AppendSteadily, LimitRetention,
        Consume, TimeBacklog, TimeHotKey, TimeOutage, TimePoison, TimeRecovery,
    }
}

actions! {
    /// A call on an application's state machine.
    MachineCall {
        AddOrder, AddBonus, ExecuteJson, ReadCounter, WaitFor, WaitInCrowd, LeadBriefly,
        PassLeadership, Upgrade, InspectMachine, TakeBackup, RestoreBackup, ReadEvents,
    }
}

impl NodeAction {
    /// Returns the actions of the worlds that record no writers, which a rollback requires.
    pub(super) fn without_rollback() -> impl Iterator<Item = StepAction> {
        let actions = Self::ALL.iter().filter(|it| **it != Self::RollBack);
        actions.copied().map(StepAction::Node)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum StepAction {
    Node(NodeAction),
    Group(GroupCall),
    Map(MapCall),
    Lease(LeaseCall),
    Guest(GuestCall),
    Stream(StreamCall),
    Function(FunctionCall),
    Log(LogCall),
    Machine(MachineCall),
}

/// The commands with which a node calls `Admin::operate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AdminCommand {
    Delete,
    Recover,
    Create,
    TransferLeadership,
    Remove,
    Forget,
}

impl AdminCommand {
    /// Returns the operation, which concerns the `other` voter if it requires one.
    pub(super) const fn operation(self, other: PeerId) -> Operation {
        match self {
            Self::Delete => Operation::Delete,
            Self::Recover => Operation::Recover,
            Self::Create => Operation::Create,
            Self::TransferLeadership => Operation::TransferLeadership,
            Self::Remove => Operation::Remove(other),
            Self::Forget => Operation::Forget,
        }
    }
}

/// The argument of a step. An action interprets it with one or two of these methods.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Argument(pub(super) u8);

impl Argument {
    /// Makes a fault last 10 s.
    pub(super) const LONG_FAULT: Self = Self(62);
    /// Makes a fault last until the next repair.
    pub(super) const UNTIL_REPAIR: Self = Self(4);
    /// Makes the guest send `Forget` to node 0.
    pub(super) const FORGET_AT_MEMBER: Self = Self(17);

    pub(super) fn choose<T: Copy, const N: usize>(self, choices: [T; N]) -> T {
        choices[usize::from(self.0) % N]
    }

    /// Selects one of three variants of a call.
    pub(super) const fn variant(self) -> u8 {
        self.0 % 3
    }

    pub(super) const fn key(self) -> u8 {
        self.0 % 2
    }

    /// Selects a handle of the process, counted from the newest one and modulo their number.
    pub(super) fn handle(self) -> usize {
        [0, 0, 0, 1, 2][usize::from(self.0) / 24 % 5]
    }

    /// Selects a pause near one of the product's timeouts, where defects have short windows.
    pub(super) fn pause(self) -> Duration {
        let timeout = self.choose([1_000, 1_000, 2_000, 2_000, 2_000, 5_000, 10_000, 12_000]);
        Duration::from_millis(timeout + u64::from(self.0 / 8) * 20 - 140)
    }

    /// Selects the duration of a fault, or `None` if it lasts until the next repair.
    pub(super) fn outage(self) -> Option<Duration> {
        let brief = Duration::from_millis(20 + 2 * u64::from(self.0));
        let pause = self.pause();
        self.choose([Some(brief), Some(brief), Some(pause), Some(pause), None])
    }

    /// Returns whether a filtered consumer selects the topic that no message has.
    pub(super) const fn is_idle_topic(self) -> bool {
        self.variant() == 2
    }

    pub(super) fn repetitions(self) -> usize {
        self.choose([1, 1, 2, 3, 9, 10])
    }

    /// Selects the limit of a range, independently of the [`key`](Self::key).
    pub(super) fn row_limit(self) -> usize {
        Self(self.0 / 2).choose([1, 2, 5, usize::MAX])
    }

    pub(super) fn admin_command(self) -> AdminCommand {
        use AdminCommand::{Create, Delete, Forget, Recover, Remove, TransferLeadership};
        self.choose([Delete, Recover, Create, TransferLeadership, Remove, Forget])
    }

    /// Selects whether a process drops its pending calls and its leases together with its handles.
    pub(super) const fn drops_futures(self) -> bool {
        self.key() == 1
    }

    /// Selects whether the guest sends an admin command to its own node or to node 0.
    pub(super) const fn targets_own_node(self) -> bool {
        self.0 / 6 % 3 < 2
    }
}

impl StepAction {
    pub(super) const fn coverage_point(self) -> &'static str {
        match self {
            Self::Node(action) => action.coverage_point(),
            Self::Group(call) => call.coverage_point(),
            Self::Map(call) => call.coverage_point(),
            Self::Lease(call) => call.coverage_point(),
            Self::Guest(call) => call.coverage_point(),
            Self::Stream(call) => call.coverage_point(),
            Self::Function(call) => call.coverage_point(),
            Self::Log(call) => call.coverage_point(),
            Self::Machine(call) => call.coverage_point(),
        }
    }

    /// Returns whether the action adds nothing to the journal's list of calls.
    pub(super) const fn is_local(self) -> bool {
        matches!(
            self,
            Self::Group(GroupCall::DropHandle | GroupCall::DropAll)
                | Self::Map(MapCall::LocalRead)
                | Self::Lease(LeaseCall::DropLease)
                | Self::Guest(GuestCall::ReceiveCredentials)
                | Self::Stream(_)
                | Self::Function(_)
                | Self::Log(_)
                | Self::Machine(_)
        )
    }

    /// Returns the action as the API calls that it makes.
    pub(super) fn describe(self, argument: u8) -> String {
        let argument = Argument(argument);
        let handle = format!("handles[{}]", argument.handle());
        match self {
            Self::Node(action) => describe_node_action(action, argument),
            Self::Group(call) => describe_group_call(call, argument, &handle),
            Self::Map(call) => format!("{handle}.{}", describe_map_call(call, argument)),
            Self::Lease(call) => describe_lease_call(call, argument, &handle),
            Self::Guest(call) => describe_guest_call(call, argument),
            Self::Stream(call) => streams::steps::describe(call, argument),
            Self::Function(call) => functions::steps::describe(call, argument),
            Self::Log(call) => logs::steps::describe(call, argument),
            Self::Machine(call) => machines::steps::describe(call, argument),
        }
    }
}

fn describe_node_action(action: NodeAction, argument: Argument) -> String {
    let outage = match argument.outage() {
        Some(duration) => format!("for {duration:?}"),
        None => "until the next repair".to_owned(),
    };
    match action {
        NodeAction::Pause => format!("wait for {:?}", argument.pause()),
        NodeAction::Shutdown => format!("network.shutdown(), and stay down {outage}"),
        NodeAction::Crash => format!("crash, and stay down {outage}"),
        NodeAction::Partition => format!("be partitioned {outage}"),
        NodeAction::Freeze => format!("freeze {outage}"),
        NodeAction::Repair => "repair all faults, and wait for the failover".to_owned(),
        NodeAction::RollBack => "copy the disk, write, and restart from the copy".to_owned(),
    }
}

fn describe_group_call(call: GroupCall, argument: Argument, handle: &str) -> String {
    match call {
        GroupCall::Writer => "builder.writer()".to_owned(),
        GroupCall::TwoWriters => "try_join(builder.writer(), builder.writer())".to_owned(),
        GroupCall::OnlineWriter => "builder.online_writer()".to_owned(),
        GroupCall::Reader if argument.variant() == 0 => "builder.online_reader()".to_owned(),
        GroupCall::Reader => "builder.reader()".to_owned(),
        GroupCall::Client => "builder.client()".to_owned(),
        GroupCall::JoinOnly => "builder.with_config(join_only()).writer()".to_owned(),
        GroupCall::OtherSettings => "builder.with_config(with_max_voters(3)).writer()".to_owned(),
        GroupCall::WrongKeyType => "drop(Map::<String, _>::builder().online_writer())".to_owned(),
        GroupCall::WrongValueType => "drop(Map::<_, bool>::builder().online_writer())".to_owned(),
        GroupCall::Host => "network.host(prefix)".to_owned(),
        GroupCall::DropHandle => format!("drop({handle})"),
        GroupCall::DropAll if argument.drops_futures() => {
            "drop((futures, leases, handles))".to_owned()
        }
        GroupCall::DropAll => "drop(handles)".to_owned(),
        GroupCall::Leave => format!("{handle}.leave()"),
        GroupCall::LeaveAll => "groups.leave(group) for each of groups.joined()".to_owned(),
        GroupCall::Delete => format!("{handle}.delete()"),
        GroupCall::Recreate => {
            format!(
                "delete() and builder.online_writer(), {} times",
                argument.repetitions()
            )
        }
        GroupCall::Transfer => format!("{handle}.transfer_leadership(None)"),
        GroupCall::Inspect => "network.list_groups(), admin.inspect(n0)".to_owned(),
        GroupCall::Forget => "groups.forget(group)".to_owned(),
        GroupCall::Command => format!(
            "admin.operate(next_node, Operation::{:?})",
            argument.admin_command()
        ),
        GroupCall::OpenUnrelated => "drop(Map::builder(\"unrelated\").writer())".to_owned(),
    }
}

fn describe_map_call(call: MapCall, argument: Argument) -> String {
    let key = argument.key();
    let variant = usize::from(argument.variant());
    match call {
        MapCall::Insert => format!("insert({key}, value)"),
        MapCall::InsertLarge => {
            format!("insert(key, large_value), {} times", argument.repetitions())
        }
        MapCall::Remove => format!("remove({key})"),
        MapCall::CompareExchange => format!("compare_exchange({key}, last_seen, Some(value))"),
        MapCall::Update => format!("update({key}, |_| Some(value))"),
        MapCall::Commit => "commit(insert both keys of the pair)".to_owned(),
        MapCall::Extend => "extend(both keys of the pair)".to_owned(),
        MapCall::RemoveMany => {
            ["remove_many(pair)", "remove_range(large)", "clear()"][variant].into()
        }
        MapCall::Expire => {
            let calls = [
                "insert_with_ttl",
                "insert_if_absent_with_ttl",
                "update_with_ttl",
            ];
            format!(
                "{}(..), and set_ttl(..) if the key is present",
                calls[variant]
            )
        }
        MapCall::Read => "strong(), or range(..) on a client".to_owned(),
        MapCall::Query => "strong(), or a narrow query on a client".to_owned(),
        MapCall::Select if key == 0 => "get_many(keys)".to_owned(),
        MapCall::Select => format!("range_rev(keys, {})", argument.row_limit()),
        MapCall::Transact | MapCall::TransactRange => {
            let bodies = TransactionBody::all_of(call, argument);
            let on_client = TransactionBody::requires_client(call, argument);
            let target = if on_client { " on a client" } else { "" };
            format!("transact(body){target}, concurrently for each of {bodies:?}")
        }
        MapCall::LocalRead => "view()".to_owned(),
        MapCall::Watch => "watch(last_read), next_until(new_read), next()".to_owned(),
    }
}

fn describe_lease_call(call: LeaseCall, argument: Argument, handle: &str) -> String {
    let key = argument.key();
    match call {
        LeaseCall::Acquire => format!("{handle}.acquire({key})"),
        LeaseCall::AcquireBriefly => format!("{handle}.acquire({key}), and release() soon"),
        LeaseCall::TryAcquire => format!("{handle}.try_acquire({key})"),
        LeaseCall::Release => "oldest_lease.release()".to_owned(),
        LeaseCall::DropLease => "drop(oldest_lease)".to_owned(),
        LeaseCall::SetValue => "oldest_lease.set_value(value)".to_owned(),
        LeaseCall::Revoke => format!("{handle}.revoke({key}, last_token)"),
    }
}

fn describe_guest_call(call: GuestCall, argument: Argument) -> String {
    match call {
        GuestCall::Operate => {
            let target = if argument.targets_own_node() {
                "self"
            } else {
                "n0"
            };
            format!(
                "admin.operate({target}, Operation::{:?})",
                argument.admin_command()
            )
        }
        GuestCall::BackUp => "admin.verify_member(n0), admin.backup_from(n0)".to_owned(),
        GuestCall::OpenMany => "Map::builder(prefix + number).writer(), many times".to_owned(),
        GuestCall::ReceiveCredentials => {
            "add_ticket(), and use all keys after a restart".to_owned()
        }
    }
}
