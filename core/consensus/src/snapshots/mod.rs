//! Encodes and saves the snapshots of a member.

mod encode;

pub(crate) use self::encode::{Destination, EncodeStep, EncodedPart, Encoding, SnapshotEncoder};
