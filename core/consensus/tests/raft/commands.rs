//! Interprets the commands of a script. Only commands deliver messages or advance time.

mod jobs;
mod trace;
mod wires;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use smalti_base::id::{Digest, GroupId, Incarnation};
use smalti_base::testing::Adapter;
use smalti_base::time::{Duration, WallTime};
use smalti_consensus::backup::RestoreStep;
use smalti_consensus::config::{Config, InternalSettings, LeadershipPreference, Storage};
use smalti_consensus::driver::{CallId, Creation, Input, ReadId, Role};
use smalti_consensus::entries::{CommandsBuilder, RULES_RELEASE};
use smalti_consensus::ids::{Index, LocalName, NodeName, Term, Zone};
use smalti_consensus::testing::{
    Boot, Cluster, Harness, Hooks, Image, LedgerOptions, List, MemberBehavior, peer,
};

use self::trace::{Detail, Trace};
use crate::raft::names::{self, Names, name};
use crate::raft::show::list;
use crate::raft::words::{number, numbers, time, value};

/// The deadline of `leave` and `shutdown`, which equals the default of a node.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// The state of a running script.
pub(crate) struct Interpreter {
    cluster: Cluster<Trace>,
    config: Config,
    /// The latest release of the rules that newly started members support.
    supported_release: u16,
    /// Whether newly started members discard the writes of an in-memory loser, as leases do.
    discards_on_conflict: bool,
    /// The signature of the application state machine of newly started members.
    machine: u8,
    /// The number of events that newly started members emit for one command.
    events_per_command: i8,
    max_events: Option<u64>,
    /// The nodes that have been started, each with the last backup of its disk.
    backups: BTreeMap<usize, Image>,
    observers: BTreeSet<usize>,
}

/// The result of a command. An error means that the script is invalid.
type CommandResult = Result<(), String>;

impl Interpreter {
    /// Creates an interpreter without members. The `config` command modifies `config`.
    pub(crate) fn new(config: Config) -> Self {
        let expected = LedgerOptions { is_canonical: true };
        let harness = Harness::new(expected, MemberBehavior::Misconfigured);
        Self {
            cluster: Cluster::new(harness, Trace::default()),
            config,
            supported_release: RULES_RELEASE,
            discards_on_conflict: false,
            machine: 0,
            events_per_command: 1,
            max_events: None,
            backups: BTreeMap::new(),
            observers: BTreeSet::new(),
        }
    }

    /// Returns and clears the trace.
    pub(crate) fn take_trace(&mut self) -> String {
        let text = &mut self.cluster.hooks.text;
        if text.is_empty() {
            text.push_str("ok\n");
        }
        std::mem::take(text)
    }

    /// Runs one command.
    pub(crate) fn command(&mut self, line: &str) -> CommandResult {
        self.dispatch(line)?;
        self.cluster.check_acknowledged();
        Ok(())
    }

