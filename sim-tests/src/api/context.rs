//! Derives from the journal what the environment and the application permit at a given time.

use std::collections::BTreeSet;
use std::time::Duration;

use smalti::ErrorKind;

use super::actions::{AdminCommand, NodeAction};
use super::journal::{
    CallRecord, CallResult, Declaration, FaultRecord, HandleIndex, HandleRecord, HandleRole,
    Journal, Method, Period, ProcessIndex, Stamp,
};
use super::reach::{CLOCK_STEP, DISCOVERY};
use super::world::{Credential, NodeSettings, Subject};

/// The time after a fault in which it can still cause errors. A node replaces a dead connection
/// after its idle timeout at the latest, and elections take less time.
pub(super) const FAILOVER: Duration = Duration::from_secs(10);
/// The time for which a member tries to commit an admin command.
pub(super) const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The default of `bootstrap_wait`, for which a bootstrap peer without a disk creates no group.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(15);

impl Journal {
    /// Returns the time in which a call can take effect. A node continues to request an unfinished
    /// deletion or departure until its timeout.
    pub(super) fn effective_period(&self, call: &CallRecord) -> Period {
        if call.result == CallResult::Succeeded || call.is_refused() {
            return call.period;
        }
        if self.command_of(call).is_some() {
            return call.period.extended(ADMIN_TIMEOUT);
        }
        let node = self.process(call.process).node;
        call.period
            .extended(2 * self.setup.nodes[node].command_timeout())
    }

    /// Returns whether a call was made without the credentials that the group requires.
    pub(super) fn is_unauthorized(&self, call: &CallRecord) -> bool {
        // A ticket takes effect immediately for a client. Keys require a restart, and so does a
        // member, which must also require tickets.
        let is_client = call
            .handle
            .is_none_or(|it| self.handle(it).role == HandleRole::Client);
        let admitted = self
            .admitted
            .filter(|_| is_client && self.setup.guest == Some(Credential::Ticket));
        let is_pending =
            |at| call.result == CallResult::Unfinished || at <= self.effective_period(call).until;
        self.process(call.process).is_guest && !admitted.is_some_and(is_pending)
    }

    /// Returns the calls of `method` that may have had an effect in `period`.
    pub(super) fn effective_calls(
        &self,
        method: Method,
        period: Period,
    ) -> impl Iterator<Item = &CallRecord> {
        self.calls.iter().filter(move |call| {
            call.method == method
                && !call.is_refused()
                && self.effective_period(call).overlaps(period)
        })
    }

    /// Returns the start of the first deletion that may have taken effect in `period`.
    pub(super) fn first_deletion(&self, period: Period) -> Option<Stamp> {
        // A deletion that is acknowledged on one node reaches the others a little later.
        let period = period.from.minus(self.propagation()).until(period.until);
        let mut deletions = self.effective_calls(Method::Delete, period);
        deletions
            .find(|call| !self.is_unauthorized(call))
            .map(|call| call.period.from)
    }

    /// Returns the start of the first departure of `process` that may take effect in `period`.
    pub(super) fn first_departure(&self, process: ProcessIndex, period: Period) -> Option<Stamp> {
        // `Leases::leave` ends the session even if it fails.
        let ends_session = |call: &&CallRecord| {
            let is_of_leases = self.setup.subject != Subject::Map && call.handle.is_some();
            is_of_leases
                && call.method == Method::Leave
                && period.contains(call.period.from.until(call.period.from))
        };
        let sessions = self.calls.iter().filter(ends_session);
        let departures = self.effective_calls(Method::Leave, period).chain(sessions);
        let departures = departures.filter(|call| call.process == process);
        let erasures = self.forced_commands().filter(|(record, call)| {
            record.command == AdminCommand::Forget
                && record.target == self.process(process).node
                && self.effective_period(call).overlaps(period)
        });
        let departures = departures.chain(erasures.map(|(_, call)| call));
        departures.map(|call| call.period.from).min()
    }

    /// Returns a bound on the time in which all healthy nodes learn of a committed command.
    pub(super) fn propagation(&self) -> Duration {
        Duration::from_secs(1) + 4 * self.setup.round_trip()
    }

    /// Returns the time in which a demoted member comes online. That takes four election timeouts
    /// for its probation, and one for the rest.
    pub(super) fn probation(&self) -> Duration {
        let is_slow = self.setup.nodes.contains(&NodeSettings::SlowElections);
        Duration::from_secs(5 * if is_slow { 3 } else { 2 })
    }

    /// Returns the time at which the application ended the member or the client of a handle.
    pub(super) fn end_of(&self, handle: &HandleRecord) -> Stamp {
        self.end_within(handle, handle.period)
    }

