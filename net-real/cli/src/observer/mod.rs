//! A temporary node that joins a network to inspect it. Every command that queries a network uses
//! one.

mod problems;
mod report;
mod signals;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use smalti::admin::Inspection;
use smalti::discovery::{BootstrapPeer, Catalog, CatalogWatch, Config, PeerAddr, PeerEntry};
use smalti::primitives::{Duration, Instant, WallTime};
use smalti::{GroupId, Network, PeerId, Random, SecretKey, backend::QuicRuntime};
use smalti_base::id::record_node_name;
use smalti_base::text::{Name, redact};
use smalti_base::wire::Alpn;
use smalti_core::internal::{CLI_TAG, LinkError, lasting_peers};
use smalti_core::runtime::{DialError, EndpointConfig, TimeSource, Transport, Tuning};

#[cfg(test)]
pub(crate) use self::report::Reason;
pub(crate) use self::report::{
    Function, Group, Lease, Leases, Member, Peer, Report, Stranded, Stream,
};
use self::report::{InspectionResponses, Names};
use crate::Failure;
use crate::args::ObserverArguments;
use crate::group::{GroupKind, search};
use crate::node::{configure, runtime};

/// The time without membership changes after which discovery is considered settled. A join takes
/// two or three round trips.
const SETTLE_PERIOD: Duration = Duration::from_millis(300);

/// The maximum time to wait for RTT measurements. It starts when the observer begins to wait for
/// discovery to settle.
const RTT_WAIT_MAX: Duration = Duration::from_secs(1);

/// The timeout of an inspection request.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The shorter timeout for a peer that did not respond to the previous request.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

/// The timeout of the dial that identifies a bootstrap peer.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval between RTT probes, which is the minimum that discovery allows.
const RTT_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// A node that inspects its peers and builds reports.
pub(crate) struct Observer {
    network: Network,
    runtime: Arc<QuicRuntime>,
    /// The names that the user passed with `--label`.
    names: Vec<String>,
    /// Whether discovery settled before the timeout.
    has_settled: bool,
    /// The peer through which this node has joined the network.
    bootstrap_peer: PeerId,
    latest: InspectionRound,
    /// Whether the task handles the first signal.
    defers_interruption: Arc<AtomicBool>,
}

/// A peer's unauthenticated report that it is a member of a group.
#[derive(Clone)]
pub(crate) struct Claim {
    pub(crate) peer: PeerId,
    pub(crate) group: GroupId,
    pub(crate) kind: GroupKind,
    pub(crate) name: Name,
}

/// The results of one round of inspection requests.
struct InspectionRound {
    at: Instant,
    /// The peers that were queried.
    catalog: Catalog,
    answers: BTreeMap<PeerId, Inspection>,
}

impl InspectionRound {
    fn claims(&self) -> Vec<Claim> {
        let claims = self.answers.iter().flat_map(|(peer, answer)| {
            answer.groups.iter().map(|it| Claim {
                peer: *peer,
                group: it.group,
                kind: GroupKind::of(it),
                name: it.name.clone(),
            })
        });
        claims.collect()
    }
}

/// Returns the durable groups that the bootstrap peers of `peer` have registered. Returns `None`
/// unless half of them have responded, one of which has each registration.
///
/// Safety: any node can claim to be a bootstrap peer. Such nodes could otherwise outvote the
/// real ones, and hide an unreachable group from a backup.
fn registered(
    answers: &BTreeMap<PeerId, Inspection>,
    peer: PeerId,
) -> Option<BTreeMap<GroupId, Name>> {
    let listed = &answers.get(&peer)?.bootstrap_peers;
    let registrars = listed.iter().filter_map(|it| answers.get(it.as_ref()?));
    let registrars: Vec<_> = registrars.filter(|it| it.is_bootstrap_peer).collect();
    // A minority of the bootstrap peers may have missed a deletion.
    let count = |id| {
        registrars
            .iter()
            .filter(|it| it.registered.contains_key(id))
            .count()
    };
    let groups = registrars.iter().flat_map(|it| &it.registered);
    let groups = groups.filter(|(id, _)| 2 * count(*id) >= registrars.len());
    let groups = groups.map(|(id, name)| (*id, name.clone()));
    (2 * registrars.len() >= listed.len().max(1)).then(|| groups.collect())
}

/// Joins a network and runs `task` with the observer.
///
/// The node leaves gracefully when `task` returns or the process receives a signal. Otherwise its
/// peers would see it as a failed node. `key` is the node's key, or `None` for a random one.
pub(crate) async fn observe<R>(
    arguments: ObserverArguments,
    key: Option<SecretKey>,
    task: impl AsyncFnOnce(&mut Observer) -> Result<R, Failure>,
) -> Result<R, Failure> {
    run(arguments, key, None, task).await
}

