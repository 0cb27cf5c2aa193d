//! The interface through which a script controls a run.

use std::future::{Future, poll_fn};
use std::task::Poll;
use std::time::Duration;

use super::state::Run;
use crate::NodeIndex;
use crate::faults::{Fault, FaultEvent, LinkFaults};
use crate::hasher::digest;
use crate::time::SimTime;
use crate::trace::EventKind;

/// The handle with which a [script](super::Simulation::script) waits and injects faults.
///
/// Faults take effect at the start of a simulation step, before any host runs. Most methods accept
/// one host name or several, such as `"a"` or `["a", "b"]`.
///
/// # Panics
/// A method panics, which fails the run, if it is passed an unknown host name.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti_sim::Simulation;
///
/// let simulation = Simulation::new(7)
///     .service("a", |_network| std::future::pending())
///     .service("b", |_network| std::future::pending())
///     .script(|control| async move {
///         control.sleep(Duration::from_secs(1)).await;
///         control.crash("b");
///         control.sleep(Duration::from_secs(1)).await;
///         assert!(!control.is_up("b"));
///     });
/// simulation.run().unwrap();
/// ```
#[derive(Clone)]
pub struct Control(pub(super) Run);

impl std::fmt::Debug for Control {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Control").finish_non_exhaustive()
    }
}