    /// Returns whether `handle` is a writer of an in-memory map, whose member survives the handle
    /// once it has joined a generation.
    fn is_retained(&self, handle: &HandleRecord) -> bool {
        !self.setup.is_durable
            && self.setup.subject == Subject::Map
            && matches!(handle.role, HandleRole::Writer | HandleRole::Joiner)
    }

    /// Like [`end_of`](Self::end_of), but dropping a retained writer does not end its member.
    fn end_of_member(&self, handle: &HandleRecord) -> Stamp {
        if self.is_retained(handle) {
            self.end_within(handle, handle.period.from.until(Stamp::NEVER))
        } else {
            self.end_of(handle)
        }
    }

    fn end_within(&self, handle: &HandleRecord, period: Period) -> Stamp {
        let is_member = handle.role != HandleRole::Client;
        let departure = self
            .first_departure(handle.process, period)
            .filter(|_| is_member);
        let ends = [departure, self.first_deletion(period)]
            .into_iter()
            .flatten();
        let stopped = self.process(handle.process).stopped;
        ends.fold(period.until.min(stopped), Stamp::min)
    }

    /// Returns whether the member of `handle` may have ended in `period`. A writer that was dropped
    /// before it came online may or may not have retained its member.
    pub(super) fn may_end_in(&self, handle: &HandleRecord, period: Period) -> bool {
        let dropped = Some(self.end_of(handle)).filter(|_| handle.online == Stamp::NEVER);
        let mut ends = dropped.into_iter().chain([self.end_of_member(handle)]);
        ends.any(|end| end.until(end).overlaps(period))
    }

    /// Returns whether the open of a handle has failed because of another declaration.
    fn is_rejected(&self, index: HandleIndex) -> bool {
        self.calls.iter().any(|call| {
            call.handle == Some(index)
                && matches!(&call.result, CallResult::Failed(it) if it.kind == ErrorKind::AlreadyExists)
        })
    }

    /// Returns the longest period in which a handle can bind its process to its declaration.
    pub(super) fn binding_of(&self, index: HandleIndex) -> Option<Period> {
        let handle = self.handle(index);
        if handle.role == HandleRole::Client || self.is_rejected(index) {
            return None;
        }
        if !self.setup.is_durable && !self.is_retained(handle) {
            return Some(handle.period);
        }
        // The member survives its handle. These observations prove that it has ended.
        let ends = self.calls.iter().filter(|call| {
            call.handle == Some(index)
                && matches!(call.method, Method::Leave | Method::Delete)
                && call.result == CallResult::Succeeded
        });
        let successors = self.handles.iter().filter(|other| {
            other.process == handle.process
                && other.role != HandleRole::Client
                && other.declaration != handle.declaration
                && other.period.from > handle.period.from
        });
        let ends = ends.map(|call| call.period.until);
        let end = ends.chain(successors.map(|other| other.opened)).min();
        Some(handle.period.from.until(end.unwrap_or(Stamp::NEVER)))
    }

    /// Returns the running nodes that may be unable to open the group with the usual declaration.
    pub(super) fn misconfigured_nodes(&self) -> BTreeSet<usize> {
        let is_bound = |(index, handle): &(usize, &HandleRecord)| {
            let binding = self.binding_of(HandleIndex(*index));
            handle.declaration != Declaration::Usual
                && self.process(handle.process).stopped == Stamp::NEVER
                && binding.is_some_and(|period| period.until == Stamp::NEVER)
        };
        let bound = self.handles.iter().enumerate().filter(is_bound);
        bound.map(|(_, it)| self.process(it.process).node).collect()
    }

    /// Returns the creation of the group, if it followed the discovery and met no fault.
    fn creation(&self) -> Option<JointCreation> {
        let opened = self.handles.first()?.period.from;
        let writes = self.calls.iter().filter(|call| {
            matches!(call.method, Method::Write | Method::Acquire)
                && call.result == CallResult::Succeeded
        });
        let first_write = writes.map(|call| call.period.until).min()?;
        let is_calm = self.faults.iter().all(|it| first_write < it.period.from);
        (is_calm && opened.time >= DISCOVERY).then_some(JointCreation {
            opened,
            first_write,
        })
    }

    /// Returns each period in which a writer was online and had not ended, with its process. The
    /// first write waits for the writers that have opened the group together.
    fn writers(&self) -> impl Iterator<Item = OnlineWriter> {
        let is_writer = |handle: &&HandleRecord| {
            matches!(handle.role, HandleRole::Writer | HandleRole::Joiner)
                && matches!(
                    handle.declaration,
                    Declaration::Usual | Declaration::OtherSettings
                )
                && !self.process(handle.process).is_guest
        };
        let creation = self.creation();
        let writers = self.handles.iter().filter(is_writer);
        let writers = writers.map(move |handle| {
            let creation = creation.filter(|it| it.includes(handle));
            let since = creation.map_or(handle.online, |it| it.first_write.min(handle.online));
            OnlineWriter {
                node: self.process(handle.process).node,
                period: since.until(self.end_of_member(handle)),
            }
        });
        writers.filter(|writer| writer.period.from < writer.period.until)
    }