/// Runs `task` like [`observe`], but as soon as the members of `group` are known. The observer may
/// not have inspected any other peer.
pub(crate) async fn observe_members<R>(
    arguments: ObserverArguments,
    key: Option<SecretKey>,
    group: &str,
    task: impl AsyncFnOnce(&mut Observer) -> Result<R, Failure>,
) -> Result<R, Failure> {
    run(arguments, key, Some(group), task).await
}

async fn run<R>(
    arguments: ObserverArguments,
    key: Option<SecretKey>,
    group: Option<&str>,
    task: impl AsyncFnOnce(&mut Observer) -> Result<R, Failure>,
) -> Result<R, Failure> {
    let interruption = signals::interruption().map_err(Failure::Signals)?;
    let runtime = Arc::new(runtime(&arguments.common));
    let config = Config::builder()
        .with_bootstrap(arguments.bootstrap.concat())
        .with_tags(CLI_TAG)
        .with_rtt_probe_interval(RTT_PROBE_INTERVAL);
    let mut builder = configure(&arguments.common)
        .without_name()
        .no_auto_bootstrap()
        .with_discovery(config);
    if arguments.common.network_secret().is_none() {
        // The nodes decide whether their network spans machines. An observer must reach them in
        // either case, and it neither announces itself with mDNS nor acts as a relay.
        builder = builder.with_open_network();
    }
    if let Some(key) = key {
        builder = builder.with_secret_key(key);
    }
    let network = builder
        .build_on(runtime.clone())
        .await
        .map_err(Failure::Start)?;
    let is_deferred = Arc::new(AtomicBool::new(false));
    let running = async {
        let joining = Observer::join(network.clone(), runtime, &arguments, group, &is_deferred);
        let mut observer = joining.await?;
        task(&mut observer).await
    };
    let interrupted = async {
        interruption.await;
        if is_deferred.load(Ordering::Relaxed) {
            signals::interruption().map_err(Failure::Signals)?.await;
        }
        Err::<R, _>(Failure::Interrupted)
    };
    let result = smalti::select! {
        result = running => result,
        result = interrupted => result,
    };
    network.shutdown().await;
    result
}

impl Observer {
    /// Joins the network, and waits for discovery to settle unless `group` is found before.
    async fn join(
        network: Network,
        runtime: Arc<QuicRuntime>,
        arguments: &ObserverArguments,
        group: Option<&str>,
        defers_interruption: &Arc<AtomicBool>,
    ) -> Result<Self, Failure> {
        let deadline = runtime.now() + arguments.timeout;
        let bootstrap_peer = join(&network, &runtime, deadline, arguments).await?;
        let mut members = None;
        // A bootstrap peer has sent its whole catalog, but the DHT may have found only one peer.
        // Only the members of groups are inspected, because each command would otherwise dial every
        // client, and wait for those that have crashed.
        if let Some(group) = group.filter(|_| !arguments.common.dht) {
            let round = inspect_peers(&network, &runtime, None, has_groups).await;
            members = search(&round.claims(), group).is_ok().then_some(round);
        }
        let (has_settled, latest) = match members {
            Some(round) => (false, round),
            None => (
                settle(network.discovery().catalog_watch(), &runtime, deadline).await,
                inspect_peers(&network, &runtime, None, |_| true).await,
            ),
        };
        Ok(Self {
            network,
            runtime,
            names: arguments.label.clone(),
            has_settled,
            bootstrap_peer,
            latest,
            defers_interruption: defers_interruption.clone(),
        })
    }

    /// Returns a future that waits for the next signal, after which the task must end. Only a
    /// second signal then cancels the task.
    pub(crate) fn defer_interruption(&self) -> Result<impl Future<Output = ()> + use<>, Failure> {
        let interruption = signals::interruption().map_err(Failure::Signals)?;
        self.defers_interruption.store(true, Ordering::Relaxed);
        Ok(interruption)
    }

    /// Returns the status of the network. Rates are measured since the previous inspection, or
    /// since the observer joined.
    pub(crate) async fn observe(&mut self) -> Report {
        self.report(|_, _| true).await
    }

    /// Returns a report whose only group is `group`, as the peers in `trusted` describe it.
    pub(crate) async fn observe_group(
        &mut self,
        group: GroupId,
        trusted: &BTreeSet<PeerId>,
    ) -> Report {
        self.report(|peer, id| id == group && trusted.contains(&peer))
            .await
    }

    /// Inspects all peers, and returns the memberships that they report.
    pub(crate) async fn claims(&mut self) -> Vec<Claim> {
        self.latest =
            inspect_peers(&self.network, &self.runtime, Some(&self.latest), |_| true).await;
        self.latest_claims()
    }

