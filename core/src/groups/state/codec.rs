//! The encoding of commands and of their replies, for every kind of replicated state.

use bytes::BytesMut;
use smalti_base::value::{DecodeError, EncodeError};
use smalti_consensus::application::OutputsBuilder;

use crate::groups::error::CommandError;

/// The reason why a gateway does not forward a command.
pub(crate) enum CommandRefusal {
    /// No member can decode the command.
    Invalid(String),
    /// This member would ignore a part of the command, and an older one may not.
    Lossy,
}

/// The caller's side of a [`ReplicatedState`](smalti_consensus::application::ReplicatedState).
pub(crate) trait CommandCodec {
    type Command;
    type Output;

    /// Returns the application version that all voters must have before `command` is submitted.
    fn required_version(command: &Self::Command) -> u32;

    /// Appends the bytes that the state receives to `out`.
    fn encode(command: &Self::Command, out: &mut BytesMut) -> Result<(), EncodeError>;

    /// Decodes the bytes that the state has written with [`push_output`].
    fn decode(output: &[u8]) -> Result<Self::Output, DecodeError>;
}

/// The first byte of a reply that continues with the output.
const APPLIED: u8 = 0;
/// The only byte of the reply to a command that was not applied.
const REFUSED: u8 = 1;
/// The first byte of a reply that continues with the reason why the output cannot be encoded.
const UNENCODABLE: u8 = 2;

/// Replies to an applied command with the output that `encode` appends.
#[inline]
pub(crate) fn push_output<E: std::fmt::Display>(
    outputs: &mut OutputsBuilder,
    encode: impl FnOnce(&mut BytesMut) -> Result<(), E>,
) {
    let pushed = outputs.push_with(|out| {
        out.extend_from_slice(&[APPLIED]);
        encode(out)
    });
    if let Err(error) = pushed {
        outputs.push(&[&[UNENCODABLE], error.to_string().as_bytes()].concat());
    }
}

/// Replies to a command that no member applies, because it is malformed or its entry is skipped.
pub(crate) fn push_refusal(outputs: &mut OutputsBuilder) {
    outputs.push(&[REFUSED]);
}

/// Returns whether the members have refused the command that has this reply.
pub(in crate::groups) fn is_refusal(reply: &[u8]) -> bool {
    reply == [REFUSED]
}

/// Decodes the reply to a command.
pub(crate) fn decode_reply<C: CommandCodec>(reply: &[u8]) -> Result<C::Output, CommandError<()>> {
    C::decode(output_of(reply)?).map_err(CommandError::Undecodable)
}

/// Returns the encoded output in the reply to a command.
pub(super) fn output_of(reply: &[u8]) -> Result<&[u8], CommandError<()>> {
    match reply {
        [APPLIED, output @ ..] => Ok(output),
        [REFUSED] => Err(CommandError::Refused(())),
        [UNENCODABLE, reason @ ..] => {
            let reason = String::from_utf8_lossy(reason).as_ref().into();
            Err(CommandError::UnencodableOutput(reason))
        }
        _ => Err(CommandError::Unknown),
    }
}
