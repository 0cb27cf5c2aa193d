//! The command line.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use smalti::SecretKey;
use smalti::discovery::BootstrapPeer;
use smalti::groups::Cursor;

use crate::group::{Action, CredentialArguments};
use crate::ticket::TicketArguments;
use crate::{dashboard, secret};

const EXIT_CODES: &str = "\
Exit codes of node, dashboard, id and secret:
  0  it has left in good order, or is done
  1  it cannot be started, for example because the port or the data directory is in use
  2  the command line is wrong

Exit codes of inspect, and of top when you leave it:
  0  all is well
  1  something is wrong: inspect says what in its last lines
  2  no bootstrap peer lets it in, or the command line is wrong

Exit codes of ticket:
  0  it is done; the token that is shown has not expired, and the key that was given has signed it
  1  it cannot be done, or the token is not good: the last line says why
  2  the command line is wrong

Exit codes of group:
  0  it is done, or --dry-run has shown what would be done
  1  it was not done: the last line says why
  2  no bootstrap peer lets it in, or the command line is wrong

Every option can also be given by the environment variable named with it. SMALTI_LOG takes a filter such as
'smalti_core=debug,quinn=info' in place of -v and -q. Logs go to standard error.";

/// Runs nodes of self-organizing networks, and looks into them.
#[derive(Debug, Parser)]
#[command(name = "smalti", version, after_long_help = EXIT_CODES)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,

    // The former names of two options. They are declared so that their variables are not ignored.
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
        match &self.command {
            Command::Node(node) => Verbosity {
                base: 2,
                flags: node.common.logging,
            },
            Command::Id(id) => Verbosity {
                base: 1,
                flags: id.logging,
            },
            Command::Secret(flags) => Verbosity {
                base: 1,
                flags: *flags,
            },
            Command::Inspect(inspect) => Verbosity {
                base: 1,
                flags: inspect.observer.common.logging,
            },
            Command::Dashboard(dashboard) => Verbosity {
                base: 1,
                flags: dashboard.observer.common.logging,
            },
            Command::Group { command } => Verbosity {
                base: 1,
                flags: command.arguments().observer.common.logging,
            },
            Command::Ticket(ticket) => Verbosity {
                base: 1,
                flags: ticket.logging,
            },
            // It has the terminal for itself.
            Command::Top(top) => Verbosity {
                base: 0,
                flags: top.common.logging,
            },
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Runs a node that other nodes can join through, until Ctrl-C or SIGTERM.
    ///
    /// Prints one line: the node's id and addresses, which is what other nodes take for --bootstrap. It needs
    /// no peers to start, and leaves the network in good order.
    #[command(after_long_help = EXIT_CODES)]
    Node(NodeArguments),
    /// Print the id that belongs to a node key or an operator key
    ///
    /// Without a key, the command generates a new key and prints it together with its id.
    ///
    /// Example: smalti id --node-key-file operator.key
    #[command(after_long_help = EXIT_CODES)]
    Id(IdArguments),
    /// Generate a random secret
    ///
    /// Prints 256 random bits as 64 hexadecimal digits. Use the output as a network secret, a group
    /// secret, a node key or an operator key.
    ///
    /// Example: (umask 077; smalti secret > network.secret)
    #[command(after_long_help = EXIT_CODES)]
    Secret(LoggingFlags),
    /// Joins a network, prints how its peers, streams and groups stand and what is wrong, and leaves.
    #[command(after_long_help = EXIT_CODES)]
    Inspect(InspectArguments),
    /// Joins a network, and shows how its groups, streams and peers stand, again and again, until you press q.
    #[command(after_long_help = EXIT_CODES)]
    Top(ObserverArguments),
    /// Makes keys for tokens, issues tokens by which nodes are let in (JWT), and says what is in one.
    #[command(after_long_help = EXIT_CODES)]
    Ticket(TicketArguments),
    /// Joins a network, and shows it in the browser as it changes, until Ctrl-C. Prints the page's address.
    #[command(after_long_help = EXIT_CODES)]
    Dashboard(DashboardArguments),
    /// Does something about a group: takes a backup or puts one back, hands over its leadership, removes a voter that is gone for good, has it go on after
    /// it has lost its quorum, or pass over an entry at which it stops.
    ///
    /// Each command prints its effect first, and asks for confirmation if it is dangerous. A node
    /// accepts commands from the operators that it names with `with_operators`. If it names none,
    /// it requires the credentials of a writer: the group's secret, write key and tickets, if any.
    #[command(after_long_help = EXIT_CODES)]
    Group {
        #[command(subcommand)]
        command: Box<GroupCommand>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Create an empty group without a bootstrap quorum
    ///
    /// Use this command if all disks of a durable group are lost and there is no backup, if a
    /// bootstrap peer is missing at the first start, or if the nodes use join_only. At least one
    /// node must have opened the group and be waiting for it.
    ///
    /// Example: smalti group create orders
    Create(OperatorArguments),
    /// Delete a group and all of its data on every node
    ///
    /// The group does not need a quorum of its voters. Nodes that are down delete their data when
    /// they return.
    ///
    /// Example: smalti group delete orders --operator-key-file operator.key
    Delete(OperatorArguments),
    /// Hands the leadership of a group to another voter, for example before its node is stopped.
    Transfer(OperatorArguments),
    /// Removes a voter whose node is gone for good, so that the group does not wait for it.
    Remove {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The voter: its name, its id, or a prefix of its id.
        #[arg(value_name = "PEER")]
        peer: String,
    },
    /// Has a group go on that has lost its quorum for good, from what is left. ACKNOWLEDGED WRITES CAN BE LOST.
    Recover(OperatorArguments),
    /// Resolve a conflict by keeping one of two generations
    ///
    /// The writes of the other generation are removed from the group. Each of its members first
    /// writes a backup file to its data directory. `smalti inspect` shows both generations.
    ///
    /// Example: smalti group resolve orders --keep 4be1c07a52
    Resolve {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The id of the generation to keep, or a prefix of the id.
        #[arg(long, env = "SMALTI_KEEP", value_name = "GENERATION")]
        keep: String,
    },
    /// Skip a log entry at which the state machine panics
    ///
    /// Only members that have stopped at the entry accept the command. Restart them afterwards,
    /// and repeat the command if other members then stop at the same entry.
    ///
    /// Example: smalti group skip orders 17@4
    Skip {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The entry, as the logs of the nodes name it.
        #[arg(value_name = "INDEX@TERM")]
        entry: Cursor,
    },
    /// Writes the state of a group or collection to a file. The group goes on meanwhile.
    Backup {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The file, which is not there yet.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Replace the state of a group with a backup
    ///
    /// Writes since the backup are lost. If the nodes are waiting for a group that no longer
    /// exists, the group is created from the backup.
    ///
    /// Example: smalti group restore orders orders.backup --operator-key-file operator.key
    Restore {
        #[command(flatten)]
        arguments: OperatorArguments,

        /// The file with the backup.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

impl GroupCommand {
    const fn arguments(&self) -> &OperatorArguments {
        match self {
            Self::Create(arguments)
            | Self::Delete(arguments)
            | Self::Transfer(arguments)
            | Self::Recover(arguments)
            | Self::Resolve { arguments, .. }
            | Self::Remove { arguments, .. }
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
            Self::Recover(arguments) => (arguments, Action::Recover),
            Self::Resolve { arguments, keep } => (arguments, Action::Resolve(keep)),
            Self::Skip { arguments, entry } => (arguments, Action::Skip(entry)),
            Self::Backup { arguments, file } => (arguments, Action::Backup(file)),
            Self::Restore { arguments, file } => (arguments, Action::Restore(file)),
        }
    }
}

/// What all commands take that change a group.
#[derive(Debug, Args)]
pub(crate) struct OperatorArguments {
    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    /// Authenticate with this operator key [default: a new key]
    ///
    /// The key is 64 hexadecimal digits, or any other string, which is hashed to a key.
    ///
    /// Other users of this machine can read the command line, so prefer --operator-key-file.
    #[arg(long, env = "SMALTI_OPERATOR_KEY", hide_env_values = true)]
    #[arg(value_name = "KEY", value_parser = secret::parse)]
    pub(crate) operator_key: Option<String>,

    /// Read the operator key from a file
    #[arg(
        long,
        env = "SMALTI_OPERATOR_KEY_FILE",
        conflicts_with = "operator_key"
    )]
    #[arg(value_name = "FILE", value_parser = secret::read_file)]
    pub(crate) operator_key_file: Option<String>,

    /// The group, by its name or the beginning of its id, as `smalti inspect` shows them.
    #[arg(value_name = "GROUP")]
    pub(crate) group: String,

    /// Only says what would happen.
    #[arg(long, env = "SMALTI_DRY_RUN")]
    pub(crate) dry_run: bool,

    /// Does not ask whether to go on.
    #[arg(long, short, env = "SMALTI_YES")]
    pub(crate) yes: bool,

    #[command(flatten)]
    pub(crate) credentials: CredentialArguments,
}

/// What all commands take.
#[derive(Debug, Args)]
pub(crate) struct CommonArguments {
    /// The network: a name, or an id of 64 hexadecimal digits.
    #[arg(long, short, env = "SMALTI_NETWORK", value_name = "NAME")]
    pub(crate) network: String,

    /// Set the secret that all nodes of the network share
    ///
    /// Only peers that prove the secret are admitted. Generate it with `smalti secret`.
    ///
    /// Other users of this machine can read the command line, so prefer --network-secret-file.
    #[arg(long, env = "SMALTI_NETWORK_SECRET", hide_env_values = true)]
    #[arg(value_name = "SECRET", value_parser = secret::parse)]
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
    #[arg(value_name = "SECRET", value_parser = secret::parse)]
    accepted_secret: Option<String>,

    /// Read the accepted secret from a file
    #[arg(
        long,
        env = "SMALTI_ACCEPTED_SECRET_FILE",
        conflicts_with = "accepted_secret"
    )]
    #[arg(value_name = "FILE", value_parser = secret::read_file)]
    accepted_secret_file: Option<String>,

    /// Where to listen [default: all interfaces, a free port].
    #[arg(long, short, env = "SMALTI_LISTEN", value_name = "IP:PORT")]
    pub(crate) listen: Option<SocketAddr>,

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
    /// Logs more; twice for everything.
    #[arg(long, short, env = "SMALTI_VERBOSE", action = clap::ArgAction::Count)]
    verbose: u8,

    /// Logs nothing but errors.
    #[arg(long, short, env = "SMALTI_QUIET", conflicts_with = "verbose")]
    quiet: bool,
}

