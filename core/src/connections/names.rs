//! Dials a peer at its known addresses and at the addresses that its host names currently resolve
//! to.

use std::net::SocketAddr;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::{ADDRESSES_MAX, Alpn, HostAddr};

use super::lookups::LookupResult;
use super::scope::resolve_localhost;
use super::{Connections, LinkError};
use crate::runtime::{BoxFuture, Connection, DialError};

/// The time for which a dial waits for a DNS lookup, before it uses the name's last answer.
const RESOLVE_WAIT: Duration = Duration::from_secs(2);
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
        } else {
            // Liveness: if another node has taken the known address, each dial can fail before its
            // own lookup has ended.
            let last = hosts.iter().filter_map(|it| self.0.lookups.last_result(it));
            add(&mut addresses, last.flatten().flatten().collect());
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

    /// Returns all addresses of `hosts`, however long the lookups take. A name whose lookup fails
    /// has no addresses.
    pub(crate) async fn resolve_all(&self, hosts: &[HostAddr]) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        // Safety: the last answer must not be used. The name may have gained addresses since, and
        // the old ones alone would be a quorum for the creation of a group.
        for lookup in self.start_lookups(hosts) {
            addresses.extend(lookup.await.into_iter().flatten());
        }
        addresses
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
        let deadline = self.tasks().runtime().now() + RESOLVE_WAIT;
        for (host, lookup) in hosts.iter().zip(self.start_lookups(hosts)) {
            let result = self.tasks().timeout_at(deadline, "resolve", lookup).await;
            let result = result.or_else(|| self.0.lookups.last_result(host));
            match result.unwrap_or_else(|| Err("the name server has not answered yet".into())) {
                Ok(found) => addresses.extend(found),
                Err(reason) => {
                    let host = host.clone();
                    failure = Some(DialError::Unresolved { host, reason });
                }
            }
        }
        (addresses, failure)
    }

    /// Starts all lookups simultaneously. A protected node sends no DNS query, and finds no
    /// address for a name other than `localhost`.
    fn start_lookups(&self, hosts: &[HostAddr]) -> Vec<BoxFuture<'static, LookupResult>> {
        let start = |host: &HostAddr| -> BoxFuture<'static, LookupResult> {
            if self.is_protected() {
                let found = resolve_localhost(host).into_iter().flatten().collect();
                Box::pin(std::future::ready(Ok(found)))
            } else {
                self.0.lookups.start(self.tasks(), host)
            }
        };
        hosts.iter().map(start).collect()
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
