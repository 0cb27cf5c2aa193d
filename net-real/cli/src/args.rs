//! Command-line arguments. The doc comments of clap items are the help text.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use smalti::SecretKey;
use smalti::discovery::BootstrapPeer;
use smalti::env::{bootstrap_peers, list_item};
use smalti::groups::Cursor;
use smalti_base::setting::address;

use crate::data::element::RangeArguments;
use crate::data::machine::QueryArguments;
use crate::data::write::WriteArguments;
use crate::data::{CollectionArguments, GetArguments, TapArguments};
use crate::derive::DerivedSetting;
use crate::group::{Action, CredentialArguments, WriteKeyArguments};
use crate::log::LogCommand;
use crate::ticket::TicketArguments;
use crate::{dashboard, secret};

/// The peers in one value of `--bootstrap`.
type BootstrapValue = Vec<BootstrapPeer>;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the command failed, inspect found a problem, or a token is invalid
  2  the command line is invalid, or the command could not join the network
     (node and dashboard exit with 1 if they fail to start)

An option can also be set with the environment variable shown next to it. SMALTI_LOG takes a
filter such as 'smalti_core=debug,quinn=info' instead of -v and -q. Logs go to standard error.";

/// Run nodes, inspect networks and manage Raft groups
///
/// Example: smalti inspect -n market -b "$NODE"
#[derive(Debug, Parser)]
#[command(name = "smalti", version, after_long_help = EXIT_CODES)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,

    // The previous names of two options. They are still declared, so that setting their environment
    // variables causes an error instead of being ignored.
    #[arg(long, short, env = "SMALTI_SECRET", global = true, hide = true)]
    secret: Option<OsString>,
    #[arg(long, env = "SMALTI_OPERATOR_SECRET", global = true, hide = true)]
    operator_secret: Option<OsString>,
}

