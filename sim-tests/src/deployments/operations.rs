//! The operations, each with the loss and the outage that the design permits.

use std::time::Duration;

use super::cluster::{DeploymentChecker, Limit, Limits, Measurement};
use super::operator::Remedy;
use super::setup::{SEEDS, START_DELAY};

/// The maximum outage of a planned operation.
const PLANNED: Duration = Duration::from_secs(1);
/// The maximum outage after a minority has crashed. It allows for a second round of the election.
const FAILOVER: Duration = Duration::from_secs(2);
/// The maximum time until a group accepts writes after its voters have started.
const RESTART: Duration = Duration::from_secs(3);
/// The maximum duration of a recovery, whether automatic or forced. A surviving leader first needs
/// up to two election timeouts to step down.
const RECOVERY: Duration = Duration::from_secs(13);
/// The maximum time until a group with five voters has removed those that have stopped.
const SHRINK: Duration = Duration::from_secs(8);
/// The maximum time until a successor (a new process with the same node name) has replaced the
/// registration of a failed node.
const SUCCESSION: Duration = Duration::from_secs(9);

/// An operation on a deployment. Unless documented otherwise, a `Duration` field is the downtime of
/// the affected hosts.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Starts all replicas for the first time.
    FirstStart,
    /// Starts one replica, and then three more that cannot reach it for a while.
    PartitionedStart,
    /// Injects no fault for the given duration, while the replicas continue to write.
    Idle(Duration),
    /// Restarts one replica at a time.
    RollingUpdate,
    /// Replaces one replica at a time. Each new replica starts before the old one stops.
    SurgeUpdate,
    /// Replaces all replicas simultaneously. The new replicas start before the old ones stop.
    BlueGreenUpdate,
    /// Scales to the given number of replicas, which is at least three.
    Scale(usize),
    /// Stops some replicas with SIGTERM and starts them again.
    Evict(Vec<String>, Duration),
    /// Kills replicas and starts them again.
    Crash(Vec<String>, Duration),
    /// Kills one replica repeatedly.
    CrashLoop {
        /// The host name.
        replica: String,
        /// The number of crashes.
        crashes: u32,
        /// The time between a crash and the next start.
        downtime: Duration,
        /// The time between a start and the next crash.
        uptime: Duration,
    },
    /// Kills replicas and starts them with empty disks.
    LoseDisks(Vec<String>, Duration),
    /// Stops all replicas with SIGTERM and starts them again.
    FullRestart(Duration),
    /// Scales to one replica with SIGTERM.
    ScaleToOne,
    /// Kills the first replica. The other replicas then call `leave()` on the durable groups, one
    /// after another. Finally, restarts every replica.
    LeaveWhileOneIsDown,
    /// Replaces the machine of one dedicated bootstrap peer.
    ReplaceSeed(usize, Duration),
}

