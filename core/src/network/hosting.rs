//! Joins the collections and logs that other nodes create at run time.
//!
//! The catalog lists the ids of each node's groups, but a join requires the group's key, which is
//! derived from its name. A host therefore requests the name of each unknown group from a member.
//! Any node can list any group, so the host then waits until one member has proved its credentials.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use smalti_base::error::{Error, ErrorKind, invalid_input};
use smalti_base::id::{GroupId, PeerId, StoreId};
use smalti_base::mutant;
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_collections::Collection;

use super::Network;
use crate::admin::inspection::{ListedGroup, inspect};
use crate::collections::{CollectionConfig, CollectionName, CollectionType, LOG_KIND};
use crate::connections::Connections;
use crate::discovery::Discovery;
use crate::groups::{
    GroupBuilder, Groups, LEADER_TIMEOUT, MemberVerifier, NAME_LEN_MAX, NoOp, ReadinessBlock,
    Retention, StartupDelay,
};
use crate::runtime::BoxFuture;
use crate::task::future_set::FutureSet;
use crate::task::timer::Timer;
use crate::task::warn_limited;

/// The timeout of a request for names, and the pause before a failed request or join is repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of members that must report an unsuitable name before a host ignores their group. A
/// single member could use another name for the group.
const REFUTATIONS_MAX: usize = 3;

/// The timeout of a proof, which includes a dial and the exchange of both nodes' tickets.
const PROOF_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum number of proofs that a host requests from one peer at a time.
const PROOFS_MAX: usize = 32;

/// The names that a peer has reported for groups.
type Names = BTreeMap<GroupId, Name>;

impl Network {
    /// Makes this node a member of every collection of type `C` whose name starts with `prefix`.
    ///
    /// Use this method for collections that the application opens on demand, such as one for each
    /// tenant. Without it, such a collection is stored only on the nodes that have opened it. Call
    /// it once on every node, immediately after the node has started.
    ///
    /// The node joins the existing collections before it becomes
    /// [ready](crate::monitoring::MetricsSnapshot::not_ready), and joins further ones when another
    /// node creates them. It never creates a collection itself. It ignores a collection of another
    /// kind, or with other secrets than those in `config`, and one whose id has
    /// [no name](crate::collections::CollectionName). Unless it stores a collection, it joins only
    /// after a member has proved the secrets and the required tickets.
    ///
    /// The application opens a hosted collection as usual. The handle shares the running replica,
    /// so opening it again is cheap. Opening a collection of this kind with these secrets under
    /// `prefix` fails if its type or its settings differ from the declared ones.
    ///
    /// Whether a collection requires tickets is fixed at its creation. If `config` disagrees with a
    /// collection that the node stores, the node logs that error and is not ready.
    ///
    /// Any node can claim to store a collection. If `config` has neither secrets nor required
    /// tickets, any node of the network can therefore make a host join up to its limit of 512
    /// groups. If another node writes a key that the host cannot decode, the host's replica stops,
    /// and its node is not ready.
    ///
    /// # Errors
    /// Fails if `config` is invalid, has a write verifier without the write secret, or is durable
    /// although the node has no data directory. Fails with
    /// [`AlreadyExists`](ErrorKind::AlreadyExists) if `prefix` overlaps another declaration for the
    /// same kind and secrets, or if a group under it is open with another type or other settings.
    /// The error is [`Incompatible`](ErrorKind::Incompatible) if only one of them requires tickets.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::collections::{CollectionConfig, Map};
    ///
    /// type Settings = Map<String, String>;
    /// let config = CollectionConfig::default();
    /// network.host::<Settings>("tenant/", config.clone())?;
    ///
    /// // Later, when a request arrives:
    /// let settings = Settings::builder(&network, "tenant/acme").with_config(config);
    /// let settings = settings.online_writer().await?;
    /// # Ok(()) }
    /// ```
    pub fn host<C: Collection>(
        &self,
        prefix: impl Into<String>,
        config: CollectionConfig,
    ) -> Result<(), Error> {
        let contents = HostedType::Collection(CollectionType::of::<C>());
        self.start_hosting(prefix.into(), contents, config)
    }