impl Arguments {
    /// Returns an error message if a renamed option or its environment variable is set.
    pub(crate) const fn renamed_option(&self) -> Option<&'static str> {
        if self.secret.is_some() {
            Some(
                "--secret and SMALTI_SECRET are ambiguous and no longer supported; use one of:\n  \
                 --network-secret (SMALTI_NETWORK_SECRET) to admit only nodes that share a secret\n  \
                 --node-key (SMALTI_NODE_KEY) to set this node's identity, as --secret did",
            )
        } else if self.operator_secret.is_some() {
            Some(
                "--operator-secret and SMALTI_OPERATOR_SECRET were renamed; use --operator-key \
                 (SMALTI_OPERATOR_KEY) or --operator-key-file",
            )
        } else {
            None
        }
    }

    pub(crate) const fn verbosity(&self) -> Verbosity {
        let (base, flags) = match &self.command {
            Command::Node(node) => (2, node.common.logging),
            Command::Id(id) => (1, id.logging),
            Command::Secret(flags) => (1, *flags),
            Command::Inspect(inspect) => (1, inspect.observer.common.logging),
            Command::Get {
                arguments: read, ..
            }
            | Command::Watch(read) => (1, read.observer.common.logging),
            Command::Put { arguments, .. }
            | Command::Remove { arguments, .. }
            | Command::Revoke { arguments, .. }
            | Command::Append { arguments, .. }
            | Command::Execute { arguments, .. } => (1, arguments.observer.common.logging),
            Command::Query(query) => (1, query.observer.common.logging),
            Command::Tap(tap) => (1, tap.observer.common.logging),
            Command::Dashboard(dashboard) => (1, dashboard.observer.common.logging),
            Command::Group { command } => (1, command.arguments().observer.common.logging),
            Command::Log { command } => (1, command.observer().common.logging),
            Command::Ticket(ticket) => (1, ticket.logging),
            Command::Derive { .. } | Command::Options | Command::Completions { .. } => (
                0,
                LoggingFlags {
                    verbose: 0,
                    quiet: true,
                },
            ),
        };
        Verbosity { base, flags }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a bootstrap or relay node
    ///
    /// Prints the node's id and addresses, which other nodes pass to --bootstrap. The node runs
    /// until Ctrl-C or SIGTERM, and then leaves the network gracefully.
    ///
    /// Example: smalti node -n market --network-secret-file secret --listen 0.0.0.0:4433
    Node(NodeArguments),
    /// Print the id that belongs to a node key or an operator key
    ///
    /// Without a key, the command generates a new key and prints it together with its id.
    ///
    /// Example: smalti id --node-key-file operator.key
    Id(IdArguments),
    /// Generate a random secret
    ///
    /// Prints 256 random bits as 64 hexadecimal digits. Use the output as a network secret, a group
    /// secret, a node key or an operator key.
    ///
    /// Example: (umask 077; smalti secret > network.secret)
    Secret(LoggingFlags),
    /// Print a network name or a key as 64 hexadecimal digits
    ///
    /// The digits have the same effect as the exact text on standard input, including any line
    /// ending. Use them for a text that an option rejects, such as one with quotes.
    ///
    /// Example: printf %s "$SMALTI_NETWORK" | smalti derive network
    Derive {
        /// The kind of the text
        setting: DerivedSetting,
    },
    /// Show the peers, streams, groups and problems of a network
    ///
    /// TOLERATES is the number of further voters that a group can lose. Lease holders are shown
    /// only if the command has the credentials of `smalti get`.
    ///
    /// One cause is one problem, even if it affects many groups. A failed voter is listed as down
    /// for as long as a group depends on it. Any other crashed node is listed until it restarts
    /// under the same name, or for about five minutes.
    ///
    /// Example: smalti inspect -n market -b "$NODE" --json
    Inspect(InspectArguments),
    /// Print the contents of a collection as JSON lines
    ///
    /// The command is a client, which does not join the group and fetches only the requested key.
    /// The read is linearizable. It requires the collection's secret and tickets, if any.
    ///
    /// Without a quorum, the command fails unless you pass --allow-stale. A member that has crashed
    /// serves stale reads only after it has had a leader again.
    ///
    /// Example: smalti get prices bread -n market -b "$NODE"
    #[command(allow_negative_numbers = true)]
    Get {
        #[command(flatten)]
        options: GetArguments,

        #[command(flatten)]
        arguments: CollectionArguments,
    },
    /// Print a collection and then its changes as JSON lines
    ///
    /// The command requires the same credentials as `smalti get`. It runs until Ctrl-C, and
    /// continues at another member after a failure. It fails after 10 s without any member.
    ///
    /// Example: smalti watch prices -n market -b "$NODE"
    #[command(allow_negative_numbers = true)]
    Watch(CollectionArguments),
    /// Set a key of a map, an item of a set, or a cell
    ///
    /// Keys and values are JSON as `smalti get` prints it, plain strings, or - for standard input.
    /// A member rejects the write unless its types can decode them. The command requires the
    /// credentials of `smalti get`, and the write key if the collection has one. It prints the
    /// version of the collection after the write.
    ///
    /// Without KEY, the command loads JSON lines from standard input, as `smalti get` prints them.
    /// A load stops at the first line that fails, and reports which lines are stored.
    ///
    /// Example: smalti put map:prices bread 310 -n market -b "$NODE"
    #[command(allow_negative_numbers = true)]
    Put {
        /// The collection as KIND:NAME, such as map:prices, or its full id
        #[arg(value_name = "COLLECTION")]
        name: String,

        /// The key of a map, the item of a set, or the value of a cell
        #[arg(value_name = "KEY")]
        first: Option<String>,

        /// The value, if the collection is a map
        #[arg(value_name = "VALUE")]
        second: Option<String>,

        #[command(flatten)]
        arguments: WriteArguments,
    },
    /// Remove a key of a map, an item of a set, or a cell's value
    ///
    /// The command requires the same credentials as `smalti put`. It succeeds even if the key is
    /// absent, and prints whether it has removed anything.
    ///
    /// Example: smalti remove map:prices bread -n market -b "$NODE"
    #[command(allow_negative_numbers = true)]
    Remove {
        /// The collection as KIND:NAME, such as map:prices, or its full id
        #[arg(value_name = "COLLECTION")]
        name: String,

        /// The key or the item, as JSON or as a plain string; omit it for a cell
        key: Option<String>,

        #[command(flatten)]
        range: RangeArguments,

        #[command(flatten)]
        arguments: WriteArguments,
    },
    /// Revoke the lease that holds a key
    ///
    /// `smalti inspect` shows the token of each lease. The holder loses the lease at its next
    /// renewal. The key passes on once the holder has confirmed that, or after 1.25 times its TTL.
    /// The command requires the same credentials as `smalti put`, and fails if the key is free or
    /// has another holder.
    ///
    /// Example: smalti revoke leases:locks nightly 1767225600000001 -n market -b "$NODE"
    #[command(allow_negative_numbers = true)]
    Revoke {
        /// The set of leases as leases:NAME, or its full id
        #[arg(value_name = "LEASES")]
        name: String,

        /// The key, as JSON or as a plain string
        key: String,

        /// The fencing token of the lease
        token: u64,

        #[command(flatten)]
        arguments: WriteArguments,
    },
    /// Append a message to a log, and print its offset
    ///
    /// A member rejects a message that its type cannot decode. A member that only hosts the log has
    /// no type and accepts every message, even one at which the consumers stop.
    ///
    /// Without MESSAGE, the command loads JSON lines from standard input, as `smalti log read`
    /// prints them. It stops at the first line that fails, and reports which lines are stored. The
    /// key of a line takes precedence over --message-key.
    ///
    /// Example: smalti append log:orders '{"item":"bread"}' -n market -b "$NODE"
    #[command(allow_negative_numbers = true)]
    Append {
        /// The log as log:NAME, or its full id
        #[arg(value_name = "LOG")]
        name: String,

        /// The message as JSON or as a plain string, or - for standard input
        message: Option<String>,

        /// Order the message after the earlier ones with this key in consumer groups
        #[arg(long, env = "SMALTI_MESSAGE_KEY", value_name = "KEY")]
        message_key: Option<String>,

        /// Append nothing if the log has seen this id recently, by default within 2 minutes
        #[arg(long, value_name = "ID", requires = "message")]
        message_id: Option<String>,

        #[command(flatten)]
        arguments: WriteArguments,
    },
    /// Query a custom state machine, and print the result
    ///
    /// The members must call `serve_queries`. The query is the JSON of the application's type:
    /// null for (), a name for a variant without fields, or an object. The read is linearizable,
    /// and requires the same credentials as `smalti get`.
    ///
    /// Example: smalti query group:scheduler '{"Job":7}' -n market -b "$NODE"
    #[command(allow_negative_numbers = true)]
    Query(QueryArguments),
    /// Execute a command of a custom state machine
    ///
    /// A member converts the JSON to the application's type, and rejects it if a field is unknown.
    /// The command is also rejected if it requires a version that a voter lacks. It is applied at
    /// most once, and its output is printed. The credentials are those of `smalti put`.
    ///
    /// Example: smalti execute group:scheduler '{"Cancel":7}' -n market -b "$NODE"
    #[command(allow_negative_numbers = true)]
    Execute {
        /// The group as group:NAME, or its full id
        #[arg(value_name = "GROUP")]
        name: String,

        /// The command as JSON or as a plain string, or - for standard input
        command: String,

        #[command(flatten)]
        arguments: WriteArguments,
    },
    /// Print the messages of a stream as JSON lines
    ///
    /// The command is a best-effort consumer, which needs the stream's tickets. It does not bring a
    /// producer online, and misses messages if its output is slow.
    ///
    /// Example: smalti tap orders --count 10 -n market -b "$NODE"
    Tap(TapArguments),
    /// Generate keys, and issue and check tickets (JWT)
    ///
    /// Example: smalti ticket issue --key issuer.pem --node "$ID" --expires-in 12h
    Ticket(TicketArguments),
    /// Monitor a network in the browser
    ///
    /// Prints the address of the page, and runs until Ctrl-C. The page shows the report of
    /// `smalti inspect`, the rates and the replication lag of the last five minutes, and the events
    /// since it was opened. If no node is reachable, it lists the nodes that it has last seen.
    ///
    /// Example: smalti dashboard -n market -b "$NODE" --http 127.0.0.1:8090
    Dashboard(DashboardArguments),
    /// Manage Raft groups
    ///
    /// Each command prints its effect first, and asks for confirmation if it is dangerous. If the
    /// application configures operators using `with_operators`, its nodes accept commands only from
    /// those operators. Otherwise, they require the credentials of a writer: the group's secret,
    /// write key and tickets, if any.
    ///
    /// Example: smalti group backup log:orders orders.backup -n market -b "$NODE"
    Group {
        #[command(subcommand)]
        command: Box<GroupCommand>,
    },
    /// Read logs, and manage their retention and consumer groups
    ///
    /// Reading requires the same credentials as `smalti get`, and changing a log the same as
    /// `smalti group`.
    ///
    /// Example: smalti log read orders --last 10 -n market -b "$NODE"
    Log {
        #[command(subcommand)]
        command: Box<LogCommand>,
    },
    /// Show the options for connections and credentials
    ///
    /// Example: smalti options
    Options,
    /// Print a shell completion script
    ///
    /// Example: source <(smalti completions bash)
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Create an empty group without a bootstrap quorum
    ///
    /// Use this command if the nodes are waiting for members or bootstrap peers that will never
    /// return, or if they use join_only. At least one node must have opened the group and be
    /// waiting for it.
    ///
    /// Example: smalti group create log:orders
    Create(OperatorArguments),
    /// Delete a group and all of its data on every node
    ///
    /// The deletion requires a quorum of the voters, which may be passive members. Nodes that are
    /// down delete their data when they return.
    ///
    /// Example: smalti group delete log:orders --operator-key-file operator.key
    Delete(OperatorArguments),
    /// Transfer leadership to another voter
    ///
    /// Example: smalti group transfer log:orders
    Transfer(OperatorArguments),
    /// Remove a voter that has failed permanently
    ///
    /// Stop the node first, because a reachable voter is not removed.
    ///
    /// Example: smalti group remove log:orders market-2
    Remove {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The name, id or id prefix of the voter
        #[arg(value_name = "PEER")]
        peer: String,
    },
    /// Erase one node's copy of a group
    ///
    /// The effect is that of an empty disk, and no other node is notified. The node's member must
    /// not be running, must be suspended, or must have lost its quorum, which it detects after a
    /// few seconds. A member that is waiting for the group and has no data continues to wait.
    ///
    /// The command erases the log, the snapshots and the messages, but no .backup files. If no node
    /// runs the group, pass its full id.
    ///
    /// Example: smalti group forget map:orders market-2
    Forget {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The name, id or id prefix of the node
        #[arg(value_name = "NODE")]
        node: String,
    },
    /// Force recovery after a permanent loss of quorum
    ///
    /// The group continues from the state of the surviving members. Acknowledged writes that were
    /// stored only on the failed nodes are lost.
    ///
    /// Example: smalti group recover log:orders --dry-run
    Recover(OperatorArguments),
    /// Skip events of which no member has an intact copy
    ///
    /// Members that lack events report `missing_events`, and fetch the events from each other. Use
    /// this command only if no member has a copy, including the members that are down. It declares
    /// the first range that the leader lacks lost, and all members and consumers then skip that
    /// range. Repeat the command if further events are missing.
    ///
    /// Example: smalti group declare-lost log:orders --dry-run
    DeclareLost(OperatorArguments),
    /// Resolve a conflict by keeping one of two generations
    ///
    /// The writes of the discarded generation are removed from the group. Before that, each
    /// durable member of that generation writes a backup file to its data directory. An in-memory
    /// member writes none. It also leaves a sealed generation if it restarts, and then loses its
    /// copy. `smalti inspect` shows both generations.
    ///
    /// If an in-memory group was created again, the command makes the members of the earlier
    /// generation discard their copies and join the current one.
    ///
    /// Example: smalti group resolve log:orders --keep 4be1c07a52
    Resolve {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// Keep the generation with this id or id prefix
        #[arg(long, env = "SMALTI_KEEP", value_name = "GENERATION")]
        keep: String,
    },
    /// Skip a log entry at which the state machine panics
    ///
    /// Only members that have stopped at the entry accept the command. Restart them afterwards,
    /// and repeat the command if other members then stop at the same entry.
    ///
    /// Example: smalti group skip log:orders 17@4
    Skip {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The entry, as shown in the logs of the nodes
        #[arg(value_name = "INDEX@TERM")]
        entry: Cursor,
    },
    /// Write the state and messages of one or all groups to a file
    ///
    /// The group stays available during the backup. If the member that sends the backup fails, the
    /// backup of that group starts again at another member. A pipe has then received a partial
    /// copy, which a restore skips.
    ///
    /// An unfinished file is named FILE.PID.partial, and a restore rejects a file without its end
    /// marker.
    ///
    /// With --all, the command must save every group that a peer reports, and every durable group
    /// that the bootstrap peers have registered. If a group is unreachable or refuses the
    /// credentials, the command saves the others, names the missing ones in the file and in its
    /// error, and exits with status 1.
    ///
    /// Example: smalti group backup log:orders orders.backup
    ///
    /// Example: smalti group backup --all - | zstd > cluster.backup.zst
    #[command(override_usage = "smalti group backup [OPTIONS] <GROUP|--all> <FILE>")]
    Backup {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The file to create, or `-` for standard output
        #[arg(
            value_name = "FILE",
            required_unless_present = "all",
            conflicts_with = "all"
        )]
        file: Option<PathBuf>,

        /// Back up all groups instead of GROUP, and fail if one is missing
        #[arg(long, env = "SMALTI_ALL")]
        all: bool,

        /// Omit this group from --all; can be repeated
        #[arg(long, value_name = "GROUP", requires = "all", env = "SMALTI_EXCEPT")]
        except: Vec<String>,
    },
    /// Replace the state of one or all groups with a backup
    ///
    /// Writes since the backup are lost. If the nodes are waiting for a group that no longer
    /// exists, the group is created from the backup. A log must never have had a message.
    ///
    /// Example: smalti group restore log:orders orders.backup --operator-key-file operator.key
    #[command(override_usage = "smalti group restore [OPTIONS] <GROUP|--all> <FILE>")]
    Restore {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The backup file, or `-` for standard input, which is first copied to TMPDIR
        #[arg(
            value_name = "FILE",
            required_unless_present = "all",
            conflicts_with = "all"
        )]
        file: Option<PathBuf>,

        /// Restore all groups in the file instead of GROUP, after checking each
        #[arg(long, env = "SMALTI_ALL")]
        all: bool,

        /// Omit this group from --all; can be repeated
        #[arg(long, value_name = "GROUP", requires = "all", env = "SMALTI_EXCEPT")]
        except: Vec<String>,
    },
}

