//! What a script may do to the run.

use std::future::{Future, poll_fn};
use std::task::Poll;
use std::time::Duration;

use super::state::Run;
use crate::NodeIndex;
use crate::faults::{Fault, LinkFaults};
use crate::time::SimTime;
use crate::trace::{EventKind, digest};

/// In the hands of a script: time passes, and faults strike when it says so. What it does happens at the
/// beginning of a step of the simulation, before any host runs.
///
/// Hosts are given by name, one or several: `"a"`, `["a", "b"]`. A name that no host has is a panic, which
/// fails the run.
#[derive(Clone)]
pub struct Control(pub(super) Run);

impl std::fmt::Debug for Control {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Control").finish_non_exhaustive()
    }
}

/// The names of one or several hosts.
pub trait HostNames {
    /// The names, one by one.
    fn into_names(self) -> Vec<String>;
}

impl HostNames for &str {
    fn into_names(self) -> Vec<String> {
        vec![self.to_owned()]
    }
}

impl HostNames for String {
    fn into_names(self) -> Vec<String> {
        vec![self]
    }
}

impl<T: Into<String>, const N: usize> HostNames for [T; N] {
    fn into_names(self) -> Vec<String> {
        self.into_iter().map(Into::into).collect()
    }
}

impl<T: AsRef<str>> HostNames for &[T] {
    fn into_names(self) -> Vec<String> {
        self.iter().map(|name| name.as_ref().to_owned()).collect()
    }
}

impl<T: Into<String>> HostNames for Vec<T> {
    fn into_names(self) -> Vec<String> {
        self.into_iter().map(Into::into).collect()
    }
}

