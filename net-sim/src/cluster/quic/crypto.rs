//! Cryptography whose randomness is derived from the seed.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use rustls::crypto::ring::{self as cryptography, cipher_suite};
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret,
    SupportedKxGroup,
};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use rustls::{Error, NamedGroup, PeerMisbehaved};

use super::super::current::CurrentRun;
use super::super::state::{BootId, Run};
use crate::NodeIndex;
use crate::rng::Streams;

/// Returns the production provider with a seeded random source and a seeded key exchange.
#[allow(deprecated, reason = "as in production")]
pub(super) fn provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![&SeededKeyExchange],
        secure_random: &SeededRandom,
        ..cryptography::default_provider()
    }
}

/// The random streams for cryptography, one for each boot of each host.
pub(in super::super) struct CryptoStreams {
    streams: Streams,
    by_boot: BTreeMap<(NodeIndex, u32), ChaCha8Rng>,
}

impl CryptoStreams {
    pub(in super::super) fn new(streams: &Streams) -> Self {
        Self {
            streams: streams.branch("secrets"),
            by_boot: BTreeMap::new(),
        }
    }

    fn fill(&mut self, boot: (NodeIndex, u32), bytes: &mut [u8]) {
        let streams = &self.streams;
        let rng = self.by_boot.entry(boot);
        rng.or_insert_with(|| streams.stream(&format!("{} {}", boot.0, boot.1)))
            .fill_bytes(bytes);
    }
}

/// A random source that uses the stream of the running host.
#[derive(Debug)]
struct SeededRandom;

impl SecureRandom for SeededRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        let run = CurrentRun::get().ok_or(GetRandomFailed)?;
        let mut state = run.lock();
        // The destructors of a crashed host use a separate stream, whose output never leaves the
        // host.
        let boot = match state.current_host() {
            Some(node) => (node, state.host(node).boot),
            None => (NodeIndex(u32::MAX), 0),
        };
        state.secrets.fill(boot, bytes);
        Ok(())
    }
}

/// A key exchange with the message sizes of X25519, in which the shared secret is the XOR of two
/// random key shares. It provides no secrecy, which a simulation does not need, and costs almost no
/// CPU time.
#[derive(Debug)]
struct SeededKeyExchange;

impl SupportedKxGroup for SeededKeyExchange {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut share = [0; 32];
        SeededRandom.fill(&mut share)?;
        Ok(Box::new(KeyShare(share)))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

struct KeyShare([u8; 32]);

impl ActiveKeyExchange for KeyShare {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        if peer.len() != self.0.len() {
            return Err(Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare));
        }
        let shared = self.0.iter().zip(peer).map(|(ours, theirs)| ours ^ theirs);
        Ok(SharedSecret::from(shared.collect::<Vec<u8>>()))
    }

    fn pub_key(&self) -> &[u8] {
        &self.0
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

/// The wall clock of a host.
pub(super) struct WallClock {
    pub(super) run: Run,
    pub(super) boot: BootId,
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WallClock({})", self.boot.node)
    }
}

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        let state = self.run.lock();
        let now = state.sim_time(self.boot);
        let wall = state.host(self.boot.node).clock.wall(now);
        Some(UnixTime::since_unix_epoch(Duration::from_micros(
            wall.as_micros(),
        )))
    }
}