    /// Returns the memberships that the peers reported in the latest inspection.
    pub(crate) fn latest_claims(&self) -> Vec<Claim> {
        self.latest.claims()
    }

    /// Returns the durable groups according to the latest inspection, each with its name, or `None`
    /// if too few bootstrap peers have responded.
    pub(crate) fn registered(&self) -> Option<BTreeMap<GroupId, Name>> {
        registered(&self.latest.answers, self.bootstrap_peer)
    }

    /// Inspects all peers, and ignores the group reports for which `is_included` returns `false`.
    async fn report(&mut self, is_included: impl Fn(PeerId, GroupId) -> bool) -> Report {
        let now = inspect_peers(&self.network, &self.runtime, Some(&self.latest), |_| true).await;
        let mut before = std::mem::replace(&mut self.latest, now);
        for (peer, answer) in before.answers.iter_mut().chain(&mut self.latest.answers) {
            answer.groups.retain(|it| is_included(*peer, it.group));
        }
        let now = &self.latest;
        let answers = InspectionResponses {
            first: &before.answers,
            second: &now.answers,
            interval: now.at.since(before.at),
        };
        let names = Names::new(&self.names, now.answers.values());
        let wall = self.runtime.wall();
        let settled = self.has_settled;
        Report::new(&self.network, &now.catalog, &answers, &names, wall, settled)
    }

    /// Returns the observer's node.
    pub(crate) const fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the local wall clock time.
    pub(crate) fn wall(&self) -> WallTime {
        self.runtime.wall()
    }

    /// Sleeps for `duration`.
    pub(crate) async fn sleep(&self, duration: Duration) {
        let until = self.runtime.now() + duration;
        self.runtime.sleep_until(until, "observer").await;
    }
}

fn has_groups(entry: &PeerEntry) -> bool {
    !entry.groups().is_empty()
}

/// Inspects the selected peers concurrently. The answers omit the peers that do not respond.
async fn inspect_peers(
    network: &Network,
    runtime: &QuicRuntime,
    before: Option<&InspectionRound>,
    is_selected: fn(&PeerEntry) -> bool,
) -> InspectionRound {
    let now = runtime.now();
    let catalog = network.discovery().catalog();
    let peers = lasting_peers(&catalog).filter(|entry| is_selected(entry));
    let requests = peers.map(|entry| async move {
        let peer = *entry.id();
        let was_unresponsive = before.is_some_and(|before| {
            before.catalog.get(&peer).is_some() && !before.answers.contains_key(&peer)
        });
        let timeout = if was_unresponsive { RETRY_TIMEOUT } else { INSPECT_TIMEOUT };
        let answer = smalti::select! {
            answer = network.admin().inspect(peer) => answer,
            () = runtime.sleep_until(now + timeout, "inspect") => {
                tracing::info!(peer = %peer.short(), "peer inspection timed out");
                return None;
            }
        };
        match answer {
            Ok(inspection) => Some((peer, inspection)),
            // The peer runs an incompatible version, as happens during a rolling upgrade. It has
            // responded, so do not report it as unhealthy.
            Err(error) if matches!(error.downcast_ref(), Some(LinkError::Dial(DialError::WrongAlpn { .. }))) => {
                tracing::warn!(peer = %peer.short(), "peer runs an incompatible version of Smalti and cannot be inspected");
                Some((peer, Inspection::default()))
            }
            Err(error) => {
                tracing::info!(peer = %peer.short(), %error, "peer inspection failed");
                None
            }
        }
    });
    let answers: BTreeMap<_, _> = join_all(requests).await.into_iter().flatten().collect();
    for (voter, name) in answers.values().flat_map(|it| &it.departed_voters) {
        // Peers also report the names of departed voters. Use such a name only if the catalog has
        // no entry for the voter, because a node's own entry is authoritative. If a running node
        // has the same name, the running node takes precedence.
        if catalog.get(voter).is_none() {
            record_node_name(*voter, name, WallTime::default());
        }
    }
    InspectionRound {
        at: now,
        catalog,
        answers,
    }
}