#[derive(Debug, Args)]
pub(crate) struct NodeArguments {
    #[command(flatten)]
    pub(crate) common: CommonArguments,

    /// The node's name in logs and tools [default: HOSTNAME:PORT if --listen sets a port].
    ///
    /// Use a name that is unique and stays the same across restarts. It consists of up to 128
    /// ASCII letters, digits and the characters -_.:/
    #[arg(long, env = "SMALTI_NAME", value_name = "NAME")]
    pub(crate) name: Option<String>,

    #[command(flatten)]
    pub(crate) key: NodeKey,

    /// Confirm that the network intentionally has no secret
    ///
    /// Any host that knows or guesses the name of an open network can join it. Without this flag, a
    /// node that listens beyond loopback without a secret logs a warning.
    #[arg(long, env = "SMALTI_OPEN_NETWORK")]
    pub(crate) open_network: bool,

    /// A directory in which the node keeps its secret key, so that it has the same id at each start, and what its
    /// groups store. It is made where it is not there, for this network and this key; one node at a time has it.
    #[arg(long, short, env = "SMALTI_DATA_DIR", value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,

    /// A node to join through, as it prints itself; may be repeated. In the environment variable, several are
    /// separated by spaces.
    ///
    /// In place of its IP address there may be the name of its host (ID@HOST:PORT), which is resolved anew at each dial.
    /// Where the network has a secret, the id may be left out (HOST:PORT): the node that answers there has to prove the secret.
    #[arg(
        long,
        short,
        env = "SMALTI_BOOTSTRAP",
        value_name = "ID@IP:PORT",
        value_delimiter = ' '
    )]
    pub(crate) bootstrap: Vec<BootstrapPeer>,

    /// How long to wait for members to reconnect if all bootstrap peers start without stored state
    /// [default: 15, or 45 with a DNS name].
    ///
    /// Set it to 0 if the bootstrap list covers every member.
    #[arg(long, env = "SMALTI_BOOTSTRAP_WAIT", value_name = "SECONDS")]
    pub(crate) bootstrap_wait: Option<u32>,

    /// The minimum number of bootstrap peers that must agree before a group is created.
    #[arg(long, env = "SMALTI_BOOTSTRAP_EXPECT", value_name = "NODES")]
    pub(crate) bootstrap_expect: Option<u32>,

    /// Does not look for other nodes in the local network, which a node without --bootstrap does.
    #[arg(long, env = "SMALTI_NO_AUTO_BOOTSTRAP")]
    pub(crate) no_auto_bootstrap: bool,

    /// Relays for nodes that cannot dial each other, as behind routers that translate addresses. This one must be reachable itself.
    #[arg(long, env = "SMALTI_RELAY")]
    pub(crate) relay: bool,

    /// Serves the node's metrics at this address, for Prometheus: /metrics, /livez and /readyz [default: not at all].
    #[arg(long, env = "SMALTI_PROMETHEUS_ADDR", value_name = "IP:PORT")]
    pub(crate) prometheus_addr: Option<SocketAddr>,

    /// A tag of the node; may be repeated, or several separated by commas.
    #[arg(
        long,
        short,
        env = "SMALTI_TAG",
        value_name = "TAG",
        value_delimiter = ','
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
    #[arg(value_name = "KEY", value_parser = secret::parse)]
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

    /// Prints JSON instead of a table.
    #[arg(long, env = "SMALTI_JSON")]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DashboardArguments {
    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    /// Where the page is served. Anybody who can reach it sees the ids, names and addresses of the network.
    #[arg(
        long,
        env = "SMALTI_HTTP",
        value_name = "IP:PORT",
        default_value = "127.0.0.1:8090"
    )]
    pub(crate) http: SocketAddr,

    /// Also serve the page under this host name
    ///
    /// To prevent DNS rebinding, the dashboard rejects a request unless its Host header is an IP
    /// address, localhost or an allowed name. Repeat the option, or separate names with commas.
    #[arg(long, env = "SMALTI_ALLOWED_HOST", value_name = "HOST")]
    #[arg(value_delimiter = ',', value_parser = dashboard::parse_host)]
    pub(crate) allowed_host: Vec<String>,
}