    fn dispatch(&mut self, line: &str) -> CommandResult {
        let mut words: Vec<&str> = line.split_whitespace().collect();
        let name = words.remove(0);
        self.cluster.hooks.detail = match name {
            "run" | "start" | "restart" | "bond" | "unbond" | "hear" | "miss" | "many" => {
                Detail::Events
            }
            _ => Detail::All,
        };
        words.retain(|word| match *word {
            "quiet" => {
                self.cluster.hooks.detail = Detail::Nothing;
                false
            }
            "full" => {
                self.cluster.hooks.detail = Detail::All;
                false
            }
            _ => true,
        });
        match name {
            "config" => self.configure(&words),
            "start" | "restart" => self.start(&words),
            "crash" => self.crash(&words),
            "wipe" => self.wipe(&words),
            "backup" | "restore" => self.backup_or_restore(name, &words),
            "bond" | "unbond" => self.bond(name, &words),
            "hear" | "miss" => self.set_reachable(name == "hear", &words),
            "deliver" | "drop" | "duplicate" => self.deliver_some(name, &words),
            "flight" => self.show_flight(&words),
            "hold" => self.add_rule(&words, true),
            "cut" => self.add_rule(&words, false),
            "release" => {
                self.cluster.hooks.held.clear();
                Ok(())
            }
            "heal" => {
                self.cluster.hooks.cut.clear();
                Ok(())
            }
            "hello" => {
                self.cluster.hooks.shows_hello = words.first() == Some(&"shown");
                Ok(())
            }
            "stall" | "unstall" | "persist" | "failwrite" => self.disk(name, &words),
            "defer" | "finish" | "failjob" | "failafter" => self.jobs(name, &words),
            "failchunk" => self.fail_chunk(&words),
            "damage" | "lose" | "events" => self.events(name, &words),
            "corrupt" | "space" | "damaged" => self.storage(name, &words),
            "settle" => {
                self.cluster.settle();
                Ok(())
            }
            "run" => self.run(&words),
            "advance" => self.advance(&words),
            "paused" => self.report_pause(&words),
            "execute" | "giveup" | "read" => self.calls(name, &words),
            "many" => self.many(&words),
            "restorestep" => self.each(&words, Self::restore_step),
            "transfer" => self.transfer(&words),
            "prefer" => self.prefer(&words),
            "open" | "close" => self.each(&words, |it, node| {
                it.input(node, [Input::Standby(name == "close")])
            }),
            "interm" => self.execute_in_term(&words),
            "leave" | "depart" | "recover" | "delete" => {
                let deadline = self.cluster.now + SHUTDOWN_TIMEOUT;
                let input = || match name {
                    "recover" => Input::Recover,
                    "depart" => Input::Depart,
                    "delete" => Input::DeleteBy(deadline),
                    _ => Input::LeaveBy(deadline),
                };
                self.each(&words, |this, node| this.input(node, [input()]))
            }
            "remove" => {
                let [leader, removed] = words[..] else {
                    return Err("remove requires the leader and the failed voter".to_owned());
                };
                let removed = peer(number(removed)?);
                self.input(number(leader)?, [Input::Remove(removed)])
            }
            "resolve" => self.resolve(&words),
            "answer" => self.each(&words, Self::answer),
            "shutdown" => {
                let deadline = self.cluster.now + SHUTDOWN_TIMEOUT;
                self.each(&words, |this, node| {
                    this.input(node, [Input::ShutDownBy(deadline)])
                })
            }
            "manual" | "automatic" | "create" | "confirm" => self.creation(name, &words),
            "status" | "log" | "state" | "voters" | "ready" | "disk" | "stored" => {
                self.show(name, &words)
            }
            _ => Err(format!("unknown command {name}")),
        }
    }

    /// Calls `act` for each named node, or for all running nodes if none is named.
    fn each(
        &mut self,
        words: &[&str],
        mut act: impl FnMut(&mut Self, usize) -> CommandResult,
    ) -> CommandResult {
        let nodes = match words {
            [] => self.cluster.running(),
            _ => self.started(words)?,
        };
        nodes.into_iter().try_for_each(|node| act(self, node))
    }

    /// Returns the named nodes. Fails if one of them has never been started.
    fn started(&self, words: &[&str]) -> Result<Vec<usize>, String> {
        let nodes = numbers(words)?;
        match nodes.iter().find(|node| !self.backups.contains_key(node)) {
            Some(node) => Err(format!("{} was never started", name(*node))),
            None => Ok(nodes),
        }
    }

    /// Runs one step of a node. Fails if the node is down.
    fn input(&mut self, node: usize, inputs: impl IntoIterator<Item = Input>) -> CommandResult {
        self.require_up(node)?;
        self.cluster.inputs(node, inputs);
        Ok(())
    }

    fn require_up(&self, node: usize) -> CommandResult {
        let is_up = self.cluster.is_up(node).then_some(());
        is_up.ok_or_else(|| format!("{} is not up", name(node)))
    }

    // ---- Members ----

