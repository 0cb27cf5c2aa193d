//! The ticket: a quote, and what proves it.

use bytes::Bytes;
use dcap_qvl::QuoteCollateralV3;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, NetworkId, PeerId};
use smalti_base::time::WallTime;

/// What a node shows.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Evidence {
    /// When the quote was made, by the clock of the trust domain.
    pub(super) made_at: WallTime,
    pub(super) quote: Bytes,
    /// Intel's signed statements about the machine, as JSON.
    collateral: String,
}

impl Evidence {
    pub(super) fn new(
        made_at: WallTime,
        quote: Vec<u8>,
        collateral: &QuoteCollateralV3,
    ) -> serde_json::Result<Self> {
        Ok(Self {
            made_at,
            quote: quote.into(),
            collateral: serde_json::to_string(collateral)?,
        })
    }

    pub(super) fn collateral(&self) -> serde_json::Result<QuoteCollateralV3> {
        serde_json::from_str(&self.collateral)
    }
}

/// What a quote for this node has in it. It binds the quote to the key that the node proves on each connection, so that nobody else can use it.
pub(super) fn report_data(peer: &PeerId, network: &NetworkId, made_at: WallTime) -> [u8; 64] {
    let time = made_at.as_micros().to_le_bytes();
    let parts = [&peer.as_bytes()[..], network.as_bytes(), &time];
    let digest = Digest::of("smalti tdx report data 1", &parts);
    let mut data = [0; 64];
    data[..32].copy_from_slice(digest.as_bytes());
    data
}