impl Control {
    /// How much time has passed since the run began.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.0.lock().now.since(SimTime::ZERO)
    }

    /// Completes once `duration` has passed.
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + use<> {
        let (run, until) = (self.0.clone(), self.0.lock().now + duration);
        // The script is asked at every step.
        poll_fn(move |_| {
            if run.lock().now >= until {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }

    /// Completes once `holds` does, which is asked at every step.
    pub fn wait_until(&self, mut holds: impl FnMut() -> bool) -> impl Future<Output = ()> {
        poll_fn(move |_| {
            if holds() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }

    /// Completes once `holds` does, which must be so within this time: for what has to come right again once all faults are over.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use smalti_sim::Simulation;
    /// # let simulation = Simulation::new(7).host("a", |_| async { Ok(()) });
    /// simulation.script(|control| async move {
    ///     control.repair_all();
    ///     let ends = || control.has_finished("a");
    ///     control.eventually(Duration::from_secs(30), "host a ends", ends).await;
    /// });
    /// ```
    ///
    /// # Panics
    /// Where the time is over, which fails the run with the words of `what`.
    pub fn eventually(
        &self,
        within: Duration,
        what: &str,
        mut holds: impl FnMut() -> bool,
    ) -> impl Future<Output = ()> {
        let (run, what) = (self.0.clone(), what.to_owned());
        let until = self.0.lock().now + within;
        poll_fn(move |_| {
            if holds() {
                return Poll::Ready(());
            }
            let now = run.lock().now;
            assert!(now < until, "not within {within:?}: {what}");
            Poll::Pending
        })
    }

    /// The hosts on both sides do not reach each other any more.
    pub fn partition(&self, left: impl HostNames, right: impl HostNames) {
        self.ask(Fault::Partition(self.nodes(left), self.nodes(right)));
    }

    /// Packets from the first to the second do not arrive any more; the other way they do.
    pub fn partition_oneway(&self, from: impl HostNames, to: impl HostNames) {
        self.ask(Fault::PartitionOneWay(self.nodes(from), self.nodes(to)));
    }

    /// The hosts on both sides reach each other again.
    pub fn repair(&self, left: impl HostNames, right: impl HostNames) {
        self.ask(Fault::Repair(self.nodes(left), self.nodes(right)));
    }

    /// Packets from the first to the second arrive again.
    pub fn repair_oneway(&self, from: impl HostNames, to: impl HostNames) {
        self.ask(Fault::RepairOneWay(self.nodes(from), self.nodes(to)));
    }

    /// All hosts reach each other again.
    pub fn repair_all(&self) {
        self.ask(Fault::RepairAll);
    }

    /// The hosts lose all that is not on their disks, and nobody is told.
    pub fn crash(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::Crash(node)));
    }

    /// The crashed hosts start again, and their applications from the beginning.
    pub fn restart(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::Restart(node)));
    }

    /// The hosts stand still; their clocks run on.
    ///
    /// What stands still is the node and its application's main task. A task that the application has
    /// spawned by itself goes on until it waits for the node.
    pub fn pause(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::Pause(node)));
    }

    /// The paused hosts go on.
    pub fn resume(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::Resume(node)));
    }

    /// The hosts are slow from now on, as on a machine that is overloaded: each time that one of their tasks runs, it takes `cost`, and the others wait
    /// for their turn. Zero ends it. A host stays slow when it is started again.
    ///
    /// The tasks are those that a [pause](Self::pause) holds up. A message between two nodes passes through several of them at each end.
    pub fn slow_node(&self, hosts: impl HostNames, cost: Duration) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::SlowNode(node, cost)));
    }

    /// The clocks of the hosts run fast by parts per million from now on, or slow where negative.
    pub fn drift(&self, hosts: impl HostNames, ppm: i32) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::Drift(node, ppm)));
    }

    /// The wall clocks of the hosts are set forward by microseconds, or back where negative.
    pub fn jump(&self, hosts: impl HostNames, micros: i64) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::Jump(node, micros)));
    }

    /// The network treats all packets so from now on.
    pub fn links(&self, links: LinkFaults) {
        self.ask(Fault::Links(links));
    }

    /// The network treats packets from the first to the second so from now on.
    pub fn path(&self, from: impl HostNames, to: impl HostNames, links: LinkFaults) {
        let to = self.nodes(to);
        for from in self.nodes(from) {
            to.iter()
                .for_each(|to| self.ask(Fault::Path(from, *to, links)));
        }
    }

    /// The next time that the disks of the hosts are to make something durable, they fail.
    pub fn fail_sync(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::FailSync(node)));
    }

    /// The next time that something is written to the disks of the hosts, they fail.
    pub fn fail_write(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::FailWrite(node)));
    }

    /// The next time that something is read from the disks of the hosts, they fail.
    pub fn fail_read(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::FailRead(node)));
    }

    /// So many bits of each file on the disks of the hosts change, wherever: a medium rots. A node notices it when it is started the next time, where the
    /// bits are of something that it has written.
    pub fn corrupt(&self, hosts: impl HostNames, bits: u32) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::Corrupt(node, bits)));
    }

    /// The disks of the hosts take so many times as long from now on; 1 is their own pace.
    pub fn slow_disk(&self, hosts: impl HostNames, times: u32) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::SlowDisk(node, times)));
    }

    /// The disks of the hosts are full.
    pub fn fill_disk(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::FillDisk(node)));
    }

    /// There is space on the disks of the hosts again.
    pub fn free_disk(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::FreeDisk(node)));
    }

    /// The routers of these hosts forget what went out, and give other ports from now on, as after a restart.
    pub fn forget_mappings(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::ForgetMappings(node)));
    }

    /// The hosts are in other networks from now on, as a laptop that is carried home: each has another address, and what is sent to the one before is lost.
    /// Connections that its node has dialled go on; others dial it anew at the new address.
    pub fn relocate(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.ask(Fault::Relocate(node)));
    }

    /// Lets nodes that resolve the host name `name` find `host` from now on. Until then a name is that of the host that is
    /// called so.
    pub fn point_dns(&self, name: &str, host: &str) {
        let node = self.node(host);
        self.0.lock().names.insert(name.to_owned(), node);
    }

    /// Lets any fault strike.
    pub fn inject(&self, fault: Fault) {
        self.ask(fault);
    }

    /// Whether the host is up: it was started, and has not crashed since.
    #[must_use]
    pub fn is_up(&self, host: &str) -> bool {
        let node = self.node(host);
        !self.0.lock().host(node).fenced
    }

    /// Whether the application of the host has ended, in its present life.
    #[must_use]
    pub fn has_finished(&self, host: &str) -> bool {
        let node = self.node(host);
        self.0.lock().host(node).finished
    }

    /// How often the disk of the host has failed in the host's present life, or been too full.
    #[must_use]
    pub fn disk_failures(&self, host: &str) -> u64 {
        let node = self.node(host);
        self.0.lock().host(node).disk.disk().failures()
    }

    /// How often that was while the host's groups stored something. Other files are written as well, and lost without harm.
    #[must_use]
    pub fn store_failures(&self, host: &str) -> u64 {
        let node = self.node(host);
        let state = self.0.lock();
        let failed = state.host(node).failed_work.get("store");
        failed.copied().unwrap_or_default()
    }

    /// How many writes of the host were lost with its crashes, over all of its lives: none that it was told to be durable.
    #[must_use]
    pub fn lost_writes(&self, host: &str) -> u64 {
        let node = self.node(host);
        self.0.lock().host(node).disk.lost_writes()
    }

    /// How many bytes the host has sent in packets, over all of its lives. Lost packets count; the headers of UDP and IP do not.
    #[must_use]
    pub fn bytes_sent(&self, host: &str) -> u64 {
        let node = self.node(host);
        self.0.lock().host(node).bytes_sent
    }

    /// Writes `text` into the trace.
    pub fn note(&self, text: &str) {
        let mut state = self.0.lock();
        let now = state.now;
        let everywhere = NodeIndex(u32::MAX);
        state
            .trace
            .record(now, everywhere, EventKind::Note, digest(text), || {
                text.to_owned()
            });
    }

    fn ask(&self, fault: Fault) {
        self.0.lock().asked.push(fault);
    }

    pub(super) fn nodes(&self, names: impl HostNames) -> Vec<NodeIndex> {
        names
            .into_names()
            .iter()
            .map(|name| self.node(name))
            .collect()
    }

    fn node(&self, name: &str) -> NodeIndex {
        let place = self
            .0
            .lock()
            .hosts
            .iter()
            .position(|host| &*host.name == name);
        let place = place.and_then(|place| u32::try_from(place).ok());
        NodeIndex(place.unwrap_or_else(|| panic!("no host is named {name:?}")))
    }
}