    fn configure(&mut self, words: &[&str]) -> CommandResult {
        let config = &mut self.config;
        for word in words {
            let (key, value) = word.split_once('=').ok_or("expected key=value")?;
            let count = || value.parse::<u64>().map_err(|error| error.to_string());
            match key {
                "heartbeat" => config.heartbeat_interval = time(value)?,
                "heartbeat_jitter" => config.heartbeat_jitter = time(value)?,
                "max_missed_heartbeats" => config.max_missed_heartbeats = count()? as u32,
                "election_timeout" => config.election_timeout = time(value)?,
                "election_timeout_jitter" => config.election_timeout_jitter = time(value)?,
                "forward_timeout" => config.forward_timeout = time(value)?,
                "fetch_batch_size" => config.fetch_batch_size = count()? as u32,
                "fetch_timeout" => config.fetch_timeout = time(value)?,
                "snapshot_request_timeout" => config.snapshot_request_timeout = time(value)?,
                "snapshot_ttl" => config.snapshot_ttl = time(value)?,
                "query_timeout" => config.query_timeout = time(value)?,
                "max_voters" => config.max_voters = count()? as u32,
                "min_voters" => config.min_voters = count()? as u32,
                "snapshot_interval" => config.snapshot_interval = count()?,
                "log_window" => *config.log_window_mut() = count()?,
                "sessions_max" => *config.sessions_max_mut() = count()? as u32,
                "session_bytes_max" => *config.session_bytes_max_mut() = count()? as u32,
                "recover_after" => config.recover_after = Some(time(value)?),
                "storage" if value == "durable" => config.storage = Storage::Durable,
                "storage" if value == "memory" => config.storage = Storage::InMemory,
                "members" if value == "byzantine" => {
                    self.cluster.harness.expect(MemberBehavior::Byzantine);
                }
                "knows" => self.supported_release = count()? as u16,
                "loser" if value == "discards" => self.discards_on_conflict = true,
                "loser" if value == "retains" => self.discards_on_conflict = false,
                "emits" => self.events_per_command = count()? as i8,
                "max_events" => self.max_events = Some(count()?),
                "inline_bytes_max" => config.inline_bytes_max = count()?,
                "blocking_apply" => config.blocking_apply = value == "true",
                "machine" => self.machine = count()? as u8,
                _ => return Err(format!("unknown setting {word}")),
            }
        }
        let valid = config.validate().and_then(|()| config.validate_storage());
        valid.map_err(|error| error.to_string())
    }

    /// Starts members from their disks, and bonds them with all running members unless `apart` is
    /// set. A `probed` member performs the readiness check. A `named` member has a node name. For
    /// such a member, `as=N` selects the name of node `nN`, and `uptime=S` sets the uptime in
    /// seconds. A `passive` member applies no entries, a `guarded` one requires tickets, and
    /// `zone=N` sets the zone.
    fn start(&mut self, words: &[&str]) -> CommandResult {
        let kinds = ["apart", "observer", "probed", "named", "passive", "guarded"];
        let [apart, observes, is_probed, is_named, is_passive, is_guarded] =
            kinds.map(|it| words.contains(&it));
        let alias = value(words, "as")?;
        let uptime = value(words, "uptime")?.unwrap_or(0);
        for word in words
            .iter()
            .filter(|word| !kinds.contains(word) && !word.contains('='))
        {
            let node = number(word)?;
            if self.cluster.is_up(node) {
                return Err(format!("{word} is up"));
            }
            self.backups.entry(node).or_default();
            let starts = u64::from(self.cluster.node_mut(node).starts());
            let rng = ChaCha8Rng::seed_from_u64((node as u64 + 1) * 1_000 + starts + 1);
            let group = GroupId::named("scripts");
            let state = List::default();
            let state = state.with_signature(self.machine);
            let state = state.with_events_per_command(self.events_per_command);
            let mut boot = Boot::new(group, peer(node), self.config.clone(), state, rng);
            boot.options.supported_release = self.supported_release;
            boot.options.discards_on_conflict = self.discards_on_conflict;
            boot.options.retention.messages = self.max_events;
            boot.options.checks_readiness = is_probed;
            boot.options.is_passive = is_passive;
            boot.options.requires_tickets = is_guarded;
            boot.options.zone = value(words, "zone")?.map(|zone| Zone::of(&zone.to_string()));
            boot.identity.name = is_named.then(|| LocalName {
                name: NodeName::of(&alias.unwrap_or(node + 1).to_string()),
                since: self.cluster.now - Duration::from_secs(uptime as u64),
            });
            if observes {
                self.observers.insert(node);
            }
            if self.observers.contains(&node) {
                boot.identity.preference = LeadershipPreference::Observer;
            }
            if let Err(error) = self.cluster.start(boot) {
                let line = format!("  {word} does not start: {error}");
                self.cluster.hooks.line(Detail::Events, &line);
            } else if !apart {
                self.cluster.connect(node);
            }
        }
        Ok(())
    }

