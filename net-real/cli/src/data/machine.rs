//! `smalti query` and `smalti execute`.

use clap::Args;
use smalti::Consistency;
use smalti::groups::{CommandError, Gateway, QueryError};
use smalti::primitives::Bytes;
use smalti_core::internal::raw::RawMachineClient;

use super::json::to_json;
use super::operand::Operand;
use super::output::note;
use super::write::{self, WriteArguments, read_only};
use super::{GroupContents, Line, connect, failed, finish, warn_if_stale, with_version};
use crate::Failure;
use crate::args::ObserverArguments;
use crate::group::{CredentialArguments, Credentials};
use crate::observer::{Observer, observe_members};

#[derive(Debug, Args)]
pub(crate) struct QueryArguments {
    /// The name or group id prefix of the group
    #[arg(value_name = "GROUP")]
    name: String,

    /// The query as JSON or as a plain string, or - for standard input
    query: String,

    /// Read from a member that has no leader or has not caught up
    #[arg(long, env = "SMALTI_ALLOW_STALE")]
    allow_stale: bool,

    #[command(flatten)]
    pub(crate) observer: ObserverArguments,

    #[command(flatten)]
    credentials: CredentialArguments,
}

/// Returns the client of the group `name`, which must have a custom state machine.
fn open(observer: &Observer, name: &str, gateway: &Gateway) -> Result<RawMachineClient, Failure> {
    match GroupContents::of(observer, gateway) {
        GroupContents::StateMachine(client) => Ok(client),
        other => Err(other.unexpected(name)),
    }
}

/// Sends the encodings of `operand` until the gateway accepts one. The operand may have been meant
/// as a string. If it was not, the error is that of the likeliest encoding.
async fn first_valid<T>(
    operand: &Operand,
    send: impl AsyncFn(Bytes) -> Result<T, QueryError>,
) -> Result<T, QueryError> {
    let mut first_error = None;
    for encoding in operand.encodings() {
        match send(encoding).await {
            Err(error @ QueryError::Invalid(_)) => first_error = first_error.or(Some(error)),
            result => return result,
        }
    }
    Err(first_error.expect("an operand has an encoding"))
}

/// Prints the result of a query.
pub(crate) async fn query(arguments: QueryArguments) -> Result<bool, Failure> {
    let name = &arguments.name;
    let query = Operand::read("query", &arguments.query)?;
    let credentials = Credentials::new(arguments.credentials, None)?;
    let consistency = if arguments.allow_stale {
        Consistency::Weak
    } else {
        Consistency::Strong
    };
    let key = credentials.key();
    let printed = observe_members(arguments.observer, key, name, async |observer| {
        let gateway = connect(observer, name, &credentials, consistency).await?;
        let client = open(observer, name, &gateway)?;
        warn_if_stale(&gateway);
        if let Some(peer) = client.lenient_gateway() {
            note(format_args!(
                "warning: {} runs Smalti 0.1, and ignores misspelled fields of the query",
                peer.short()
            ));
        }
        let queried = first_valid(&query, async |query| client.query(query).await).await;
        let queried = queried.map_err(failed)?;
        let line = with_version(Line::default(), queried.version);
        line.with("result", Some(to_json(&queried.result)))
            .print()?;
        Ok(true)
    });
    finish(printed.await, false)
}

/// Executes a command, and prints its output.
pub(crate) async fn execute(
    name: &str,
    arguments: WriteArguments,
    command: String,
) -> Result<bool, Failure> {
    let command = Operand::read("command", &command)?;
    write::run(name, arguments, async |observer, gateway| {
        let client = open(observer, name, &gateway)?;
        let encoded = first_valid(&command, async |command| client.encode(command).await).await;
        let encoded = encoded.map_err(|error| match error {
            QueryError::Invalid(reason) | QueryError::Unreachable(reason) => {
                failed(format_args!("the command was not sent: {reason}"))
            }
            error => failed(format_args!("the command was not sent: {error}")),
        })?;
        let executed = client.execute(encoded).await.map_err(|error| match error {
            CommandError::ReadOnly(()) => read_only(),
            error => failed(error),
        })?;
        let line = with_version(Line::default(), Some(executed.version));
        Ok(line.with("output", Some(to_json(&executed.output))))
    })
    .await
}
