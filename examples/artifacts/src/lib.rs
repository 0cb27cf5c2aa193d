//! A server that stores large files, and a client whose transfers survive failures.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`protocol`] | The functions, and the digest that identifies an artifact |
//! | [`server`] | The handlers, which store the artifacts in the node's files |
//! | [`client`] | Uploads and downloads, which resume after an error |
//!
//! An upload is one idempotent call for each chunk. The server does not sync these chunks, so a
//! power failure can lose any of them. Each attempt therefore compares the digests of the stored
//! chunks, and sends only those that differ. At the end, the server verifies the whole file, syncs
//! it and gives it its final name. A download is a streamed call that starts at an offset.
//!
//! The server uses [`smalti::files`], so the simulated test runs the same code as production.

pub mod client;
pub mod protocol;
pub mod server;