    /// Crashes members. Unsynced writes are lost, except for the oldest `written=N`.
    fn crash(&mut self, words: &[&str]) -> CommandResult {
        let written = value(words, "written")?.unwrap_or(0);
        for node in self.started(words)? {
            self.cluster.crash(node, written);
            let Cluster { network, hooks, .. } = &mut self.cluster;
            network.lose(|it| it.to == node && !hooks.holds(it));
            self.cluster.disconnect(node);
        }
        Ok(())
    }

    /// Replaces the disks of crashed nodes with empty ones. The nodes keep their keys.
    fn wipe(&mut self, words: &[&str]) -> CommandResult {
        for node in self.started(words)? {
            self.cluster.node_mut(node).disk.image = Image::default();
        }
        Ok(())
    }

    /// Backs up disks, or rolls them back to their backups.
    fn backup_or_restore(&mut self, command: &str, words: &[&str]) -> CommandResult {
        for node in self.started(words)? {
            if command == "backup" {
                let image = self.cluster.node(node).disk.image.clone();
                self.backups.insert(node, image);
            } else {
                let image = self.backups[&node].clone();
                self.cluster.harness.roll_back(peer(node), image);
            }
        }
        Ok(())
    }

    /// Resolves the conflict that a node reports, in favor of the `sealed` or `active` generation.
    /// A node with a stale copy always keeps the generation that has replaced it.
    fn resolve(&mut self, words: &[&str]) -> CommandResult {
        let [node, side] = words else {
            return Err("resolve requires a node, and `sealed` or `active`".to_owned());
        };
        let node = number(node)?;
        let status = self
            .cluster
            .machine(node)
            .ok_or("the node is down")?
            .status();
        if let Some(current) = status.created_again {
            return self.input(node, [Input::Resolve(current.generation)]);
        }
        let conflict = status.conflict.ok_or("the node reports no conflict")?;
        let keep = if *side == "sealed" {
            conflict.sealed
        } else {
            conflict.active
        };
        self.input(node, [Input::Resolve(keep)])
    }

    /// Lets a node that has left the group respond as a departed member.
    fn answer(&mut self, node: usize) -> CommandResult {
        let machine = self.cluster.machine(node).ok_or("the node is down")?;
        if machine.status().role != Role::Stopped {
            return Err(format!("{} has not left", name(node)));
        }
        let departed = machine.departed_member(Incarnation::from_bytes([201 + node as u8; 16]));
        self.cluster.node_mut(node).departed = departed;
        Ok(())
    }

    /// Creates or ends the bonds between all pairs of the named nodes.
    fn bond(&mut self, command: &str, words: &[&str]) -> CommandResult {
        let nodes = numbers(words)?;
        for (i, one) in nodes.iter().enumerate() {
            for other in &nodes[i + 1..] {
                for (node, with) in [(*one, *other), (*other, *one)] {
                    match command {
                        "bond" => self.cluster.bond(node, with),
                        _ => self.cluster.unbond(node, with),
                    }
                }
            }
        }
        Ok(())
    }

    /// Reports the named nodes as reachable or unreachable. All other nodes receive the report, or
    /// only node `nN` with `by=N`.
    fn set_reachable(&mut self, is_reachable: bool, words: &[&str]) -> CommandResult {
        let by = value(words, "by")?;
        for node in numbers(words)? {
            for other in self.cluster.running() {
                if other != node && by.is_none_or(|by| by == other + 1) {
                    let input = if is_reachable {
                        Input::Reachable
                    } else {
                        Input::Unreachable
                    };
                    self.cluster.input(other, input(peer(node)));
                }
            }
        }
        Ok(())
    }

    // ---- Disks ----

    fn disk(&mut self, command: &str, words: &[&str]) -> CommandResult {
        let count = value(words, "count")?.unwrap_or(usize::MAX);
        for node in self.started(words)? {
            match command {
                "stall" => {
                    self.cluster.hooks.stalled.insert(node);
                }
                "unstall" => {
                    self.cluster.hooks.stalled.remove(&node);
                    self.cluster.sync(node, usize::MAX);
                }
                "persist" => self.cluster.sync(node, count),
                _ => {
                    self.require_up(node)?;
                    self.cluster.fail_disk(node, 0);
                }
            }
        }
        Ok(())
    }