impl GroupCommand {
    const fn arguments(&self) -> &OperatorArguments {
        match self {
            Self::Create(arguments)
            | Self::Delete(arguments)
            | Self::Transfer(arguments)
            | Self::Recover(arguments)
            | Self::DeclareLost(arguments)
            | Self::Resolve { arguments, .. }
            | Self::Remove { arguments, .. }
            | Self::Forget { arguments, .. }
            | Self::Skip { arguments, .. }
            | Self::Backup { arguments, .. }
            | Self::Restore { arguments, .. } => arguments,
        }
    }

    pub(crate) fn into_parts(self) -> (OperatorArguments, Action) {
        match self {
            Self::Create(arguments) => (arguments, Action::Create),
            Self::Delete(arguments) => (arguments, Action::Delete),
            Self::Transfer(arguments) => (arguments, Action::Transfer),
            Self::Remove { arguments, peer } => (arguments, Action::Remove(peer)),
            Self::Forget { arguments, node } => (arguments, Action::Forget(node)),
            Self::Recover(arguments) => (arguments, Action::Recover),
            Self::DeclareLost(arguments) => (arguments, Action::DeclareLost),
            Self::Resolve { arguments, keep } => (arguments, Action::Resolve(keep)),
            Self::Skip { arguments, entry } => (arguments, Action::Skip(entry)),
            Self::Backup {
                arguments,
                file,
                except,
                ..
            } => (arguments, Action::Backup(file, except)),
            Self::Restore {
                arguments,
                file,
                except,
                ..
            } => (arguments, Action::Restore(file, except)),
        }
    }
}