    /// Returns whether some writer was online at every moment of `period`. The group must then
    /// continue to exist, and must serve its readers and clients.
    pub(super) fn has_writer(&self, period: Period) -> bool {
        let mut writers: Vec<Period> = self.writers().map(|writer| writer.period).collect();
        writers.sort_by_key(|writer| writer.from);
        let extend = |covered: Stamp, writer: &Period| {
            if writer.from <= covered {
                covered.max(writer.until)
            } else {
                covered
            }
        };
        let covered = writers.iter().fold(period.from, extend);
        covered > period.from && covered >= period.until
    }

    /// Returns whether an in-memory group may be recovering in `period`, because its last writer
    /// has left it to readers, which do not vote.
    pub(super) fn recovers_from_reader(&self, period: Period) -> bool {
        let has_only_readers = |at: Stamp| {
            let reads = |it: &HandleRecord| {
                it.role == HandleRole::Reader && it.period.overlaps(at.until(at))
            };
            !self.has_writer(at.until(at)) && self.handles.iter().any(reads)
        };
        let mut ends = self.writers().map(|writer| writer.period.until);
        !self.setup.is_durable
            && ends.any(|end| {
                end != Stamp::NEVER
                    && end.until(end).extended(FAILOVER).contains(period)
                    && has_only_readers(end)
            })
    }

    /// Returns the nodes that had an online writer throughout `period`.
    pub(super) fn writer_nodes(&self, period: Period) -> BTreeSet<usize> {
        let writers = self
            .writers()
            .filter(|writer| writer.period.contains(period));
        writers.map(|writer| writer.node).collect()
    }

    /// Returns whether another process than `process` holds an online writer at `now`.
    pub(super) fn has_other_open_writer(&self, process: ProcessIndex, now: Stamp) -> bool {
        self.handles.iter().any(|handle| {
            let period = handle.online.until(self.end_of(handle));
            matches!(handle.role, HandleRole::Writer | HandleRole::Joiner)
                && handle.process != process
                && period.contains(now.until(now))
        })
    }

    /// Returns the periods in which a fault or the failover after it can delay or fail a call.
    pub(super) fn disturbances(&self) -> impl Iterator<Item = Period> {
        self.faults.iter().filter_map(|it| self.disturbance(it))
    }

    pub(super) fn disturbance(&self, fault: &FaultRecord) -> Option<Period> {
        // The members must not depend on a guest.
        let matters = !self.setup.is_guest(fault.node) || self.admitted.is_some();
        matters.then(|| fault.period.extended(self.creation_delay(fault) + FAILOVER))
    }

    pub(super) fn restarts_bootstrap_peer(&self, fault: &FaultRecord) -> bool {
        fault.node < self.setup.bootstrap_peers()
            && matches!(fault.action, NodeAction::Shutdown | NodeAction::Crash)
    }

    /// Returns the time after `fault` in which a bootstrap peer without a table creates no group.
    fn creation_delay(&self, fault: &FaultRecord) -> Duration {
        // A peer stores its table only once a node has used it. All nodes open a counter first.
        let was_used = self.setup.subject == Subject::Machine
            || self.handles.iter().any(|it| it.online < fault.period.from);
        if self.restarts_bootstrap_peer(fault) && (self.setup.is_diskless || !was_used) {
            BOOTSTRAP_WAIT
        } else {
            Duration::ZERO
        }
    }

    /// Returns whether an in-memory group may have no member in `period`, while a bootstrap peer
    /// remembers a voter that was killed, or that stopped while the peer was down. That wait ends
    /// once the voter's node has opened the group again.
    pub(super) fn awaits_missing_voter(&self, period: Period) -> bool {
        let is_remembered = |handle: &&HandleRecord| {
            let process = self.process(handle.process);
            let end = self.end_of_member(handle);
            let is_missed = |fault: &FaultRecord| {
                if fault.node == process.node {
                    return fault.action == NodeAction::Crash && fault.period.from == end;
                }
                // A node repeats its leave message once it has reconnected, unless it stops first.
                let down = fault.period.extended(self.propagation());
                self.restarts_bootstrap_peer(fault)
                    && !self.setup.is_diskless
                    && down.contains(end.until(end))
                    && (down.extended(FAILOVER)).contains(process.stopped.until(process.stopped))
            };
            matches!(handle.role, HandleRole::Writer | HandleRole::Joiner)
                && self.faults.iter().any(is_missed)
        };
        let is_awaited = |voter: &HandleRecord| {
            let end = self.end_of_member(voter);
            let successors = self.handles.iter().filter(|it| {
                self.process(it.process).node == self.process(voter.process).node
                    && it.role != HandleRole::Client
                    && it.period.from > end
                    && it.period.length() > FAILOVER
            });
            let reopened = successors.map(|it| it.period.from).min();
            let absence = end.until(reopened.unwrap_or(Stamp::NEVER));
            absence.extended(FAILOVER).overlaps(period)
        };
        !self.setup.is_durable
            && !self.has_writer(period)
            && self.handles.iter().filter(is_remembered).any(is_awaited)
    }

