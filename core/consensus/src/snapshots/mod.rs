//! Encodes, saves and transfers the snapshots of a member, together with its entries and events.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `server` | Decides when to encode, save and serve snapshots, and when to compact the log |
//! | `cache` | Retains snapshots and entries for the peers that are fetching them |
//! | `encode` | Encodes snapshot points in parts |
//! | `writer` | Tracks the stored snapshot |
//! | `room` | Makes each stored snapshot wait for its turn and for space |
//! | `serve` | Serves entries to other members |
//! | `download` | Fetches entries, snapshots and events from other members |

mod cache;
mod download;
mod encode;
mod room;
mod serve;
mod server;
mod writer;

pub(crate) use self::download::{CatchUp, CatchUpOutput, EventFetch, Gap, download_buffer_len};
pub(crate) use self::encode::EncodedPart;
pub(crate) use self::room::{DownloadRoom, SnapshotTurn, can_store};
pub(crate) use self::serve::fetch;
pub(crate) use self::server::{SnapshotServer, may_replace_snapshot};
pub(crate) use self::writer::stage_snapshot;
