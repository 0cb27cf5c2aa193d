//! The contents of a TDX ticket, which are a quote and its collateral.

use bytes::Bytes;
use dcap_qvl::QuoteCollateralV3;
use dcap_qvl::quote::Quote;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Digest, NetworkId, PeerId};
use smalti_base::time::WallTime;

/// The attestation evidence that a node presents.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Evidence {
    /// The time at which the quote was generated, according to the trust domain's clock.
    pub(super) generated_at: WallTime,
    pub(super) quote: Bytes,
    /// Intel's signed collateral for the machine, as JSON.
    collateral: String,
}

impl Evidence {
    pub(super) fn new(
        generated_at: WallTime,
        quote: Vec<u8>,
        collateral: &QuoteCollateralV3,
    ) -> serde_json::Result<Self> {
        // A validator of 0.1.0 uses the collateral as it receives it.
        let collateral = serde_json::to_string(&fit(collateral.clone(), &quote))?;
        Ok(Self {
            generated_at,
            quote: quote.into(),
            collateral,
        })
    }

    pub(super) fn collateral(&self) -> serde_json::Result<QuoteCollateralV3> {
        // A node of 0.1.0 sends the collateral as it has read it.
        Ok(fit(serde_json::from_str(&self.collateral)?, &self.quote))
    }
}

/// Removes the machine's certificate (PCK) from `collateral` if `quote` has its own.
///
/// The collateral contains the certificate of the machine for which it was fetched, which the
/// verifier would prefer. The rest of it applies to all machines of that model.
fn fit(mut collateral: QuoteCollateralV3, quote: &[u8]) -> QuoteCollateralV3 {
    collateral
        .pck_certificate_chain
        .take_if(|_| Quote::parse(quote).is_ok_and(|quote| quote.raw_cert_chain().is_ok()));
    collateral
}

/// Returns the report data for a node's quote. It binds the quote to the key that the node proves
/// on each connection, so that no other node can use the quote.
pub(super) fn report_data(peer: &PeerId, network: &NetworkId, generated_at: WallTime) -> [u8; 64] {
    let time = generated_at.as_micros().to_le_bytes();
    let parts = [&peer.as_bytes()[..], network.as_bytes(), &time];
    let digest = Digest::of("smalti tdx report data 1", &parts);
    let mut data = [0; 64];
    data[..32].copy_from_slice(digest.as_bytes());
    data
}
