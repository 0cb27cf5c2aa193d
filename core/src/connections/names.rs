//! Where a peer is dialled: at the addresses that are known, and at those that the names of its hosts have now.

use std::net::SocketAddr;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::{ADDRESSES_MAX, Alpn, HostAddr};

use super::{Connections, LinkError};
use crate::runtime::{Connection, DialError};

/// How long a resolver may take.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Names are resolved again after this time while nobody answers: the peer may come back elsewhere before the dial
/// is given up.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

impl Connections {
    /// Dials `peer`, or whoever answers.
    pub(super) async fn connect(
        &self,
        peer: Option<PeerId>,
        mut addresses: Vec<SocketAddr>,
        hosts: &[HostAddr],
        protocol: Alpn,
    ) -> Result<Arc<dyn Connection>, LinkError> {
        if addresses.is_empty() {
            let (found, failure) = self.resolve(peer, hosts).await;
            if found.is_empty() {
                return Err(failure.unwrap_or(DialError::NoAddress { peer }).into());
            }
            addresses = found;
        }
        loop {
            let dial = self.0.endpoint.dial(peer, addresses.clone(), protocol);
            let mut elsewhere = crate::select! {
                connection = dial => return Ok(connection?),
                elsewhere = self.moved(peer, hosts, &addresses) => elsewhere,
            };
            add(&mut elsewhere, addresses);
            addresses = elsewhere;
        }
    }

    /// Completes when the names of `hosts` have addresses that are not among those that are `tried`.
    async fn moved(
        &self,
        peer: Option<PeerId>,
        hosts: &[HostAddr],
        tried: &[SocketAddr],
    ) -> Vec<SocketAddr> {
        // Bounded, since some names have other addresses each time they are resolved.
        while !hosts.is_empty() && tried.len() < ADDRESSES_MAX {
            let (mut found, _) = self.resolve(peer, hosts).await;
            found.retain(|address| !tried.contains(address));
            if !found.is_empty() {
                return found;
            }
            let runtime = self.tasks().runtime();
            let next = runtime.now() + RESOLVE_INTERVAL;
            runtime.sleep_until(next, "resolve again").await;
        }
        std::future::pending().await
    }

    /// Returns all addresses of `hosts`, or none if the lookup fails.
    pub(crate) async fn resolve_all(&self, hosts: &[HostAddr]) -> Vec<SocketAddr> {
        self.look_up(hosts).await.0
    }

    /// Returns the addresses at which to dial `peer`, and the last lookup error.
    async fn resolve(
        &self,
        peer: Option<PeerId>,
        hosts: &[HostAddr],
    ) -> (Vec<SocketAddr>, Option<DialError>) {
        let (mut found, failure) = self.look_up(hosts).await;
        // Resolvers sort a node's own address first, so the node would only ever reach itself.
        let own = self.0.endpoint.addresses();
        if peer.is_none() && found.iter().any(|address| !own.contains(address)) {
            found.retain(|address| !own.contains(address));
        }
        let mut addresses = Vec::new();
        add(&mut addresses, found);
        (addresses, failure)
    }

    async fn look_up(&self, hosts: &[HostAddr]) -> (Vec<SocketAddr>, Option<DialError>) {
        let (mut addresses, mut failure) = (Vec::new(), None);
        for host in hosts {
            let resolving = self.tasks().runtime().resolve(host.clone());
            let resolved = self.tasks().timeout(RESOLVE_TIMEOUT, "resolve", resolving);
            let reason = match resolved.await {
                Some(Ok(found)) if !found.is_empty() => {
                    addresses.extend(found);
                    continue;
                }
                Some(Ok(_)) => "it has no address".to_owned(),
                Some(Err(error)) => error.to_string(),
                None => format!("there is no answer within {RESOLVE_TIMEOUT:?}"),
            };
            tracing::debug!(%host, reason, "a host name cannot be resolved");
            failure = Some(DialError::Unresolved {
                host: host.clone(),
                reason: reason.into(),
            });
        }
        (addresses, failure)
    }
}

/// Appends those of `more` that are not there, up to the most that are dialled.
fn add(addresses: &mut Vec<SocketAddr>, more: Vec<SocketAddr>) {
    for address in more {
        if addresses.len() < ADDRESSES_MAX && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
}
