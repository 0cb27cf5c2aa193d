//! The roles of child processes, and the JSON lines that they exchange with the parent process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::runtime::Builder;
use tokio::sync::mpsc;

use crate::consumer::Received;
use crate::node::{self, member};
use crate::system::Service;
use crate::values::State;
use crate::workload::{Client, Outcome, Workload};
use crate::{Result, etcd, nats};

/// The distance between the first request numbers of two clients, so that they use different keys.
const CLIENT_STRIDE: u64 = 1_009;

/// The cluster to which a child process connects.
#[derive(Serialize, Deserialize)]
pub(crate) enum Target {
    /// The address of a bootstrap peer.
    Smalti(String),
    /// The address of the bootstrap peer that the CLI receives.
    SmaltiCli(String),
    Etcd(Vec<SocketAddr>),
    Nats(Vec<SocketAddr>),
}

/// The task of a child process that runs this binary.
#[derive(Serialize, Deserialize)]
pub(crate) enum Role {
    Member(member::Config),
    /// A Smalti node that answers calls.
    Handler,
    /// A client of this NATS server that answers requests.
    Responder(SocketAddr),
    /// This number of clients that run workloads.
    Clients(Target, Service, usize),
    /// A client of the map that is connected to a follower of etcd or NATS.
    FollowerClient(Target),
    Consumer(Target, Service),
    /// Holds the state in a `BTreeMap`, as the baseline for memory usage.
    Baseline(State),
}

impl Role {
    /// The flag that precedes the role on the command line.
    pub(crate) const FLAG: &'static str = "--role";

    /// Returns the command that starts this binary with this role.
    pub(crate) fn command(&self) -> Result<std::process::Command> {
        let mut command = std::process::Command::new(std::env::current_exe()?);
        command.arg(Self::FLAG).arg(serde_json::to_string(self)?);
        Ok(command)
    }

    /// Runs the role that `json` describes, until the parent process ends.
    pub(crate) fn run(json: &str) -> Result<()> {
        let role: Self = serde_json::from_str(json)?;
        let mut builder = match role {
            Self::Member(_)
            | Self::Handler
            | Self::Clients(Target::Smalti(_), ..)
            | Self::Consumer(Target::Smalti(_), _) => Builder::new_multi_thread(),
            _ => Builder::new_current_thread(),
        };
        let runtime = builder.enable_all().build()?;
        let commands = Commands::from_stdin();
        // A spawned task runs on a worker thread, like the tasks of an application.
        runtime.block_on(runtime.spawn(role.perform(commands)))?
    }

    async fn perform(self, commands: Commands) -> Result<()> {
        match self {
            Self::Member(config) => member::run(config, commands).await,
            Self::Handler => node::messaging::respond().await,
            Self::Responder(server) => nats::messaging::respond(server).await,
            Self::Clients(target, service, count) => match target {
                Target::Smalti(peer) => node::run_clients(service, &peer, count, commands).await,
                Target::SmaltiCli(peer) => node::cli::run_client(peer, commands).await,
                Target::Etcd(servers) => etcd::run_clients(&servers, count, commands).await,
                Target::Nats(servers) => nats::run_clients(service, servers, count, commands).await,
            },
            Self::FollowerClient(target) => match target {
                Target::Smalti(_) | Target::SmaltiCli(_) => {
                    Err("a client of Smalti selects its own gateway".into())
                }
                Target::Etcd(servers) => etcd::run_follower_client(&servers, commands).await,
                Target::Nats(servers) => nats::run_follower_client(&servers, commands).await,
            },
            Self::Consumer(target, service) => match target {
                Target::Smalti(peer) => node::run_consumer(service, &peer, commands).await,
                Target::SmaltiCli(_) => Err("the CLI has no consumer".into()),
                Target::Etcd(servers) => etcd::watch(&servers, commands).await,
                Target::Nats(servers) => nats::run_consumer(service, servers, commands).await,
            },
            Self::Baseline(state) => {
                let _map = std::hint::black_box(state.to_map());
                Report::Ready(String::new()).send();
                std::future::pending().await
            }
        }
    }
}

/// A message from the parent process to a child.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Run(Workload),
    /// Allows the running workload to end. See [`Workload::awaits_finish`].
    Finish,
    /// Requests a report from a consumer once it has received this number of messages.
    Expect(u64),
}

/// A message from a child to the parent process.
#[derive(Serialize, Deserialize)]
pub(crate) enum Report {
    /// The child has started. A Smalti member includes its address, and a client of etcd or
    /// JetStream names the leader. A consumer of a log names its source, and repeats the report if
    /// the source changes.
    Ready(String),
    Status(member::Status),
    Done(Outcome),
    Received(Received),
}

impl Report {
    pub(crate) fn send(&self) {
        let line = serde_json::to_string(self).expect("a report can always be encoded");
        println!("{line}");
    }
}

/// The commands that a child receives.
pub(crate) struct Commands {
    receiver: mpsc::Receiver<Command>,
    may_finish: Arc<AtomicBool>,
}

impl Commands {
    /// Starts a thread that reads the commands, and exits the process at the end of the input.
    fn from_stdin() -> Self {
        let (sender, receiver) = mpsc::channel(1);
        let may_finish = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&may_finish);
        std::thread::spawn(move || {
            for line in std::io::stdin().lines().map_while(std::io::Result::ok) {
                let command = serde_json::from_str(&line).expect("the parent is the same binary");
                let is_finish = matches!(command, Command::Finish);
                flag.store(is_finish, Ordering::Relaxed);
                if !is_finish {
                    // Fails only if the role has failed, and the main thread reports that error.
                    let _ = sender.blocking_send(command);
                }
            }
            std::process::exit(0);
        });
        Self {
            receiver,
            may_finish,
        }
    }

    /// Waits for the next command other than [`Command::Finish`].
    pub(crate) async fn recv(&mut self) -> Option<Command> {
        self.receiver.recv().await
    }

    /// Runs each workload on all `clients` simultaneously, and reports the combined outcome.
    pub(crate) async fn serve(mut self, clients: Vec<impl Client>) -> Result<()> {
        let mut clients = Vec::from_iter(clients.into_iter().map(|client| (client, 0)));
        while let Some(Command::Run(mut workload)) = self.recv().await {
            let mut runs = Vec::new();
            for (client, next_id) in &mut clients {
                runs.push(workload.run(client, next_id, &self.may_finish));
                workload.first += CLIENT_STRIDE;
            }
            let outcome = try_join_all(runs).await?.into_iter().reduce(Outcome::merge);
            Report::Done(outcome.ok_or("the process has no client")?).send();
        }
        Ok(())
    }
}