/// The options of all commands that change a group.
#[derive(Debug, Args)]
pub(crate) struct OperatorArguments {
    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    /// The group as KIND:NAME, such as map:prices, or its full id
    ///
    /// KIND is map, set, vec, priority_queue, cell, once, leases, log, or group for a custom state
    /// machine. The id is derived from the kind, the name, the secret and the write key.
    #[arg(value_name = "GROUP")]
    pub(crate) group: String,

    /// Print the effect without changing anything
    #[arg(long, env = "SMALTI_DRY_RUN")]
    pub(crate) dry_run: bool,

    /// Do not ask for confirmation
    #[arg(long, short, env = "SMALTI_YES")]
    pub(crate) yes: bool,

    #[command(flatten)]
    pub(crate) credentials: CredentialArguments,

    #[command(flatten)]
    pub(crate) write_key: WriteKeyArguments,
}

/// The options of all commands that start a node.
#[derive(Debug, Args)]
pub(crate) struct CommonArguments {
    /// Set the network: a name, or an id of 64 hexadecimal digits
    ///
    /// Without a network secret, an id admits every host that knows it. Generate it with
    /// `smalti secret`.
    #[arg(long, short, env = "SMALTI_NETWORK", hide_env_values = true)]
    #[arg(value_name = "NAME")]
    pub(crate) network: String,