impl DeploymentChecker {
    /// Performs `operation` and [checks](Self::check) its limits.
    ///
    /// # Errors
    /// Fails if the operation does not complete or exceeds a limit.
    pub async fn perform(&self, operation: &Operation) -> Result<Vec<Measurement>, String> {
        let shop = &self.shop;
        let setup = self.setup();
        if let Operation::Evict(..)
        | Operation::Crash(..)
        | Operation::CrashLoop { .. }
        | Operation::LoseDisks(..)
        | Operation::RollingUpdate
        | Operation::LeaveWhileOneIsDown = operation
        {
            self.wait_for_shrink().await?;
        }
        let planned = self.limit(PLANNED);
        let failover = self.limit(FAILOVER);
        let stuck = |error| format!("{error}{}", self.describe());
        let limits = match operation {
            Operation::FirstStart => {
                shop.scale_to(setup.replicas).await;
                self.limit(START_DELAY + RESTART + setup.bootstrap_wait())
                    .into()
            }
            Operation::PartitionedStart => self.partitioned_start().await?,
            Operation::Idle(duration) => {
                self.sleep(*duration).await;
                planned.into()
            }
            Operation::RollingUpdate => {
                shop.rolling_update().await.map_err(stuck)?;
                planned.into()
            }
            Operation::SurgeUpdate => {
                shop.surge_update().await.map_err(stuck)?;
                planned.into()
            }
            Operation::BlueGreenUpdate => {
                shop.blue_green_update().await.map_err(stuck)?;
                planned.into()
            }
            Operation::Scale(count) => {
                // Scaling up may bring back the disks of a generation that the operator has
                // replaced, which causes a split brain.
                let was_forced = self.board.get().groups.iter().any(|it| it.was_forced);
                if was_forced {
                    self.expect_first_replica_to_win();
                }
                shop.scale_to(*count).await;
                let remedy = was_forced.then_some(Remedy::Resolve);
                Limits {
                    memory: planned,
                    durable: Limit { remedy, ..planned },
                }
            }
            Operation::Evict(victims, downtime) => {
                let needs_them = shop.replicas().len() - victims.len() < 2;
                shop.evict(&victims[..], *downtime).await;
                let durable = if needs_them {
                    self.limit(START_DELAY + RESTART + setup.dns_cache)
                } else {
                    planned
                };
                Limits {
                    memory: planned,
                    durable,
                }
            }
            Operation::Crash(victims, downtime) => self.crash(victims, *downtime, false).await,
            Operation::LoseDisks(victims, downtime) => self.crash(victims, *downtime, true).await,
            Operation::CrashLoop {
                replica,
                crashes,
                downtime,
                uptime,
            } => {
                shop.crash_loop(replica, *crashes, *downtime, *uptime).await;
                failover.into()
            }
            Operation::FullRestart(downtime) => {
                shop.full_restart(*downtime).await;
                for group in self.groups(false) {
                    self.permit_loss(group, &shop.replicas());
                }
                Limits {
                    // A replica that shuts down leaves its in-memory groups.
                    memory: self.recreation(planned.from, true, setup.dns_cache),
                    durable: self.limit(START_DELAY + RESTART + setup.dns_cache),
                }
            }
            Operation::ScaleToOne => {
                shop.scale_to(1).await;
                Limits {
                    memory: planned,
                    durable: self.with_operator(Remedy::Recover),
                }
            }
            Operation::LeaveWhileOneIsDown => self.leave_while_one_is_down().await?,
            Operation::ReplaceSeed(ordinal, downtime) => {
                let seeds = self.control.deployment(SEEDS);
                seeds
                    .lose_disks(format!("{SEEDS}-{ordinal}"), *downtime)
                    .await;
                planned.into()
            }
        };
        self.check(limits).await
    }

    /// Waits until every durable group has at most one more voter than there are replicas.
    ///
    /// If two of five voters stop, the group waits 5 s before it shrinks, because the remaining
    /// voters may be about to stop too. The group tolerates no further failure in that time.
    async fn wait_for_shrink(&self) -> Result<(), String> {
        let has_shrunk = || {
            let groups = self.groups(true).into_iter();
            let mut statuses = groups.flat_map(|group| self.statuses(group));
            let replicas = self.shop.replicas().len();
            statuses.all(|(_, status)| status.voters.len() < replicas + 2)
        };
        let deadline = self.now() + SHRINK;
        while !has_shrunk() {
            if self.now() >= deadline {
                return Err(format!("stopped voters remain{}", self.describe()));
            }
            self.sleep(PLANNED / 10).await;
        }
        Ok(())
    }

    fn with_operator(&self, remedy: Remedy) -> Limit {
        Limit {
            remedy: Some(remedy),
            // An in-memory group may instead recover automatically while the operator waits.
            ..self.limit(RECOVERY.max(self.setup().intervention_delay))
        }
    }

    /// Returns the limit for creating an in-memory group again, after all its members have failed
    /// at time `began`. Only a voter that is not known to have ended requires the operator.
    fn recreation(&self, began: Duration, is_end_proved: bool, dns: Duration) -> Limit {
        let setup = self.setup();
        // A replica that loses its disk returns with a new key, and its old key remains registered.
        // The new process can end that registration early, but only if the nodes have names and the
        // process runs for at least `SUCCESSION`.
        let is_registered = |lost_at| !setup.has_names || began < lost_at + SUCCESSION;
        let has_stale_key = self.board.get().lost_disks_at.is_some_and(is_registered);
        let have_ended = (setup.has_names || is_end_proved) && !has_stale_key;
        Limit {
            remedy: (!have_ended).then_some(Remedy::Create),
            ..self.limit(START_DELAY + RECOVERY + setup.bootstrap_wait() + dns)
        }
    }