    /// Makes this node a member of every [log](crate::logs::Log) whose name starts with `prefix`.
    ///
    /// The behaviour is that of [`host`](Self::host). The logs may have any message type. A log
    /// that this node creates has the limits of `retention`, unless its builder sets others.
    ///
    /// Until the node opens a hosted log with a type, it cannot check the messages of that log's
    /// clients, and accepts all of them.
    ///
    /// # Errors
    /// Fails if `config` is invalid, has a write verifier without the write secret, or is durable
    /// although the node has no data directory. Fails with
    /// [`AlreadyExists`](ErrorKind::AlreadyExists) if `prefix` overlaps another declaration for the
    /// same kind and secrets, or if a group under it is open with another type or other settings.
    /// The error is [`Incompatible`](ErrorKind::Incompatible) if only one of them requires tickets.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// use smalti::collections::CollectionConfig;
    /// use smalti::groups::Retention;
    ///
    /// let config = CollectionConfig::default();
    /// network.host_logs("audit/", config, Retention::default().max_messages(1_000_000))?;
    /// # Ok(()) }
    /// ```
    pub fn host_logs(
        &self,
        prefix: impl Into<String>,
        config: CollectionConfig,
        retention: Retention,
    ) -> Result<(), Error> {
        self.start_hosting(prefix.into(), HostedType::Log(retention), config)
    }

    /// Returns the groups that the nodes in the catalog store, including those of collections and
    /// logs, in the order of their ids.
    ///
    /// The names of the groups that this node has not joined are requested from their members. The
    /// call waits at most 3 s for each unreachable member that it tries. The result is eventually
    /// consistent, and lacks a group whose members have all stopped.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) {
    /// let names = network.list_groups().await.into_iter().filter_map(|group| group.name);
    /// let tenants: Vec<_> = names.filter(|name| name.starts_with("tenant/")).collect();
    /// # }
    /// ```
    pub async fn list_groups(&self) -> Vec<ListedGroup> {
        let groups = self.groups();
        let members = groups
            .context()
            .members_by_group(&self.discovery().catalog());
        let mut names = Names::from_iter(
            groups
                .table()
                .list()
                .iter()
                .map(|it| (it.group, it.name.clone())),
        );
        for attempt in 0..REFUTATIONS_MAX {
            let mut requests: BTreeMap<PeerId, Vec<GroupId>> = BTreeMap::new();
            for (group, peers) in members.iter().filter(|it| !names.contains_key(it.0)) {
                if let Some(peer) = peers.get(attempt) {
                    requests.entry(*peer).or_default().push(*group);
                }
            }
            let request = |(peer, wanted)| request_names(groups, &self.0.connections, peer, wanted);
            let answers = join_all(requests.into_iter().map(request)).await;
            names.extend(answers.into_iter().flatten().flatten());
        }
        let listed = |(group, members)| ListedGroup {
            group,
            name: names.remove(&group),
            members,
        };
        members.into_iter().map(listed).collect()
    }

    fn start_hosting(
        &self,
        prefix: String,
        contents: HostedType,
        config: CollectionConfig,
    ) -> Result<(), Error> {
        if prefix.len() > NAME_LEN_MAX {
            return Err(invalid_input(format!(
                "the prefix of a host exceeds the maximum of {NAME_LEN_MAX} bytes"
            )));
        }
        let host = GroupHost {
            groups: self.groups().clone(),
            connections: self.0.connections.clone(),
            prefix,
            contents,
            config,
            hosted: BTreeMap::new(),
            refutations: BTreeMap::new(),
            asked: BTreeSet::new(),
            proofs: BTreeMap::new(),
            proving: BTreeMap::new(),
            misfit: None,
        };
        let replica = match contents {
            HostedType::Collection(collection) => {
                collection.hosted_replica(StoreId::from(&*host.prefix), &host.groups, &host.config)
            }
            HostedType::Log(_) => crate::logs::replica(&host.groups, &host.config),
        };
        host.builder(&host.prefix)?
            .declare_host(&host.prefix, &replica)?;
        let startup = host.groups.readiness().delay_startup();
        let builder = host.builder(&host.prefix)?;
        let verifier = MemberVerifier::new(&host.prefix, builder, replica.preference);
        let running = host.run(self.discovery().clone(), verifier, startup);
        self.groups().tasks().spawn("host groups", running);
        Ok(())
    }
}

/// Requests the names of the `wanted` groups from `peer`. Returns `None` if it does not answer.
async fn request_names(
    groups: &Groups,
    connections: &Connections,
    peer: PeerId,
    wanted: Vec<GroupId>,
) -> Option<Names> {
    let request = inspect(connections, peer, Some(wanted));
    let answer = groups
        .tasks()
        .timeout(REQUEST_TIMEOUT, "names of groups", request);
    let reports = answer.await?.ok()?.groups.into_iter();
    Some(reports.map(|report| (report.group, report.name)).collect())
}