/// What all commands take that look into a network.
#[derive(Debug, Args)]
pub(crate) struct ObserverArguments {
    #[command(flatten)]
    pub(crate) common: CommonArguments,

    /// A node to join through, as it prints itself; may be repeated. In the environment variable, several are
    /// separated by spaces.
    ///
    /// In place of its IP address there may be the name of its host (ID@HOST:PORT), which is resolved anew at each dial.
    /// Where the network has a secret, the id may be left out (HOST:PORT): the node that answers there has to prove the secret.
    #[arg(
        long,
        short,
        env = "SMALTI_BOOTSTRAP",
        value_name = "ID@IP:PORT",
        value_delimiter = ' ',
        required = true
    )]
    pub(crate) bootstrap: Vec<BootstrapPeer>,

    /// A tag or a stream to show by this name where no peer tells it; may be repeated, or several separated by
    /// commas.
    #[arg(long, env = "SMALTI_LABEL", value_name = "NAME", value_delimiter = ',')]
    pub(crate) label: Vec<String>,

    /// How long to wait, in seconds, for the network to be known.
    #[arg(
        long,
        env = "SMALTI_TIMEOUT",
        value_name = "SECONDS",
        default_value = "10",
        value_parser = parse_seconds
    )]
    pub(crate) timeout: Duration,
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds > 0.0 && seconds <= 3_600.0 => Ok(Duration::from_secs_f64(seconds)),
        _ => Err("a number of seconds above 0, 3600 at most".to_owned()),
    }
}

/// How much is logged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verbosity {
    /// What the command logs by itself, as a place in the list of levels.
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
        // The libraries below tell every packet at their lower levels.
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
            if !["SMALTI_VERBOSE", "SMALTI_QUIET"].contains(&name) {
                let result =
                    smalti::NetworkBuilder::from_vars([("SMALTI_NETWORK", "a"), (name, "")]);
                assert_eq!(result.err().expect(name).variable(), name);
            }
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
    fn flags_shift_the_level_of_logs() {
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