    async fn crash(&self, victims: &[String], downtime: Duration, loses_disks: bool) -> Limits {
        let setup = self.setup();
        let failover = self.limit(FAILOVER);
        let are_all = victims.len() == self.shop.replicas().len();
        // If all replicas are ready, any one of them may crash.
        let loses_quorum = |is_durable| {
            let groups = self.groups(is_durable);
            victims.len() > 1 && groups.iter().any(|it| self.may_lose_quorum(*it, victims))
        };
        let stops_memory = loses_quorum(false);
        let stops_durable = loses_quorum(true);
        for (is_durable, is_lost) in [(false, stops_memory), (true, stops_durable && loses_disks)] {
            for group in self.groups(is_durable).into_iter().filter(|_| is_lost) {
                self.permit_loss(group, victims);
            }
        }
        let dns = if loses_disks {
            self.shop.lose_disks(victims, downtime).await;
            setup.dns_cache
        } else {
            self.shop.kill(victims);
            self.sleep(downtime).await;
            self.shop.start(victims);
            Duration::ZERO
        };
        let keys_survive = setup.has_disks && !loses_disks;
        let memory = match stops_memory {
            false => failover,
            true if are_all => self.recreation(failover.from, keys_survive, dns),
            true if setup.has_names || keys_survive => self.limit(START_DELAY + RECOVERY + dns),
            true => self.with_operator(Remedy::Recover),
        };
        let durable = match stops_durable {
            false => failover,
            true if !loses_disks => self.limit(START_DELAY + RESTART),
            // The group is created automatically if no bootstrap peer remembers it.
            true if are_all => Limit {
                remedy: Some(Remedy::Create),
                ..self.recreation(failover.from, false, dns)
            },
            true => self.with_operator(Remedy::Recover),
        };
        if loses_disks {
            let now = self.now();
            self.board.get().lost_disks_at = Some(now);
        }
        Limits { memory, durable }
    }

    /// Returns whether `group` may lose its quorum. This is the case if, in the view of any
    /// replica, at least half of the voters are in `victims` or have already stopped.
    fn may_lose_quorum(&self, group: usize, victims: &[String]) -> bool {
        let id = |host| self.board.get().processes[host].network.local().id();
        let replicas = self.shop.replicas();
        let survivors = replicas.iter().filter(|host| !victims.contains(host));
        let ids: Vec<_> = survivors.map(id).collect();
        self.statuses(group).iter().any(|(_, status)| {
            let lost = status.voters.iter().filter(|voter| !ids.contains(voter));
            lost.count() * 2 >= status.voters.len()
        })
    }

    /// Starts the replicas in two partitions, each of which creates the groups. The writes of the
    /// first replica must survive, because its generation is older.
    async fn partitioned_start(&self) -> Result<Limits, String> {
        let creation = START_DELAY + RESTART + self.setup().bootstrap_wait();
        self.shop.scale_to(1).await;
        self.check(self.limit(creation)).await?;
        let newcomers = ["shop-1", "shop-2", "shop-3"].map(str::to_owned);
        let planned = self.limit(PLANNED);
        self.expect_first_replica_to_win();
        self.control.partition("shop-0", &newcomers[..]);
        self.shop.scale_to(4).await;
        self.shop.ready().await.map_err(|error| error.to_string())?;
        self.sleep(RECOVERY).await;
        self.control.repair_all();
        let remedy = Some(Remedy::Resolve);
        Ok(Limit { remedy, ..planned }.into())
    }

    async fn leave_while_one_is_down(&self) -> Result<Limits, String> {
        let replicas = self.shop.replicas();
        let failover = self.limit(FAILOVER);
        let (down, others) = replicas.split_first().ok_or("no replica is running")?;
        self.shop.kill(down.as_str());
        self.sleep(FAILOVER).await;
        let mut have_left = Vec::new();
        for host in others {
            for group in self.groups(true) {
                let left = self.on(host, group, async |_, map| map.leave().await);
                if left.await?.is_ok() {
                    have_left.push(host);
                }
            }
        }
        self.shop.start(down.as_str());
        let dns = self.setup().dns_cache;
        let durable = self.limit(START_DELAY + RESTART);
        have_left.dedup();
        for host in have_left {
            // Wait until the replica that was down is ready. Before that, it is not safe to stop
            // another one.
            let deadline = self.now() + RECOVERY + dns;
            let is_back = || self.shop.is_ready(down) || self.now() >= deadline;
            self.control.wait_until(is_back).await;
            self.shop.evict(host.as_str(), Duration::ZERO).await;
        }
        Ok(Limits {
            memory: failover,
            durable,
        })
    }
}
