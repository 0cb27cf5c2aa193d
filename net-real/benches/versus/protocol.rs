//! The roles of child processes, and the JSON lines that they exchange with the parent process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};
use tokio::runtime::Builder;
use tokio::sync::mpsc;

use crate::log::{Appends, Received, Work, jetstream, node};
use crate::workload::{Client, Outcome, State, Workload};
use crate::{Result, etcd, member, nats};

/// The task of a child process that runs this binary.
#[derive(Serialize, Deserialize)]
pub(crate) enum Role {
    Member(member::Config),
    /// A client of Smalti's map or log.
    SmaltiClient {
        bootstrap: String,
        is_log: bool,
    },
    /// A client of the etcd servers at these addresses.
    EtcdClient(Vec<SocketAddr>),
    /// A client of the NATS servers at these addresses.
    NatsClient(Vec<SocketAddr>),
    /// A producer of a JetStream stream on the servers at these addresses.
    NatsProducer(Vec<SocketAddr>),
    /// A consumer of a JetStream stream on the servers at these addresses.
    NatsConsumer(Vec<SocketAddr>),
    /// A Smalti node that consumes the log, and has this bootstrap peer.
    LogConsumer(String),
    /// Holds the state in a `BTreeMap`, as the baseline for memory usage.
    Baseline(State),
}

impl Role {
    /// The flag that precedes the role on the command line.
    pub(crate) const FLAG: &'static str = "--role";

    /// Runs the role that `json` describes, until the parent process ends.
    pub(crate) fn run(json: &str) -> Result<()> {
        let role = serde_json::from_str(json)?;
        let mut builder = match role {
            Self::Member(_) | Self::SmaltiClient { .. } | Self::LogConsumer(_) => {
                Builder::new_multi_thread()
            }
            _ => Builder::new_current_thread(),
        };
        let (runtime, commands) = (builder.enable_all().build()?, Commands::from_stdin());
        // A spawned task runs on a worker thread, like the tasks of an application.
        runtime.block_on(runtime.spawn(async move {
            match role {
                Self::Member(config) => member::run(config, commands).await,
                Self::SmaltiClient { bootstrap, is_log } => {
                    member::run_client(bootstrap, is_log, commands).await
                }
                Self::EtcdClient(servers) => {
                    let client = etcd::EtcdClient::connect(&servers).await?;
                    Report::Ready(String::new()).send();
                    commands.serve(client).await
                }
                Self::NatsClient(servers) => {
                    let client = nats::NatsClient::connect(&servers).await?;
                    Report::Ready(String::new()).send();
                    commands.serve(client).await
                }
                Self::NatsProducer(servers) => jetstream::produce(servers, commands).await,
                Self::NatsConsumer(servers) => jetstream::consume(servers, commands).await,
                Self::LogConsumer(bootstrap) => node::consume(bootstrap, commands).await,
                Self::Baseline(state) => {
                    let _map = std::hint::black_box(state.to_map());
                    Report::Ready(String::new()).send();
                    std::future::pending().await
                }
            }
        }))?
    }
}

/// A message from the parent process to a child.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Run(Workload),
    /// Allows the running workload to end. See [`Workload::awaits_finish`].
    Finish,
    Append(Appends),
    Work(Work),
    /// Requests a report from a consumer once it has received this number of messages.
    Expect(u64),
}

/// A message from a child to the parent process.
#[derive(Serialize, Deserialize)]
pub(crate) enum Report {
    /// The child has started. A Smalti member includes its address, and a NATS producer names
    /// the leader. A consumer names its source, and repeats the report if the source changes.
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

    /// Runs each workload with `client`, and reports the outcome.
    pub(crate) async fn serve(mut self, mut client: impl Client) -> Result<()> {
        let mut next_id = 0;
        while let Some(Command::Run(workload)) = self.recv().await {
            let outcome = workload.run(&mut client, &mut next_id, &self.may_finish);
            Report::Done(outcome.await?).send();
        }
        Ok(())
    }
}