/// Fetches the catalog from the first bootstrap peer that answers, or waits for a DHT peer. Returns
/// that peer.
async fn join(
    network: &Network,
    runtime: &QuicRuntime,
    deadline: Instant,
    arguments: &ObserverArguments,
) -> Result<PeerId, Failure> {
    // The attempts are concurrent, so that a failed bootstrap peer does not delay the command.
    let attempts = arguments.bootstrap.iter().flatten().map(async |peer| {
        let error = smalti::select! {
            synced = sync_with(network, peer) => match synced {
                Ok(id) => return Ok(id),
                Err(error) => error,
            },
            () = runtime.sleep_until(deadline, "inspect") => "timed out".to_owned(),
        };
        let reason = dial(peer).await.err().unwrap_or_else(|| {
            format!(
                "the peer is reachable but did not admit this node ({error}); check the network \
                 name and the network secret"
            )
        });
        Err(format!("{peer}: {reason}"))
    });
    let mut attempts = FuturesUnordered::from_iter(attempts);
    let mut reasons = Vec::new();
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(peer) => return Ok(peer),
            Err(reason) => reasons.push(reason),
        }
    }
    if arguments.common.dht {
        let mut catalog = network.discovery().catalog_watch();
        let first = |catalog: &Catalog| lasting_peers(catalog).next().map(|it| *it.id());
        let found = smalti::select! {
            found = catalog.wait_for(|it| first(it).is_some()) => found.ok(),
            () = runtime.sleep_until(deadline, "DHT") => None,
        };
        if let Some(peer) = found.as_ref().and_then(first) {
            return Ok(peer);
        }
        reasons.push(
            "no peer was found in the DHT; check the network name and secret, and that the nodes \
             use the DHT"
                .to_owned(),
        );
    } else if reasons.is_empty() {
        reasons.push("pass --bootstrap or --dht".to_owned());
    }
    Err(Failure::NotJoined {
        // A generated id with a typing error is a name, but reveals most of the id.
        network: redact(&network.network_id().label().to_string()),
        reasons,
    })
}

/// Fetches the catalog of `peer`, which must prove the network secret if there is one.
async fn sync_with(network: &Network, peer: &BootstrapPeer) -> Result<PeerId, String> {
    let id = match peer.id {
        Some(id) => id,
        None => dial(peer).await?,
    };
    let peer = PeerAddr {
        id,
        addresses: peer.addresses.clone(),
        hosts: peer.hosts.clone(),
    };
    let synced = network.discovery().sync_with(peer).await;
    synced.map(|()| id).map_err(|error| error.to_string())
}

/// Dials a peer from a plain endpoint, without a node. Returns the id of the peer that responds, or
/// the reason for the failure.
async fn dial(peer: &BootstrapPeer) -> Result<PeerId, String> {
    let config = EndpointConfig {
        secret_key: SecretKey::random(),
        addresses: Vec::new(),
        protocols: Vec::new(),
        tuning: Tuning::default(),
    };
    let runtime = QuicRuntime::new();
    let mut addresses = peer.addresses.clone();
    for host in &peer.hosts {
        match runtime.resolve(host.clone()).await {
            Ok(found) => addresses.extend(found),
            Err(reason) => return Err(format!("failed to resolve the host name: {reason}")),
        }
    }
    let endpoint = runtime.bind(config).await.map_err(|e| e.to_string())?;
    let protocol = Alpn::new("/smalti/catalog/1");
    let dialed = tokio::time::timeout(DIAL_TIMEOUT, endpoint.dial(peer.id, addresses, protocol));
    match dialed.await {
        Ok(Ok(connection)) => Ok(connection.peer()),
        Err(_) | Ok(Err(DialError::Unreachable { .. })) => Err(
            "no response from this address; check that the node is running and that UDP is not \
             blocked"
                .to_owned(),
        ),
        Ok(Err(DialError::WrongPeer { .. })) => Err(
            "a different node is listening at this address; the node may have restarted without \
             a fixed key"
                .to_owned(),
        ),
        Ok(Err(error)) => Err(error.to_string()),
    }
}

/// Waits for discovery to settle. Returns `false` if `deadline` is reached first.
async fn settle(mut watch: CatalogWatch, runtime: &QuicRuntime, deadline: Instant) -> bool {
    let started = runtime.now();
    let mut catalog = watch.current();
    let mut quiet_since = started;
    loop {
        let peers: BTreeSet<PeerId> = lasting_peers(&catalog).map(|entry| *entry.id()).collect();
        let measured = peers.iter().all(|peer| catalog.rtt(peer).is_some());
        let mut due = quiet_since + SETTLE_PERIOD;
        if !measured {
            due = due.max(started + RTT_WAIT_MAX);
        }
        if runtime.now() >= due {
            return true;
        }
        let wake = runtime.sleep_until(due.min(deadline), "settle");
        smalti::select! {
            changed = watch.changed() => match changed {
                Ok(changed) => {
                    if !lasting_peers(&changed).map(PeerEntry::id).eq(peers.iter()) {
                        quiet_since = runtime.now();
                    }
                    catalog = changed;
                }
                Err(_) => return false,
            },
            () = wake => if due > deadline {
                return false;
            },
        }
    }
}