/// One host name or a list of host names.
pub trait HostNames {
    /// Converts the value into a list of names.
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
    /// Returns the simulated time since the start of the run.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.0.lock().now.since(SimTime::ZERO)
    }

    /// Waits until `duration` of simulated time has passed since this call.
    ///
    /// The future completes at the start of the next step after the deadline, and is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// // Let the cluster form before the first fault.
    /// control.sleep(Duration::from_secs(5)).await;
    /// control.crash("a");
    /// # }
    /// ```
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + use<> {
        let run = self.0.clone();
        let until = self.0.lock().now + duration;
        // No waker is required, because the script is polled in every step.
        poll_fn(move |_| {
            if run.lock().now >= until {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }

    /// Waits until `holds` returns `true`. The condition is evaluated in every step, and the future
    /// is cancel safe.
    ///
    /// # Examples
    /// ```
    /// # async fn example(control: smalti_sim::Control) {
    /// control.wait_until(|| control.has_finished("writer")).await;
    /// control.crash("writer");
    /// # }
    /// ```
    pub fn wait_until(&self, mut holds: impl FnMut() -> bool) -> impl Future<Output = ()> {
        poll_fn(move |_| {
            if holds() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }

    /// Waits until `holds` returns `true`, and fails the run if that takes longer than `within`.
    ///
    /// Use this method to check liveness after all faults have been repaired. The future is cancel
    /// safe.
    ///
    /// # Panics
    /// Panics if the time limit expires. The panic message includes `description`.
    ///
    /// # Examples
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
    pub fn eventually(
        &self,
        within: Duration,
        description: &str,
        mut holds: impl FnMut() -> bool,
    ) -> impl Future<Output = ()> {
        let run = self.0.clone();
        let description = description.to_owned();
        let until = self.0.lock().now + within;
        poll_fn(move |_| {
            if holds() {
                return Poll::Ready(());
            }
            let now = run.lock().now;
            assert!(now < until, "timeout after {within:?}: {description}");
            Poll::Pending
        })
    }

    /// Drops all packets between the hosts in `left` and the hosts in `right`, until the partition
    /// is repaired.
    ///
    /// Packets that are already in flight still arrive.
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.partition("a", ["b", "c"]);
    /// control.sleep(Duration::from_secs(30)).await;
    /// control.repair("a", ["b", "c"]);
    /// # }
    /// ```
    pub fn partition(&self, left: impl HostNames, right: impl HostNames) {
        self.enqueue(Fault::Partition(self.nodes(left), self.nodes(right)));
    }

    /// Drops all packets from the hosts in `from` to the hosts in `to`. The opposite direction is
    /// unaffected.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(control: smalti_sim::Control) {
    /// // Host a can still send, but receives nothing.
    /// control.partition_oneway(["b", "c"], "a");
    /// # }
    /// ```
    pub fn partition_oneway(&self, from: impl HostNames, to: impl HostNames) {
        self.enqueue(Fault::PartitionOneWay(self.nodes(from), self.nodes(to)));
    }

    /// Repairs all partitions between the hosts in `left` and the hosts in `right`.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.partition("a", ["b", "c"]);
    /// control.sleep(Duration::from_secs(30)).await;
    /// // Host a reaches b again, but not c.
    /// control.repair("a", "b");
    /// # }
    /// ```
    pub fn repair(&self, left: impl HostNames, right: impl HostNames) {
        self.enqueue(Fault::Repair(self.nodes(left), self.nodes(right)));
    }

    /// Repairs all partitions in the direction from the hosts in `from` to the hosts in `to`.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.partition("a", "b");
    /// control.sleep(Duration::from_secs(30)).await;
    /// // Packets from b to a are still dropped.
    /// control.repair_oneway("a", "b");
    /// # }
    /// ```
    pub fn repair_oneway(&self, from: impl HostNames, to: impl HostNames) {
        self.enqueue(Fault::RepairOneWay(self.nodes(from), self.nodes(to)));
    }

    /// Repairs all partitions.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.partition("a", ["b", "c"]);
    /// control.partition("b", "c");
    /// control.sleep(Duration::from_secs(30)).await;
    /// control.repair_all();
    /// # }
    /// ```
    pub fn repair_all(&self) {
        self.enqueue(Fault::RepairAll);
    }

    /// Crashes the hosts, as in a power loss.
    ///
    /// The hosts lose their memory and may lose any data that they have not synced to disk. Their
    /// peers are not notified.
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.crash("a");
    /// control.sleep(Duration::from_secs(5)).await;
    /// control.restart("a");
    /// # }
    /// ```
    pub fn crash(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::Crash(node)));
    }

    /// Restarts crashed hosts and runs their applications from the beginning. Hosts that are up are
    /// unaffected.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.crash(["a", "b"]);
    /// control.sleep(Duration::from_secs(5)).await;
    /// control.restart(["a", "b"]);
    /// # }
    /// ```
    pub fn restart(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::Restart(node)));
    }

    /// Pauses all tasks of the hosts, as in a long garbage collection or a suspended virtual
    /// machine.
    ///
    /// The clocks of the hosts keep running, so the tasks observe a jump in time when they
    /// [resume](Self::resume).
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.pause("a");
    /// control.sleep(Duration::from_secs(20)).await;
    /// control.resume("a");
    /// # }
    /// ```
    pub fn pause(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::Pause(node)));
    }

    /// Resumes paused hosts.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// // Pause the holder of a lease until the lease has expired.
    /// control.pause("holder");
    /// control.sleep(Duration::from_secs(60)).await;
    /// control.resume("holder");
    /// # }
    /// ```
    pub fn resume(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::Resume(node)));
    }

    /// Slows the hosts down, as on an overloaded machine. A `cost` of zero restores the normal
    /// speed.
    ///
    /// Each poll of a task takes `cost`, and the other tasks of the host wait for their turn. This
    /// applies to the tasks of the node and to the main task of the application. A message between
    /// two nodes passes through several tasks at each end. A host remains slow after a restart.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.slow_node("a", Duration::from_millis(5));
    /// control.sleep(Duration::from_secs(30)).await;
    /// control.slow_node("a", Duration::ZERO);
    /// # }
    /// ```
    pub fn slow_node(&self, hosts: impl HostNames, cost: Duration) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::SlowNode(node, cost)));
    }

    /// Makes the clocks of the hosts run fast by `ppm` parts per million, or slow if `ppm` is
    /// negative.
    ///
    /// The drift affects `Network::clock` and `SystemTime`, but not `std::time::Instant` or tokio's
    /// timers.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(control: smalti_sim::Control) {
    /// // The clocks of host a run 1% slow.
    /// control.drift("a", -10_000);
    /// # }
    /// ```
    pub fn drift(&self, hosts: impl HostNames, ppm: i32) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::Drift(node, ppm)));
    }

    /// Moves the wall clocks of the hosts forward by `micros` microseconds, or backward if `micros`
    /// is negative.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(control: smalti_sim::Control) {
    /// // Set the wall clock of host a back by one minute.
    /// control.jump("a", -60_000_000);
    /// # }
    /// ```
    pub fn jump(&self, hosts: impl HostNames, micros: i64) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::Jump(node, micros)));
    }

    /// Sets the latency and packet faults of all paths, except for those set with
    /// [`path`](Self::path).
    ///
    /// # Examples
    /// ```
    /// use smalti_sim::faults::LinkFaults;
    ///
    /// # fn example(control: smalti_sim::Control) {
    /// // Lose 5% of all packets.
    /// control.links(LinkFaults::default().with_loss_ppm(50_000));
    /// # }
    /// ```
    pub fn links(&self, links: LinkFaults) {
        self.enqueue(Fault::Links(links));
    }

    /// Sets the latency and packet faults of the paths from the hosts in `from` to the hosts in
    /// `to`.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # use smalti_sim::faults::LinkFaults;
    /// # fn example(control: smalti_sim::Control) {
    /// // Packets from Tokyo take 120 ms. The opposite direction is unaffected.
    /// let far = LinkFaults::constant(Duration::from_millis(120));
    /// control.path("tokyo", ["paris", "london"], far);
    /// # }
    /// ```
    pub fn path(&self, from: impl HostNames, to: impl HostNames, links: LinkFaults) {
        let to = self.nodes(to);
        for from in self.nodes(from) {
            to.iter()
                .for_each(|to| self.enqueue(Fault::Path(from, *to, links)));
        }
    }

    /// Makes the next disk sync of each host fail.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(control: smalti_sim::Control) {
    /// control.fail_sync("a");
    /// control.wait_until(|| control.disk_failures("a") > 0).await;
    /// # }
    /// ```
    pub fn fail_sync(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::FailSync(node)));
    }

    /// Makes the next disk write of each host fail.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(control: smalti_sim::Control) {
    /// control.fail_write("a");
    /// control.wait_until(|| control.disk_failures("a") > 0).await;
    /// # }
    /// ```
    pub fn fail_write(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::FailWrite(node)));
    }

    /// Makes the next disk read of each host fail.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(control: smalti_sim::Control) {
    /// // Test a read error during recovery.
    /// control.crash("a");
    /// control.fail_read("a");
    /// control.restart("a");
    /// # }
    /// ```
    pub fn fail_read(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::FailRead(node)));
    }

    /// Flips `bits` random bits in each file on the disks of the hosts, which simulates bit rot.
    ///
    /// A node detects the corruption when it reads the data, and repairs it from the other members.
    /// A node cannot start if both copies of its identity are affected, so use
    /// [`disk`](Self::disk) to damage single files.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(control: smalti_sim::Control) {
    /// control.crash("a");
    /// control.corrupt("a", 1);
    /// control.restart("a");
    /// # }
    /// ```
    pub fn corrupt(&self, hosts: impl HostNames, bits: u32) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::Corrupt(node, bits)));
    }

    /// Multiplies the disk latency of the hosts by `times`. A factor of 1 restores the normal
    /// speed.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.slow_disk("a", 100);
    /// control.sleep(Duration::from_secs(30)).await;
    /// control.slow_disk("a", 1);
    /// # }
    /// ```
    pub fn slow_disk(&self, hosts: impl HostNames, times: u32) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::SlowDisk(node, times)));
    }

    /// Sets whether reads of stored log messages and group outputs hang on the hosts, as they do on
    /// a disk with bad sectors. The reads complete once `hangs` is `false` again.
    ///
    /// Other files are unaffected, and a member serves its newest 4 MiB from memory.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.hang_event_reads("a", true);
    /// control.sleep(Duration::from_secs(30)).await;
    /// control.hang_event_reads("a", false);
    /// # }
    /// ```
    pub fn hang_event_reads(&self, hosts: impl HostNames, hangs: bool) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::HangEventReads(node, hangs)));
    }

    /// Makes the disks of the hosts full, so that no file can grow.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(control: smalti_sim::Control) {
    /// control.fill_disk("a");
    /// control.wait_until(|| control.disk_failures("a") > 0).await;
    /// # }
    /// ```
    pub fn fill_disk(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::FillDisk(node)));
    }

    /// Frees the space on disks that were filled with [`fill_disk`](Self::fill_disk).
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.fill_disk("a");
    /// control.sleep(Duration::from_secs(30)).await;
    /// control.free_disk("a");
    /// # }
    /// ```
    pub fn free_disk(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::FreeDisk(node)));
    }

    /// Clears the port mappings in the NATs of the hosts, as after a router restart. New mappings
    /// use different ports.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// // Test that an established connection recovers from a router restart.
    /// control.sleep(Duration::from_secs(10)).await;
    /// control.reset_nat("laptop");
    /// # }
    /// ```
    pub fn reset_nat(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::ForgetMappings(node)));
    }

    /// Moves the hosts to other networks, like a laptop that is carried home.
    ///
    /// Each host gets a new address, and packets to the old address are lost. Connections that were
    /// dialled by the moved host survive. Other nodes dial the new address.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.relocate("laptop");
    /// let synced = || control.has_finished("laptop");
    /// control.eventually(Duration::from_secs(60), "the laptop syncs", synced).await;
    /// # }
    /// ```
    pub fn relocate(&self, hosts: impl HostNames) {
        self.nodes(hosts)
            .into_iter()
            .for_each(|node| self.enqueue(Fault::Relocate(node)));
    }

    /// Makes the DNS name `name` resolve to `host`. By default, a name resolves to the host with
    /// that name.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(control: smalti_sim::Control) {
    /// control.crash("primary");
    /// control.point_dns("database", "standby");
    /// # }
    /// ```
    pub fn point_dns(&self, name: &str, host: &str) {
        let node = self.node(host);
        self.0.lock().names.insert(name.to_owned(), node);
    }

    /// Injects an arbitrary fault.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::NodeIndex;
    /// # fn example(control: smalti_sim::Control) {
    /// use smalti_sim::faults::Fault;
    ///
    /// // Crash the host that was added first.
    /// control.inject(Fault::Crash(NodeIndex(0)));
    /// # }
    /// ```
    pub fn inject(&self, fault: Fault) {
        self.enqueue(fault);
    }

    /// Returns the faults and repairs that the plan and the script have injected so far, except for
    /// the first `skip`. The first event of a run contains the initial network settings.
    ///
    /// A checker can use the faults to decide which losses and outages are permitted.
    #[must_use]
    pub fn injected_faults(&self, skip: usize) -> Vec<FaultEvent> {
        self.0.lock().recorded.iter().skip(skip).cloned().collect()
    }

    /// Returns the nodes on which tasks are waiting for a [slow CPU](Self::slow_node).
    ///
    /// The tasks that are waiting when the speed is restored still run late, so a checker must
    /// expect late timers until a node is no longer listed.
    #[must_use]
    pub fn busy_nodes(&self) -> Vec<NodeIndex> {
        let state = self.0.lock();
        let hosts = (0..).map(NodeIndex).zip(&state.hosts);
        let busy = hosts.filter(|(_, host)| host.cpu.has_queued_polls(state.now));
        busy.map(|(node, _)| node).collect()
    }

    /// Returns whether the host has started and has not crashed since.
    #[must_use]
    pub fn is_up(&self, host: &str) -> bool {
        let node = self.node(host);
        !self.0.lock().host(node).fenced
    }

    /// Returns whether the application of the host has returned in the current boot.
    #[must_use]
    pub fn has_finished(&self, host: &str) -> bool {
        let node = self.node(host);
        self.0.lock().host(node).finished
    }

    /// Returns the disk of a host, to damage its files or to limit its capacity.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(control: smalti_sim::Control) {
    /// use smalti_sim::disk::FileDamage;
    ///
    /// let disk = control.disk("a");
    /// for name in disk.files().keys().filter(|name| name.contains("wal-")) {
    ///     disk.damage(name, FileDamage::Truncation);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn disk(&self, host: &str) -> crate::disk::SimDisk {
        let node = self.node(host);
        self.0.lock().host(node).disk.clone()
    }

    /// Returns the number of disk operations of the host that failed in the current boot, including
    /// failures caused by a full disk.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(control: smalti_sim::Control) {
    /// // Wait until the fault has affected a disk operation.
    /// control.fail_write("a");
    /// control.wait_until(|| control.disk_failures("a") > 0).await;
    /// # }
    /// ```
    #[must_use]
    pub fn disk_failures(&self, host: &str) -> u64 {
        let node = self.node(host);
        self.0.lock().host(node).disk.failures()
    }

    /// Returns the number of writes that the host has lost in all of its crashes. A write that was
    /// acknowledged as durable is never lost.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// control.crash("a");
    /// control.sleep(Duration::from_secs(1)).await;
    /// println!("the crash lost {} unsynced writes", control.lost_writes("a"));
    /// # }
    /// ```
    #[must_use]
    pub fn lost_writes(&self, host: &str) -> u64 {
        let node = self.node(host);
        self.0.lock().host(node).disk.lost_changes()
    }

    /// Returns the number of bytes that the host has sent in all of its boots.
    ///
    /// The count includes lost packets and excludes UDP and IP headers.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(control: smalti_sim::Control) {
    /// let before = control.bytes_sent("a");
    /// control.sleep(Duration::from_secs(60)).await;
    /// assert!(control.bytes_sent("a") - before < 100_000, "an idle node sends too much");
    /// # }
    /// ```
    #[must_use]
    pub fn bytes_sent(&self, host: &str) -> u64 {
        let node = self.node(host);
        self.0.lock().host(node).bytes_sent
    }

    /// Writes `text` to the trace.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(control: smalti_sim::Control) {
    /// control.note("isolating the leader");
    /// control.partition("a", ["b", "c"]);
    /// # }
    /// ```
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

    fn enqueue(&self, fault: Fault) {
        self.0.lock().requested_faults.push(fault);
    }

    pub(super) fn nodes(&self, names: impl HostNames) -> Vec<NodeIndex> {
        names
            .into_names()
            .iter()
            .map(|name| self.node(name))
            .collect()
    }

    fn node(&self, name: &str) -> NodeIndex {
        let index = self
            .0
            .lock()
            .hosts
            .iter()
            .position(|host| &*host.name == name);
        let index = index.and_then(|index| u32::try_from(index).ok());
        NodeIndex(index.unwrap_or_else(|| panic!("no host is named {name:?}")))
    }
}