#[derive(Clone, Copy)]
enum HostedType {
    Collection(CollectionType),
    Log(Retention),
}

/// The state of a group that a host must join, but does not store.
#[derive(Default)]
struct GroupProof {
    /// Whether a member has proved its credentials.
    is_given: bool,
    /// Whether a member with valid credentials has another storage or requirement of tickets.
    is_incompatible: bool,
    /// The number of requests so far.
    attempts: usize,
}

/// The result of a request for a proof.
struct ProofAnswer {
    peer: PeerId,
    group: GroupId,
    result: Result<(), ErrorKind>,
}

/// The task that carries out one declaration.
struct GroupHost {
    groups: Groups,
    connections: Connections,
    prefix: String,
    contents: HostedType,
    config: CollectionConfig,
    /// The groups that the declaration covers.
    hosted: Names,
    /// The other groups, each with the members that have reported an unsuitable name.
    refutations: BTreeMap<GroupId, BTreeSet<PeerId>>,
    /// The peers with a pending request.
    asked: BTreeSet<PeerId>,
    /// The hosted groups that require a proof before this node joins them.
    proofs: BTreeMap<GroupId, GroupProof>,
    /// The groups for which each peer has a pending request for a proof.
    proving: BTreeMap<PeerId, BTreeSet<GroupId>>,
    /// Keeps the node unready while a stored group is incompatible with the declaration.
    misfit: Option<ReadinessBlock>,
}

impl GroupHost {
    async fn run(mut self, discovery: Discovery, verifier: MemberVerifier, startup: StartupDelay) {
        let runtime = self.groups.tasks().runtime().clone();
        let mut watch = discovery.catalog_watch();
        let mut timer = Timer::new(runtime.clone());
        let mut ended = self.groups.table().watch_ended_members();
        let mut requests = FutureSet::default();
        let mut answers = FutureSet::default();
        let mut startup = Some(startup);
        let mut uncertainty = (false, false);
        let mut deadline = runtime.now();
        loop {
            startup.get_or_insert_with(|| self.groups.readiness().delay_startup());
            let catalog = watch.current();
            let members = self.groups.context().members_by_group(&catalog);
            self.learn_local_names(discovery.local_id(), &members);
            self.request_names(discovery.local_id(), &members, &mut requests);
            let joinable = self.select_joinable(discovery.local_id(), &members);
            self.request_proofs(&verifier, &members, &mut answers);
            let has_failed = !self.join_all(joinable).await;

            // The node cannot tell whether groups exist until it has a catalog, and their names and
            // proofs.
            let is_unknown = |it| match self.proofs.get(it) {
                Some(proof) => !proof.is_given,
                None => !self.hosted.contains_key(it) && !self.refutations.contains_key(it),
            };
            let current = (catalog.peers_count() == 0, members.keys().any(is_unknown));
            let now = runtime.now();
            if std::mem::replace(&mut uncertainty, current) != current {
                deadline = now + LEADER_TIMEOUT;
            }
            // Safety: a rollout would otherwise replace each member with a node without the data.
            let is_blocked = self
                .proofs
                .values()
                .any(|it| it.is_incompatible && !it.is_given);
            startup.take_if(|_| !is_blocked && (current == (false, false) || now >= deadline));
            let retry_at = has_failed.then(|| now + REQUEST_TIMEOUT);
            let wake_at =
                retry_at.or_else(|| (startup.is_some() && !is_blocked).then_some(deadline));
            // The application can cancel a join that the host has relied on. The host's own failed
            // join must wait for the timer.
            let member_ended = async {
                if has_failed {
                    std::future::pending().await
                } else {
                    ended.changed().await
                }
            };
            crate::select! {
                (peer, names) = requests.next() => {
                    self.asked.remove(&peer);
                    for (group, name) in names {
                        self.learn(peer, group, &name);
                    }
                },
                answer = answers.next() => {
                    if self.record_proof(&answer) {
                        deadline = runtime.now() + LEADER_TIMEOUT;
                    }
                },
                // Fails only if the node shuts down.
                changed = watch.changed() => if changed.is_err() { return },
                _ = member_ended => {},
                _ = timer.until(wake_at.map(|at| (at, "host groups"))) => {},
            }
        }
    }