    // ---- Time ----

    /// Advances time on all nodes, and delivers messages.
    fn run(&mut self, words: &[&str]) -> CommandResult {
        self.cluster
            .run(time(words.first().ok_or("missing duration")?)?);
        Ok(())
    }

    /// Advances time without delivering messages. Only the timers of the named nodes expire.
    fn advance(&mut self, words: &[&str]) -> CommandResult {
        let (duration, nodes) = words.split_first().ok_or("missing duration")?;
        self.cluster.run_timers(time(duration)?, &numbers(nodes)?);
        Ok(())
    }

    /// `paused NODE DURATION` reports a pause of the node's process that has just ended.
    fn report_pause(&mut self, words: &[&str]) -> CommandResult {
        let [node, duration] = words else {
            return Err("paused requires a node and a duration".to_owned());
        };
        let pause = self.cluster.now - time(duration)?..self.cluster.now;
        self.input(number(node)?, [Input::Paused(pause)])
    }

    // ---- Calls ----

    fn calls(&mut self, name: &str, words: &[&str]) -> CommandResult {
        let (node, rest) = words.split_first().ok_or("missing node")?;
        let node = number(node)?;
        let mut inputs = Vec::new();
        for word in rest {
            inputs.push(match name {
                "execute" => self.execute(word),
                "giveup" => {
                    let mut calls = self.cluster.hooks.calls.iter();
                    let index = calls.position(|it| it == word).ok_or("no such call")?;
                    Input::Cancel(CallId(index as u64 + 1))
                }
                _ => {
                    let reads = &mut self.cluster.hooks.reads;
                    reads.push((*word).to_owned());
                    Input::Read(ReadId(reads.len() as u64), Duration::ZERO)
                }
            });
        }
        self.input(node, inputs)
    }

    /// `transfer LEADER [TARGET]`
    fn transfer(&mut self, words: &[&str]) -> CommandResult {
        let (node, rest) = words.split_first().ok_or("missing node")?;
        let target = numbers(rest)?.first().map(|it| peer(*it));
        self.input(number(node)?, [Input::TransferLeadership(target)])
    }

    /// `prefer NODE normal|reluctant|observer`
    fn prefer(&mut self, words: &[&str]) -> CommandResult {
        let preference = match words {
            [_, "normal"] => LeadershipPreference::Normal,
            [_, "reluctant"] => LeadershipPreference::Reluctant { factor: 100 },
            [_, "observer"] => LeadershipPreference::Observer,
            _ => return Err("prefer requires a node and a preference".to_owned()),
        };
        self.input(number(words[0])?, [Input::SetPreference(preference)])
    }

    /// `interm NODE COMMAND term=TERM`
    fn execute_in_term(&mut self, words: &[&str]) -> CommandResult {
        let ([node, command, _], Some(term)) = (words, value(words, "term")?) else {
            return Err("interm requires a node, a command and a term".to_owned());
        };
        let mut commands = CommandsBuilder::default();
        commands.push(command.as_bytes());
        let calls = &mut self.cluster.hooks.calls;
        calls.push(Bytes::copy_from_slice(command.as_bytes()));
        let call = CallId(calls.len() as u64);
        let input = Input::ExecuteInTerm(Term(term as u64), call, commands.take());
        self.input(number(node)?, [input])
    }

    /// Submits the first step of a restore.
    fn restore_step(&mut self, node: usize) -> CommandResult {
        let after = 0;
        let bytes = Bytes::new();
        let step = RestoreStep::Part { after, bytes }.command();
        let calls = &mut self.cluster.hooks.calls;
        calls.push(Bytes::from_static(b"restore"));
        let call = CallId(calls.len() as u64);
        self.input(node, [Input::ExecuteMany(call, step)])
    }

    /// Returns the input for a command. The word is either the command itself or `name*len`, which
    /// pads `name` to `len` bytes.
    fn execute(&mut self, word: &str) -> Input {
        let command = match word.split_once('*') {
            Some((name, len)) => {
                let len = len.parse().unwrap_or(0);
                let mut bytes = name.as_bytes().to_vec();
                bytes.resize(len, b'.');
                Bytes::from(bytes)
            }
            None => Bytes::copy_from_slice(word.as_bytes()),
        };
        let calls = &mut self.cluster.hooks.calls;
        calls.push(command.clone());
        Input::Execute(CallId(calls.len() as u64), command)
    }

