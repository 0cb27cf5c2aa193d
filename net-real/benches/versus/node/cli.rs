//! A client that runs the CLI once for each request.

use std::process::Command;

use super::machine::Padded;
use super::{Handle, NAME, NodeClient};
use crate::Result;
use crate::operation::{MachineOperation, MapOperation, Operation, ROWS};
use crate::protocol::{Commands, Report};
use crate::values::small_value;
use crate::workload::Request;

pub(crate) const PROGRAM: &str = "smalti";

pub(crate) async fn run_client(bootstrap: String, commands: Commands) -> Result<()> {
    Report::Ready(String::new()).send();
    commands
        .serve(vec![NodeClient::new(Cli { bootstrap })])
        .await
}

struct Cli {
    bootstrap: String,
}

impl Handle for Cli {
    async fn execute(&self, request: Request) -> Result<()> {
        let Request::Operation(operation, number) = request else {
            return request.unsupported();
        };
        let (map, group) = (format!("map:{NAME}"), format!("group:{NAME}"));
        let mut command = Command::new(PROGRAM);
        let mut lines = 1;
        match operation {
            Operation::Map(MapOperation::Get) => {
                command.args(["get", &map, &(number % ROWS).to_string()])
            }
            Operation::Map(MapOperation::Insert) => {
                command.args(["put", &map, &ROWS.to_string(), &small_value(number)])
            }
            Operation::Machine(MachineOperation::Query(len)) => {
                command.args(["query", &group, &len.to_string()])
            }
            Operation::Machine(MachineOperation::Execute(len)) => command.args([
                "execute",
                &group,
                &serde_json::to_string(&Padded::now(len))?,
            ]),
            Operation::Machine(MachineOperation::ReadEvents(count)) => {
                lines = count;
                command.args(["log", "read", &group, "--last", &count.to_string()])
            }
            _ => return request.unsupported(),
        };
        command.args(["--network", NAME, "--bootstrap", &self.bootstrap]);
        // The variables of the user's own network must not apply.
        let variables = std::env::vars_os().map(|(name, _)| name);
        for name in variables.filter(|name| name.as_encoded_bytes().starts_with(b"SMALTI_")) {
            command.env_remove(name);
        }
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().into());
        }
        match String::from_utf8(output.stdout)?.lines().count() {
            printed if printed == lines => Ok(()),
            printed => Err(format!("`{operation}` has printed {printed} of {lines} lines").into()),
        }
    }
}