    fn builder(&self, name: &str) -> Result<GroupBuilder<NoOp>, Error> {
        let (kind, retention) = match self.contents {
            HostedType::Collection(collection) => (collection.kind, Retention::default()),
            HostedType::Log(retention) => (LOG_KIND, retention),
        };
        let name = CollectionName::without_interning(name);
        let group = self.config.group(&self.groups, kind, name)?;
        Ok(group.with_retention(retention).hosted())
    }

    /// Records that `peer` reports `name` for `group`.
    fn learn(&mut self, peer: PeerId, group: GroupId, name: &str) {
        // Any node can report any name. The id of a group is a hash of its keys, so an equal id
        // proves that the group has this name, the declared kind and the declared secrets.
        let id_of = |name| self.builder(name)?.group_id();
        if name.len() <= NAME_LEN_MAX && name.starts_with(&self.prefix) && id_of(name) == Ok(group)
        {
            tracing::debug!(group = name, "found a group to host");
            self.hosted.insert(group, name.into());
        } else {
            self.refutations.entry(group).or_default().insert(peer);
        }
    }

    /// Learns the names of this node's own groups, and forgets the groups that have disappeared.
    fn learn_local_names(&mut self, local: PeerId, members: &BTreeMap<GroupId, Vec<PeerId>>) {
        let dormant = self.groups.table().dormant_groups().into_iter();
        let mut own: BTreeMap<_, _> = dormant.map(|(group, it)| (group, it.name)).collect();
        own.extend(
            self.groups
                .table()
                .list()
                .iter()
                .map(|it| (it.group, it.name.clone())),
        );
        let exists = |group: &GroupId| own.contains_key(group) || members.contains_key(group);
        self.hosted.retain(|group, _| exists(group));
        self.refutations.retain(|group, _| exists(group));
        for (group, name) in &own {
            if self.wants_name(group, &local) {
                self.learn(local, *group, name);
            }
        }
    }

    fn wants_name(&self, group: &GroupId, peer: &PeerId) -> bool {
        let is_refuted =
            |peers: &BTreeSet<_>| peers.contains(peer) || peers.len() >= REFUTATIONS_MAX;
        !self.hosted.contains_key(group) && !self.refutations.get(group).is_some_and(is_refuted)
    }

    fn request_names(
        &mut self,
        local: PeerId,
        members: &BTreeMap<GroupId, Vec<PeerId>>,
        requests: &mut FutureSet<'static, (PeerId, Names)>,
    ) {
        let mut wanted: BTreeMap<PeerId, Vec<GroupId>> = BTreeMap::new();
        for (group, peers) in members {
            let may_ask = |peer: &&PeerId| **peer != local && !self.asked.contains(peer);
            for peer in peers
                .iter()
                .filter(may_ask)
                .filter(|it| self.wants_name(group, it))
            {
                wanted.entry(*peer).or_default().push(*group);
            }
        }
        for (peer, wanted) in wanted {
            self.asked.insert(peer);
            let groups = self.groups.clone();
            let connections = self.connections.clone();
            requests.push(Box::pin(async move {
                let runtime = groups.tasks().runtime();
                let retry_at = runtime.now() + REQUEST_TIMEOUT;
                let names = request_names(&groups, &connections, peer, wanted.clone()).await;
                let mut names = names.unwrap_or_default();
                names.retain(|group, _| wanted.contains(group));
                if names.is_empty() {
                    runtime.sleep_until(retry_at, "names of groups").await;
                }
                (peer, names)
            }));
        }
    }

    /// Returns the hosted groups that this node must join now, and notes those that need a proof.
    fn select_joinable(
        &mut self,
        local: PeerId,
        members: &BTreeMap<GroupId, Vec<PeerId>>,
    ) -> Vec<Name> {
        // After a restart of all nodes, no member announces a group that cannot run passively.
        // Unless its hosts resume it, new nodes never receive it, and it is lost with the old
        // disks.
        let dormant = self.groups.table().dormant_groups();
        // A proof lasts only until the join, because the group may be deleted afterwards.
        let mut proofs = std::mem::take(&mut self.proofs);
        let mut joinable = Vec::new();
        for (group, name) in &self.hosted {
            let listed = members.get(group);
            // A passive member that is not announced may store only the record of a deletion.
            let is_stored =
                dormant.contains_key(group) || listed.is_some_and(|it| it.contains(&local));
            if !(is_stored || listed.is_some()) || !self.groups.table().needs_host(*group) {
                continue;
            }
            // Safety: a node without credentials could otherwise use up the groups of this node.
            if !is_stored && !mutant!(self.groups.default_config(), HostSkipsProof) {
                let proof = proofs.remove(group).unwrap_or_default();
                if !self.proofs.entry(*group).or_insert(proof).is_given {
                    continue;
                }
            }
            joinable.push(name.clone());
        }
        joinable
    }

