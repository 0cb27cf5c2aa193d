//! Encodes, saves and transfers the snapshots of a member, together with its entries and events.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `encode` | Encodes snapshot points in parts |
//! | `writer` | Tracks the stored snapshot, and compacts the log |
//! | `cache`, `serve` | Serves snapshots and entries to other members |
//! | `download` | Fetches entries, snapshots and events from other members |

mod cache;
mod download;
mod encode;
mod serve;
mod writer;

pub(crate) use self::cache::SnapshotCache;
pub(crate) use self::download::{CatchUp, CatchUpOutput, EventFetch, Gap};
pub(crate) use self::encode::{Destination, EncodeStep, EncodedPart, Encoding, SnapshotEncoder};
pub(crate) use self::serve::fetch;
pub(crate) use self::writer::SnapshotWriter;
