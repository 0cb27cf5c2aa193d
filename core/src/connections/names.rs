//! Dials a peer at its known addresses and at the addresses that its host names currently resolve
//! to.

use std::net::SocketAddr;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::{ADDRESSES_MAX, Alpn, HostAddr};

use super::scope::resolve_localhost;
use super::{Connections, LinkError};
use crate::runtime::{Connection, DialError};

/// The timeout of a DNS lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which host names are resolved again during a dial. The peer may restart at
/// another address before the dial times out.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

impl Connections {
    /// Dials `peer`, or any node that responds if `peer` is `None`.
    pub(super) async fn connect(
        &self,
        peer: Option<PeerId>,
        mut addresses: Vec<SocketAddr>,
        hosts: &[HostAddr],
        protocol: Alpn,
    ) -> Result<Arc<dyn Connection>, LinkError> {
        // Safety: addresses also come from gossip and from the data directory, and every dial
        // passes this point. A protected node must not reveal its network to another machine.
        self.check_scope(&addresses, hosts)?;
        addresses.retain(|address| self.may_dial(address));
        if addresses.is_empty() {
            let (found, failure) = self.resolve(peer, hosts).await;
            if found.is_empty() {
                return Err(failure.unwrap_or(DialError::NoAddress { peer }).into());
            }
            addresses = found;
        }
        loop {
            let dial = self.0.endpoint.dial(peer, addresses.clone(), protocol);
            let mut new_addresses = crate::select! {
                connection = dial => return Ok(connection?),
                new_addresses = self.wait_for_new_addresses(peer, hosts, &addresses) => new_addresses,
            };
            add(&mut new_addresses, addresses);
            addresses = new_addresses;
        }
    }

    /// Waits until `hosts` resolve to addresses that are not in `tried`, and returns them.
    async fn wait_for_new_addresses(
        &self,
        peer: Option<PeerId>,
        hosts: &[HostAddr],
        tried: &[SocketAddr],
    ) -> Vec<SocketAddr> {
        // The loop is bounded, because some names resolve to different addresses each time.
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
        // If the dial accepts any node, skip this node's own addresses unless there are no others.
        // Resolvers list local addresses first, so the node would otherwise always reach itself.
        let mut own = self.0.endpoint.addresses();
        own.extend(&self.0.advertised);
        if peer.is_none() && found.iter().any(|address| !own.contains(address)) {
            found.retain(|address| !own.contains(address));
        }
        let mut addresses = Vec::new();
        add(&mut addresses, found);
        (addresses, failure)
    }

    async fn look_up(&self, hosts: &[HostAddr]) -> (Vec<SocketAddr>, Option<DialError>) {
        let mut addresses = Vec::new();
        let mut failure = None;
        for host in hosts {
            if self.is_protected() {
                addresses.extend(resolve_localhost(host).into_iter().flatten());
                continue;
            }
            let resolving = self.tasks().runtime().resolve(host.clone());
            let resolved = self.tasks().timeout(RESOLVE_TIMEOUT, "resolve", resolving);
            let reason = match resolved.await {
                Some(Ok(found)) if !found.is_empty() => {
                    addresses.extend(found);
                    continue;
                }
                Some(Ok(_)) => "no addresses found".to_owned(),
                Some(Err(error)) => error.to_string(),
                None => format!("timed out after {RESOLVE_TIMEOUT:?}"),
            };
            tracing::debug!(%host, reason, "failed to resolve host name");
            failure = Some(DialError::Unresolved {
                host: host.clone(),
                reason: reason.into(),
            });
        }
        (addresses, failure)
    }
}

/// Appends the new addresses in `more`, up to the maximum number that is dialled.
fn add(addresses: &mut Vec<SocketAddr>, more: Vec<SocketAddr>) {
    for address in more {
        if addresses.len() < ADDRESSES_MAX && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
}
