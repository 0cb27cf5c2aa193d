//! The client of an application's state machine whose types are unknown.

use bytes::{Bytes, BytesMut};
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::value::{DecodeError, EncodeError};

use super::handle::Gateway;
use crate::groups::member::machine_query::MachineQuery;
use crate::groups::state::adapter::Versions;
use crate::groups::{CommandCodec, CommandError, Executed, Queried, QueryError, ReadMode};

/// A [client](super::GroupClient) for tools that do not know the types of a state machine.
///
/// Commands, queries and their results are MessagePack. The methods have the same cancel safety as
/// those of a typed client.
#[derive(Clone, Debug)]
pub struct RawMachineClient(Gateway);

/// A command that a member has [encoded](RawMachineClient::encode).
#[derive(Clone, Debug)]
pub struct EncodedCommand {
    bytes: Bytes,
    required_version: u32,
}

impl CommandCodec for EncodedCommand {
    type Command = Self;
    type Output = Bytes;

    /// Safety: a member stops at a command that requires a later version than its own.
    fn required_version(command: &Self) -> u32 {
        if mutant!(EncodedVersionIgnored) {
            return 0;
        }
        command.required_version
    }

    fn encode(command: &Self, out: &mut BytesMut) -> Result<(), EncodeError> {
        out.extend_from_slice(&command.bytes);
        Ok(())
    }

    fn decode(output: &[u8]) -> Result<Bytes, DecodeError> {
        Ok(Bytes::copy_from_slice(output))
    }
}

impl RawMachineClient {
    /// Returns a client of the gateway's group, which must have an application's state machine.
    #[must_use]
    pub fn new(gateway: &Gateway) -> Self {
        Self(gateway.clone())
    }

    /// Makes the gateway check a command, and add the versions that its state machine assigns. The
    /// call has no effect on the group.
    ///
    /// # Errors
    /// - [`QueryError::Invalid`] if the gateway's type would ignore or change a part of the
    ///   command, or if the gateway must be upgraded.
    /// - [`QueryError::Unreachable`] if no member answers in time.
    pub async fn encode(&self, command: Bytes) -> Result<EncodedCommand, QueryError> {
        let request = MachineQuery::Encode(command);
        let bytes = self
            .0
            .request_machine(ReadMode::Weak, request)
            .await?
            .result;
        let required_version = Versions::required_by(&bytes)
            .map_err(|error| QueryError::Invalid(format!("the result is malformed: {error}")))?;
        Ok(EncodedCommand {
            bytes,
            required_version,
        })
    }

    /// Executes a command exactly once, and returns its output.
    ///
    /// # Errors
    /// Fails under the same conditions as [`GroupClient::execute`](super::GroupClient::execute).
    pub async fn execute(
        &self,
        command: EncodedCommand,
    ) -> Result<Executed<Bytes>, CommandError<()>> {
        let commands = self.0.commands();
        let executed = commands.execute::<EncodedCommand>("execute", command);
        executed.await.map_err(|error| error.map(drop))
    }

    /// Returns the gateway if it is too old to detect the unknown fields of a query.
    #[must_use]
    pub fn lenient_gateway(&self) -> Option<PeerId> {
        self.0.peer_before(MachineQuery::SINCE)
    }

    /// Runs a query, which is strong unless the client was connected for weak reads.
    ///
    /// # Errors
    /// Fails under the same conditions as [`GroupClient::query`](super::GroupClient::query). An
    /// unknown field is invalid too, unless the gateway [is lenient](Self::lenient_gateway).
    pub async fn query(&self, query: Bytes) -> Result<Queried<Bytes>, QueryError> {
        if self.lenient_gateway().is_some() {
            return self.0.query_machine(ReadMode::Strong, query).await;
        }
        let request = MachineQuery::Strict(query);
        self.0.request_machine(ReadMode::Strong, request).await
    }
}