    pub(super) fn is_disturbed(&self, period: Period) -> bool {
        self.disturbances()
            .any(|disturbance| disturbance.overlaps(period))
    }

    /// Returns the time at which a member was first opened with a wrong type, unless another
    /// declaration made that fail. A member with a wrong key type stops at the next write.
    pub(super) fn first_mistyped_member(&self, declaration: Declaration) -> Option<Stamp> {
        let is_refused = |wrong: &HandleRecord| {
            let is_running = |other: &HandleRecord| {
                other.process == wrong.process
                    && other.role != HandleRole::Client
                    && other.declaration != wrong.declaration
                    && other
                        .opened
                        .until(self.end_of(other))
                        .contains(wrong.period)
            };
            self.process(wrong.process).hosts_since < wrong.period.from
                || self.handles.iter().any(is_running)
        };
        let is_mistyped = |(index, it): &(usize, &HandleRecord)| {
            it.declaration == declaration
                && !self.process(it.process).is_guest
                && !self.is_rejected(HandleIndex(*index))
                && !is_refused(it)
        };
        let mistyped = self.handles.iter().enumerate().find(is_mistyped);
        mistyped.map(|(_, handle)| handle.period.from)
    }

    /// Returns the faults that can lose a majority of the copies.
    pub(super) fn untolerated_faults(&self) -> impl Iterator<Item = &FaultRecord> {
        self.faults.iter().filter(|fault| !self.tolerates(fault))
    }

    fn tolerates(&self, fault: &FaultRecord) -> bool {
        let period = fault.period.extended(FAILOVER);
        let opens = self
            .handles
            .iter()
            .filter(|handle| handle.role != HandleRole::Client);
        if self.setup.is_durable {
            return true;
        }
        let nearby = period.from.minus(FAILOVER).until(period.until);
        let is_of_others = |it: &&HandleRecord| self.process(it.process).node != fault.node;
        let ends = |it: &HandleRecord| self.may_end_in(it, nearby);
        match fault.action {
            NodeAction::Crash if self.may_be_member(fault.node, fault.period.from) => {
                // Once three writers are online, any one of them may crash.
                let before = fault.period.from.minus(Duration::ZERO);
                let mut writers = self.writer_nodes(before.until(before));
                let others = self.faults.iter().filter(|it| it.period.overlaps(nearby));
                writers.len() >= 3
                    && writers.remove(&fault.node)
                    && others.count() == 1
                    && !opens.filter(is_of_others).any(ends)
            }
            // A member that leaves cannot pass its copy to a node that it does not reach.
            NodeAction::Partition | NodeAction::Freeze => {
                let leaves = |it: &CallRecord| {
                    matches!(it.method, Method::Leave | Method::Shutdown)
                        && it.period.overlaps(nearby)
                };
                !opens.clone().any(ends) && !self.calls.iter().any(leaves)
            }
            _ => true,
        }
    }

    /// Returns whether the process of `node` that stopped at `at` had opened or hosted the group.
    fn may_be_member(&self, node: usize, at: Stamp) -> bool {
        let processes = self.processes.iter().enumerate();
        let mut stopped = processes.filter(|(_, it)| it.node == node && it.stopped == at);
        stopped.any(|(index, process)| {
            let is_member =
                |it: &HandleRecord| it.process.0 == index && it.role != HandleRole::Client;
            process.hosts_since < at || self.handles.iter().any(is_member)
        })
    }
}

/// The creation of a group by connected nodes.
#[derive(Clone, Copy)]
struct JointCreation {
    /// The time at which the first handle began to open.
    opened: Stamp,
    /// The time at which the first write was acknowledged.
    first_write: Stamp,
}

impl JointCreation {
    /// Returns whether `handle` is a writer that has opened the group together with the first one.
    fn includes(self, handle: &HandleRecord) -> bool {
        handle.role == HandleRole::Writer
            && handle.period.from <= self.opened.plus(CLOCK_STEP)
            && handle.opened < self.first_write
            && self.first_write < handle.period.until
    }
}

struct OnlineWriter {
    node: usize,
    period: Period,
}