    /// Set the secret that all nodes of the network share
    ///
    /// Only peers that prove the secret are admitted. Generate it with `smalti secret`.
    ///
    /// Other users of this machine can read the command line, so prefer --network-secret-file.
    #[arg(long, env = "SMALTI_NETWORK_SECRET", hide_env_values = true)]
    #[arg(value_name = "SECRET")]
    network_secret: Option<String>,

    /// Read the network secret from a file
    #[arg(
        long,
        env = "SMALTI_NETWORK_SECRET_FILE",
        conflicts_with = "network_secret"
    )]
    #[arg(value_name = "FILE", value_parser = secret::read_file)]
    network_secret_file: Option<String>,

    /// Also accept this network secret during a rotation
    ///
    /// Other users of this machine can read the command line, so prefer --accepted-secret-file.
    #[arg(long, env = "SMALTI_ACCEPTED_SECRET", hide_env_values = true)]
    #[arg(value_name = "SECRET")]
    accepted_secret: Option<String>,

    /// Read the accepted secret from a file
    #[arg(
        long,
        env = "SMALTI_ACCEPTED_SECRET_FILE",
        conflicts_with = "accepted_secret"
    )]
    #[arg(value_name = "FILE", value_parser = secret::read_file)]
    accepted_secret_file: Option<String>,

    /// Listen on this address [default: all interfaces, a free port]
    ///
    /// For a named network without a secret, `smalti node` listens only on loopback, unless it has
    /// --open-network.
    #[arg(long, short, value_name = "IP:PORT", value_parser = address)]
    pub(crate) listen: Option<SocketAddr>,

    /// Discover peers using the Mainline DHT
    ///
    /// The other nodes must use the DHT too. The node publishes its addresses there, encrypted with
    /// a key that is derived from the network's name and secret.
    #[arg(long, env = "SMALTI_DHT")]
    pub(crate) dht: bool,

    /// Use a private DHT that is reachable through this node; may be repeated
    #[arg(long, env = "SMALTI_DHT_NODE", value_name = "HOST:PORT")]
    #[arg(value_delimiter = ',', value_parser = list_item, requires = "dht")]
    pub(crate) dht_node: Vec<String>,

    #[command(flatten)]
    pub(crate) logging: LoggingFlags,
}