    /// Executes the commands `x1`, `x2` and so on in separate turns, and delivers all messages
    /// after each.
    fn many(&mut self, words: &[&str]) -> CommandResult {
        let [node, prefix, count] = words else {
            return Err("many requires a node, a prefix and a count".to_owned());
        };
        let count: u64 = count.parse().map_err(|_| "invalid count".to_owned())?;
        let node = number(node)?;
        self.cluster.hooks.detail = Detail::Nothing;
        for i in 1..=count {
            let input = self.execute(&format!("{prefix}{i}"));
            self.input(node, [input])?;
            self.cluster.settle();
        }
        Ok(())
    }

    /// Acts as the bootstrap quorum. `manual` makes the named nodes wait for explicit `create` and
    /// `confirm` commands, and `automatic` reverts that. `create` accepts the `epoch=N` that the
    /// bootstrap peers would assign after deletions.
    fn creation(&mut self, command: &str, words: &[&str]) -> CommandResult {
        let epoch = value(words, "epoch")?;
        for node in numbers(words)? {
            match command {
                "manual" => {
                    self.cluster.manual.insert(node);
                }
                "automatic" => {
                    self.cluster.manual.remove(&node);
                }
                "create" if epoch.is_some() => {
                    let creation = Creation {
                        epoch: epoch.unwrap_or(0) as u32,
                        time: WallTime::from_micros(self.cluster.now.as_nanos() / 1_000),
                        is_restore: false,
                    };
                    self.input(node, [Input::Create(creation)])?;
                }
                "create" => self.require_up(node).map(|()| self.cluster.create(node))?,
                _ => self.require_up(node).map(|()| self.cluster.confirm(node))?,
            }
        }
        Ok(())
    }

    // ---- Inspection ----

    fn show(&mut self, subject: &str, words: &[&str]) -> CommandResult {
        self.each(words, |this, node| {
            let mut names = std::mem::take(&mut this.cluster.hooks.names);
            let line = match subject {
                "disk" => this.describe_disk(node),
                "stored" => this.describe_stored_entries(node),
                _ => this.describe_member(subject, node, &mut names),
            };
            this.cluster.hooks.names = names;
            this.cluster.hooks.line(Detail::All, &line);
            Ok(())
        })
    }

    fn describe_stored_entries(&self, node: usize) -> String {
        let recovered = self.cluster.node(node).disk.image.recovered();
        let count = recovered.map_or(0, |it| it.entries.len());
        format!("{} stores {count} entries", name(node))
    }

    fn describe_disk(&self, node: usize) -> String {
        let image = &self.cluster.node(node).disk.image;
        let mut line = format!("{} log up to {}", name(node), image.last());
        if let Some(snapshot) = image.recovered().and_then(|it| it.snapshot) {
            let manifest = snapshot.manifest;
            let digests: Vec<_> = manifest.chunks.iter().map(Digest::short).collect();
            let at = names::position(manifest.position);
            write!(line, ", snapshot {at} {}", digests.join(" ")).expect("a string");
        }
        line
    }

    fn describe_member(&self, subject: &str, node: usize, names: &mut Names) -> String {
        let Some(machine) = self.cluster.machine(node) else {
            return format!("{} is down", name(node));
        };
        let status = machine.status();
        let node = name(node);
        match subject {
            "status" => names.status(&status),
            "state" => format!("{node} {}", list(machine)),
            "ready" if status.flags.is_ready && !status.flags.awaits_vote => {
                format!("{node} is ready")
            }
            "ready" => format!("{node} is not ready"),
            "voters" => {
                let voters = names.voters(status.configuration);
                match status.role {
                    Role::Leader => format!("{node} (leads): {voters}"),
                    _ => format!("{node}: {voters}"),
                }
            }
            _ => {
                let entries: Vec<_> = (status.first_retained.0..=status.last.index.0)
                    .filter_map(|index| machine.entry(Index(index)))
                    .map(|entry| names.entry(entry))
                    .collect();
                format!("{node} {}", entries.join(", "))
            }
        }
    }
}
