//! The requests of clients to an application's state machine, other than plain queries.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::wire::{self, WireDecodeError, WireVersion};
use smalti_consensus::ids::Version;

/// The first byte of an encoded [`MachineQuery`]. MessagePack never uses this byte, so no plain
/// query starts with it, and an older gateway rejects the request.
const MARKER: u8 = 0xc1;

/// A read that a gateway does not pass to the state machine as it is. The bytes are MessagePack.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum MachineQuery {
    /// Runs the query once the gateway's state has another version.
    After(Version, Bytes),
    /// Returns a handwritten command as the gateway would submit it, with its versions.
    Encode(Bytes),
    /// Runs a handwritten query, unless it has an unknown field.
    Strict(Bytes),
}

impl MachineQuery {
    /// The first wire version whose gateways serve these requests.
    pub(in crate::groups) const SINCE: WireVersion = WireVersion::V18;

    pub(in crate::groups) fn encode(&self) -> Bytes {
        let mut out = BytesMut::from(&[MARKER][..]);
        wire::encode_into(self, &mut out).expect("numbers and byte strings can always be encoded");
        out.freeze()
    }

    /// Returns `None` if `bytes` are a plain query.
    pub(in crate::groups) fn decode(bytes: &[u8]) -> Result<Option<Self>, WireDecodeError> {
        bytes.strip_prefix(&[MARKER]).map(wire::decode).transpose()
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::value;

    use super::*;

    #[test]
    fn a_request_is_never_a_plain_query() {
        let nil = Bytes::from_static(&[0xc0]);
        assert!(matches!(MachineQuery::decode(&nil), Ok(None)));
        let request = MachineQuery::Encode(nil.clone()).encode();
        assert!(!value::is_well_formed(&request));
        let decoded = MachineQuery::decode(&request);
        assert!(matches!(decoded, Ok(Some(MachineQuery::Encode(it))) if it == nil));
        assert!(MachineQuery::decode(&request[..2]).is_err());
    }
}