impl CommonArguments {
    pub(crate) fn network_secret(&self) -> Option<&str> {
        let from_file = self.network_secret_file.as_deref();
        self.network_secret.as_deref().or(from_file)
    }

    pub(crate) fn accepted_secret(&self) -> Option<&str> {
        let from_file = self.accepted_secret_file.as_deref();
        self.accepted_secret.as_deref().or(from_file)
    }
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct LoggingFlags {
    /// Log more; repeat for even more
    #[arg(long, short, env = "SMALTI_VERBOSE", action = clap::ArgAction::Count)]
    verbose: u8,

    /// Log only errors
    #[arg(long, short, env = "SMALTI_QUIET", conflicts_with = "verbose")]
    quiet: bool,
}

// The other commands often run in the container of a node, which has already bound that address.
#[derive(Debug, Args)]
#[command(mut_arg("listen", |listen| listen.env("SMALTI_LISTEN")))]
pub(crate) struct NodeArguments {
    #[command(flatten)]
    pub(crate) common: CommonArguments,

    /// Set the node's name [default: from the host name and the port]
    ///
    /// Logs and tools show this name. Use a name that is unique and stays the same across
    /// restarts. It consists of up to 128 ASCII letters, digits and the characters -_.:/
    #[arg(long, env = "SMALTI_NAME", value_name = "NAME")]
    pub(crate) name: Option<String>,

    #[command(flatten)]
    pub(crate) key: NodeKey,

    /// Announce this address instead of those of the interfaces
    ///
    /// Use this option if other nodes reach the node through a forwarded port, such as the
    /// published port of a container. Repeat the option, or separate addresses with commas.
    #[arg(
        long,
        env = "SMALTI_ADVERTISE",
        value_name = "IP:PORT",
        value_delimiter = ',',
        value_parser = |text: &str| address(text.trim())
    )]
    pub(crate) advertise: Vec<SocketAddr>,

    /// Let a named network without a secret span machines
    ///
    /// Any host that knows or guesses the name of an open network can join it. Without this flag, a
    /// node of such a network stays on its machine.
    #[arg(long, env = "SMALTI_OPEN_NETWORK")]
    pub(crate) open_network: bool,

    /// Store the node's key and state in this directory
    ///
    /// The node then has the same id at each start. The directory is created if necessary, belongs
    /// to one network and one key, and can be used by only one node at a time.
    #[arg(long, short, env = "SMALTI_DATA_DIR", value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,

    /// Join through this node; may be repeated
    ///
    /// Pass the line that `smalti node` prints. ID@HOST:PORT is resolved at each dial. If the
    /// network has a secret, HOST:PORT suffices. In the environment variable, separate nodes with
    /// spaces.
    #[arg(
        long,
        short,
        env = "SMALTI_BOOTSTRAP",
        value_name = "ID@IP:PORT",
        value_parser = bootstrap_peers
    )]
    pub(crate) bootstrap: Vec<BootstrapValue>,

    /// Wait this long for members to reconnect at a cold start
    ///
    /// This applies if all bootstrap peers start without stored state. The default is 15, or 45
    /// with a DNS name. Set it to 0 if the bootstrap list covers every member.
    #[arg(long, env = "SMALTI_BOOTSTRAP_WAIT", value_name = "SECONDS")]
    pub(crate) bootstrap_wait: Option<u32>,

    /// Require this many bootstrap peers to agree to create a group
    #[arg(long, env = "SMALTI_BOOTSTRAP_EXPECT", value_name = "NODES")]
    pub(crate) bootstrap_expect: Option<u32>,

    /// Disable local discovery (mDNS), which is used without --bootstrap
    #[arg(long, env = "SMALTI_NO_AUTO_BOOTSTRAP")]
    pub(crate) no_auto_bootstrap: bool,

    /// Relay traffic for nodes behind a NAT
    ///
    /// This node must be directly reachable.
    #[arg(long, env = "SMALTI_RELAY")]
    pub(crate) relay: bool,

    /// Serve /metrics, /livez and /readyz at this address
    #[arg(long, env = "SMALTI_PROMETHEUS_ADDR", value_name = "IP:PORT")]
    #[arg(value_parser = address)]
    pub(crate) prometheus_addr: Option<SocketAddr>,

    /// Tag the node; repeat the option, or separate tags with commas
    #[arg(
        long,
        short,
        env = "SMALTI_TAG",
        value_name = "TAG",
        value_delimiter = ',',
        value_parser = list_item
    )]
    pub(crate) tag: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct IdArguments {
    #[command(flatten)]
    pub(crate) logging: LoggingFlags,

    #[command(flatten)]
    pub(crate) key: NodeKey,
}