    /// Requests the missing proofs from all listed members, so that none of them can delay a join.
    fn request_proofs(
        &mut self,
        verifier: &MemberVerifier,
        members: &BTreeMap<GroupId, Vec<PeerId>>,
        answers: &mut FutureSet<'static, ProofAnswer>,
    ) {
        let missing = self.proofs.iter().filter(|(_, proof)| !proof.is_given);
        let mut missing = Vec::from_iter(missing.map(|(group, proof)| (proof.attempts, *group)));
        // Groups whose proofs keep failing must not occupy the requests to a peer.
        missing.sort_unstable();
        for (_, group) in missing {
            for &peer in &members[&group] {
                let pending = self.proving.entry(peer).or_default();
                if pending.len() < PROOFS_MAX && pending.insert(group) {
                    self.proofs.entry(group).or_default().attempts += 1;
                    answers.push(self.request_proof(verifier.clone(), peer, group));
                }
            }
        }
    }

    /// Requests one proof. The future of a failed request includes the pause before the next one.
    fn request_proof(
        &self,
        verifier: MemberVerifier,
        peer: PeerId,
        group: GroupId,
    ) -> BoxFuture<'static, ProofAnswer> {
        let name = self.hosted[&group].clone();
        let builder = self.builder(&name);
        let tasks = self.groups.tasks().clone();
        Box::pin(async move {
            let retry_at = tasks.runtime().now() + REQUEST_TIMEOUT;
            let request = async { verifier.verify(peer, builder?).await };
            let result = tasks
                .timeout(PROOF_TIMEOUT, "proof of a member", request)
                .await;
            match &result {
                Some(Err(error)) if error.kind() == ErrorKind::Incompatible => {
                    warn_limited!(tasks, group = %name, %error, "failed to host a group; retrying");
                }
                _ => tracing::debug!(group = %name, peer = %peer.short(), ?result, "proof ended"),
            }
            let result = result.map_or(Err(ErrorKind::TimedOut), |it| {
                it.map_err(|error| error.kind())
            });
            if result.is_err() {
                tasks
                    .runtime()
                    .sleep_until(retry_at, "proof of a member")
                    .await;
            }
            ProofAnswer {
                peer,
                group,
                result,
            }
        })
    }

    /// Records the end of a request. Returns whether it is the first proof of its group.
    fn record_proof(&mut self, answer: &ProofAnswer) -> bool {
        self.proving
            .entry(answer.peer)
            .or_default()
            .remove(&answer.group);
        self.proving.retain(|_, pending| !pending.is_empty());
        let Some(proof) = self.proofs.get_mut(&answer.group) else {
            return false;
        };
        proof.is_incompatible |= answer.result == Err(ErrorKind::Incompatible);
        answer.result.is_ok() && !std::mem::replace(&mut proof.is_given, true)
    }

    /// Joins the groups with these names. Returns `false` if a join has failed.
    async fn join_all(&mut self, names: Vec<Name>) -> bool {
        let mut has_succeeded = true;
        let mut has_misfit = false;
        for name in &names {
            match self.join(name).await {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::Stopped => {}
                Err(error) => {
                    let tasks = self.groups.tasks();
                    let group = name;
                    warn_limited!(tasks, %group, %error, "failed to host a group; retrying");
                    has_succeeded = false;
                    has_misfit |= error.kind() == ErrorKind::Incompatible;
                }
            }
        }
        // A rollout must not continue to the next node, which would stop serving the group too.
        self.misfit = has_misfit.then(|| self.groups.readiness().block());
        has_succeeded
    }

    async fn join(&self, name: &str) -> Result<(), Error> {
        let id = StoreId::from(name);
        let group = self.builder(name)?;
        let config = &self.config;
        match self.contents {
            HostedType::Collection(collection) => {
                collection.host(id, &self.groups, group, config).await
            }
            HostedType::Log(retention) => {
                let joined = crate::logs::join(&self.groups, group, config, retention, None);
                joined.await.map(drop)
            }
        }
    }
}
