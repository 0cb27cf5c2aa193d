//! The commands that read and write application data as JSON.

mod collection;
pub(crate) mod element;
pub(crate) mod json;
mod load;
pub(crate) mod log;
pub(crate) mod machine;
mod operand;
pub(crate) mod output;
pub(crate) mod source;
mod tap;
mod untyped;
pub(crate) mod write;

use std::io::ErrorKind;

use clap::Args;
use smalti::Consistency;
use smalti::groups::{Gateway, Version};
use smalti::logs::Log;
use smalti_base::text::escape_json;
use smalti_core::internal::raw::{self, RawClient, RawMachineClient};

pub(crate) use self::collection::{get, watch};
pub(crate) use self::tap::tap;
use self::untyped::Untyped;
use crate::args::ObserverArguments;
use crate::group::{CredentialArguments, Credentials, TicketOptions, UNCHECKED_TICKETS, search};
use crate::observer::Observer;
use crate::{Failure, print};

#[derive(Debug, Args)]
pub(crate) struct CollectionArguments {
    /// The name or group id prefix of the collection
    #[arg(value_name = "COLLECTION")]
    name: String,

    /// Print only the entry with this key, given as JSON or as a plain string
    #[arg(value_name = "KEY")]
    key: Option<String>,

    #[command(flatten)]
    range: element::RangeArguments,

    /// Print no values
    #[arg(long)]
    keys_only: bool,

    /// Read from a member that has no leader or has not caught up
    #[arg(long, env = "SMALTI_ALLOW_STALE")]
    allow_stale: bool,

    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    #[command(flatten)]
    credentials: CredentialArguments,
}

/// The options that only `get` has.
#[derive(Debug, Args)]
pub(crate) struct GetArguments {
    /// Print at most N entries
    #[arg(long, value_name = "N")]
    limit: Option<usize>,

    /// Print only the number of entries
    #[arg(long, conflicts_with_all = ["limit", "keys_only"])]
    count: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TapArguments {
    /// The name or id prefix of the stream
    #[arg(value_name = "STREAM")]
    stream: String,

    /// Start with the last N messages that each producer has retained
    #[arg(long, env = "SMALTI_LAST", value_name = "N")]
    last: Option<u64>,

    /// Exit after N messages
    #[arg(long, env = "SMALTI_COUNT", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    #[command(flatten)]
    tickets: TicketOptions,
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::Impossible(error.to_string())
}

/// Connects to the group `name` for reading.
async fn connect(
    observer: &Observer,
    name: &str,
    credentials: &Credentials,
    consistency: Consistency,
) -> Result<Gateway, Failure> {
    credentials.tickets.present(observer)?;
    let selector = search(&observer.latest_claims(), name).map_err(Failure::Impossible)?;
    let gateway = source::connect(observer, name, &selector, credentials, consistency).await?;
    if gateway.requires_tickets() && !credentials.covers_tickets() {
        output::note(format_args!("warning: {UNCHECKED_TICKETS}"));
    }
    Ok(gateway)
}

fn warn_if_stale(gateway: &Gateway) {
    if let Some(peer) = gateway.peer().filter(|_| gateway.leader().is_none()) {
        output::note(format_args!(
            "warning: {} has no leader, so its data may be stale",
            peer.short()
        ));
    }
}

/// The client for the kind of group that a gateway serves.
enum GroupContents {
    Collection(RawClient),
    Log(Box<Log<Untyped, Gateway>>),
    StateMachine(RawMachineClient),
}

impl GroupContents {
    fn of(observer: &Observer, gateway: &Gateway) -> Self {
        if let Some(client) = RawClient::new(gateway) {
            Self::Collection(client)
        } else if let Some(log) = raw::log(observer.network(), gateway) {
            Self::Log(Box::new(log))
        } else {
            Self::StateMachine(RawMachineClient::new(gateway))
        }
    }

    /// Returns the failure of a command for another kind of group.
    fn unexpected(&self, name: &str) -> Failure {
        let advice = match self {
            Self::Collection(_) => "a collection; use `smalti get` or `smalti put`",
            Self::Log(_) => "a log; use `smalti log read` or `smalti append`",
            Self::StateMachine(_) => {
                "a custom state machine; use `smalti query`, `smalti execute` or `smalti log read`"
            }
        };
        failed(format_args!("'{name}' is {advice}"))
    }
}

/// Returns the client of the group `name`, which must be a collection.
fn collection(observer: &Observer, name: &str, gateway: &Gateway) -> Result<RawClient, Failure> {
    match GroupContents::of(observer, gateway) {
        GroupContents::Collection(client) => Ok(client),
        other => Err(other.unexpected(name)),
    }
}

fn with_version(line: Line, version: Option<Version>) -> Line {
    line.with("version", version.map(|it| it.index.0))
}

/// A builder for a JSON object whose values are already JSON text. The values are not parsed again,
/// which preserves their field order.
#[derive(Default)]
struct Line(Vec<String>);

impl Line {
    fn event(name: &str) -> Self {
        Self::default().with("event", Some(format_args!("\"{name}\"")))
    }

    /// Adds a field, unless `json` is `None`.
    fn with(mut self, name: &str, json: Option<impl std::fmt::Display>) -> Self {
        self.0.extend(json.map(|json| format!("\"{name}\":{json}")));
        self
    }

    fn print(self) -> Result<(), Failure> {
        print(&escape_json(&format!("{{{}}}\n", self.0.join(","))))
    }
}

/// Treats a closed pipe as success, as in `smalti get prices | head`. If `is_endless` is set, the
/// command runs until it is stopped, so a signal also counts as success.
fn finish(result: Result<bool, Failure>, is_endless: bool) -> Result<bool, Failure> {
    match result {
        Err(Failure::Output(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(true),
        Err(Failure::Interrupted) if is_endless => Ok(true),
        result => result,
    }
}