#[derive(Debug, Args)]
pub(crate) struct NodeKey {
    /// Set the private key from which the node's id is derived
    ///
    /// The key is 64 hexadecimal digits, or any other string, which is hashed to a key. It does not
    /// restrict who can join the network. By default, a node uses the key in its data directory, or
    /// a new key at each start.
    ///
    /// Other users of this machine can read the command line, so prefer --node-key-file.
    #[arg(long, env = "SMALTI_NODE_KEY", hide_env_values = true)]
    #[arg(value_name = "KEY")]
    node_key: Option<String>,

    /// Read the node key from a file
    #[arg(long, env = "SMALTI_NODE_KEY_FILE", conflicts_with = "node_key")]
    #[arg(value_name = "FILE", value_parser = secret::read_file)]
    node_key_file: Option<String>,
}

impl NodeKey {
    pub(crate) fn get(&self) -> Option<SecretKey> {
        let text = self.node_key.as_deref().or(self.node_key_file.as_deref());
        text.map(secret::derive_key)
    }
}

#[derive(Debug, Args)]
pub(crate) struct InspectArguments {
    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    /// Print JSON instead of tables
    #[arg(long, env = "SMALTI_JSON")]
    pub(crate) json: bool,

    #[command(flatten)]
    pub(crate) credentials: CredentialArguments,
}

#[derive(Debug, Args)]
pub(crate) struct DashboardArguments {
    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    /// Serve the page at this address
    ///
    /// The page has no authentication, and shows the ids, names and addresses of the network.
    #[arg(
        long,
        env = "SMALTI_HTTP",
        value_name = "IP:PORT",
        default_value = "127.0.0.1:8090",
        value_parser = address
    )]
    pub(crate) http: SocketAddr,

    /// Also serve the page under this host name
    ///
    /// To prevent DNS rebinding, the dashboard rejects a request unless its Host header is an IP
    /// address, localhost or an allowed name. Repeat the option, or separate names with commas.
    #[arg(long, env = "SMALTI_ALLOWED_HOST", value_name = "HOST")]
    #[arg(value_delimiter = ',', value_parser = |text: &str| dashboard::parse_host(text.trim()))]
    pub(crate) allowed_host: Vec<String>,
}

/// The options of all commands that inspect a network.
#[derive(Debug, Args)]
pub(crate) struct ObserverArguments {
    #[command(flatten)]
    pub(crate) common: CommonArguments,

    /// Join through this node; may be repeated
    ///
    /// Pass the line that `smalti node` prints. ID@HOST:PORT is resolved at each dial. If the
    /// network has a secret, HOST:PORT suffices. In the environment variable, separate nodes with
    /// spaces.
    #[arg(
        long,
        short,
        env = "SMALTI_BOOTSTRAP",
        value_name = "ID@IP:PORT",
        value_parser = bootstrap_peers,
        required_unless_present = "dht"
    )]
    pub(crate) bootstrap: Vec<BootstrapValue>,

    /// Show this name instead of the tag or stream id derived from it
    ///
    /// Use this option if no peer reports the name. Repeat it, or separate names with commas.
    #[arg(long, env = "SMALTI_LABEL", value_name = "NAME", value_delimiter = ',')]
    #[arg(value_parser = list_item)]
    pub(crate) label: Vec<String>,

    /// Wait this long to discover the network (30 with --dht)
    #[arg(
        long,
        env = "SMALTI_TIMEOUT",
        value_name = "SECONDS",
        default_value = "10",
        default_value_if("dht", "true", "30"),
        value_parser = parse_seconds
    )]
    pub(crate) timeout: Duration,
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds > 0.0 && seconds <= 3_600.0 => Ok(Duration::from_secs_f64(seconds)),
        _ => Err("expected a number of seconds above 0 and at most 3600".to_owned()),
    }
}

/// The log level of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verbosity {
    /// The command's default level, as an index into the list of levels.
    base: usize,
    flags: LoggingFlags,
}

impl Verbosity {
    pub(crate) fn filter(self) -> String {
        const LEVELS: [&str; 5] = ["error", "warn", "info", "debug", "trace"];
        let level = if self.flags.quiet {
            0
        } else {
            (self.base + usize::from(self.flags.verbose)).min(LEVELS.len() - 1)
        };
        // Limit the log level of dependencies, which log every packet at their most verbose levels.
        let libraries = LEVELS[level.saturating_sub(1).min(2)];
        let level = LEVELS[level];
        format!("{libraries},smalti={level},smalti_core={level}")
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn every_option_has_its_environment_variable() {
        let arguments = Arguments::command();
        let commands = arguments.get_subcommands();
        for command in commands.flat_map(|it| std::iter::once(it).chain(it.get_subcommands())) {
            for option in command.get_arguments() {
                let Some(long) = option.get_long().filter(|long| *long != "help") else {
                    continue;
                };
                // A variable that was set for another command must never select keys to remove.
                let selects_keys = ["get", "watch", "remove"].contains(&command.get_name())
                    && ["prefix", "from", "to", "limit", "count", "keys-only"].contains(&long);
                // Nor may it hide messages, or turn all later appends into duplicates.
                let selects_messages = long == "message-id"
                    || (command.get_name() == "read" && ["prefix", "message-key"].contains(&long));
                let is_bound_by_node = long == "listen" && command.get_name() != "node";
                if selects_keys || selects_messages || is_bound_by_node {
                    assert_eq!(option.get_env(), None, "{long}");
                    continue;
                }
                let expected = format!("SMALTI_{}", long.to_uppercase().replace('-', "_"));
                assert_eq!(option.get_env(), Some(expected.as_ref()), "{long}");
            }
        }
    }

    #[test]
    fn the_library_reads_every_variable_of_a_node() {
        use smalti::env::FromEnv as _;

        let arguments = Arguments::command();
        let options = arguments.find_subcommand("node").unwrap().get_arguments();
        for name in options.filter_map(|option| option.get_env()?.to_str()) {
            // These variables configure the logger and the runtime, not the builder.
            if !["SMALTI_VERBOSE", "SMALTI_QUIET", "SMALTI_DHT_NODE"].contains(&name) {
                let result =
                    smalti::NetworkBuilder::from_vars([("SMALTI_NETWORK", "a"), (name, "")]);
                let error = result.expect_err(name).to_string();
                assert!(error.contains(&format!("variable {name}:")), "{error}");
            }
        }
    }

    #[test]
    fn every_command_has_a_short_summary_and_an_example() {
        let mut commands = vec![("smalti".to_owned(), Arguments::command())];
        while let Some((path, command)) = commands.pop() {
            let summary = command.get_about().unwrap().to_string();
            let verb = summary.split([' ', ',']).next().unwrap();
            assert!(summary.len() <= 60 && !verb.ends_with('s'), "{summary}");
            let help = command.get_long_about().unwrap().to_string();
            let example = help.split_once("Example: ").map(|it| it.1);
            assert!(example.is_some_and(|it| it.contains(&path)), "{path}");
            let subcommands = command.get_subcommands();
            commands
                .extend(subcommands.map(|it| (format!("{path} {}", it.get_name()), it.clone())));
        }
    }

    #[test]
    fn timeouts_are_positive_and_bounded() {
        assert_eq!(parse_seconds("0.5"), Ok(Duration::from_millis(500)));
        for wrong in ["0", "-1", "nan", "inf", "4000", "soon"] {
            assert!(parse_seconds(wrong).is_err());
        }
    }

    #[test]
    fn verbosity_flags_shift_the_log_level() {
        let filter = |verbose, quiet| {
            let flags = LoggingFlags { verbose, quiet };
            Verbosity { base: 1, flags }.filter()
        };
        assert_eq!(filter(0, false), "error,smalti=warn,smalti_core=warn");
        assert_eq!(filter(2, false), "info,smalti=debug,smalti_core=debug");
        assert_eq!(filter(9, false), "info,smalti=trace,smalti_core=trace");
        assert_eq!(filter(0, true), "error,smalti=error,smalti_core=error");
    }
}
