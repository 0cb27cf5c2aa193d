//! Catalog entries of peers that do not exist, which must not delay the work of connected nodes.

use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::net::IpAddr;
use std::time::Duration;

use smalti_base::id::{PeerId, SecretKey};
use smalti_base::wire::{decode, encode};
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::declare::FunctionDef;
use smalti_core::discovery::VerifiedEntry;
use smalti_core::{Network, function};
use smalti_sim::{AppResult, Simulation, sleep, timeout};

use crate::nodes::tickets::{Passes, pass};

const SECOND: Duration = Duration::from_secs(1);
/// A ticket is renewed 2 s before it expires, which is less than the timeout of one dial.
const TICKET_LIFETIME: Duration = Duration::from_secs(6);
/// Enough peers to occupy all slots for ticket fetches.
const MADE_UP_PEERS: u8 = 100;

function!(Guarded = fn(()) -> (), "guarded");
function!(Open = fn(()) -> (), "open");

async fn renew_tickets(network: &Network) -> AppResult {
    let node = network.clone();
    let fetch = move || {
        let ticket = pass(&node, node.local().id(), TICKET_LIFETIME);
        ready(Ok::<_, String>(ticket))
    };
    Ok(network.discovery().renew_ticket(fetch).await?)
}

fn guarded() -> CollectionConfig {
    CollectionConfig::default().require_ticket(Passes)
}

async fn serve(network: Network) -> AppResult {
    renew_tickets(&network).await?;
    let map = Map::<u8, u8>::builder(&network, "accounts").with_config(guarded());
    let _map = map.online_writer().await?;
    let handler = Guarded::handler(&network).require_ticket(Passes);
    let _guarded = handler.serve(async |(), _| Ok(()))?;
    let _open = Open::handler(&network).serve(async |(), _| Ok(()))?;
    let _open = network.streams().produce::<String>();
    let producer = network.streams().producer::<u64>();
    let _guarded = producer.require_ticket(Passes).build()?;
    pending().await
}

/// Announces copies of the entry of `original`, each with a new id and an unreachable address.
async fn announce_copies(network: &Network, original: PeerId) -> AppResult {
    let catalog = network.discovery().catalog();
    let entry = catalog.get(&original).ok_or("the server is not listed")?;
    let IpAddr::V4(ip) = entry.addresses()[0].ip() else {
        return Err("the server has no IPv4 address".into());
    };
    let replace = |bytes: &mut [u8], old: &[u8], new: &[u8]| {
        let at = bytes.windows(old.len()).position(|it| it == old);
        let at = at.expect("the entry contains its id and its address");
        bytes[at..at + old.len()].copy_from_slice(new);
    };
    for number in 0..MADE_UP_PEERS {
        let key = SecretKey::from_bytes([number; 32]);
        let mut copy = encode(entry)?.to_vec();
        replace(&mut copy, &ip.octets(), &[192, 0, 2, 99]);
        replace(&mut copy, original.as_bytes(), key.peer_id().as_bytes());
        let copy = VerifiedEntry::sign(decode(&copy)?, &key)?;
        network.discovery().feed(copy.signed().clone()).await?;
    }
    Ok(())
}

/// Uses every feature of the servers while the catalog lists made-up copies of `server`.
async fn use_servers(network: Network, server: PeerId) -> AppResult {
    renew_tickets(&network).await?;
    let map = Map::<u8, u8>::builder(&network, "accounts").with_config(guarded());
    let client = map.client().await?;
    let guarded = Guarded::caller(&network).require_ticket(Passes).build();
    let open = Open::caller(&network).build();
    let consumer = network.streams().consumer::<u64>();
    let consumer = consumer.require_ticket(Passes).build()?;
    while consumer.producers().len() < 2 {
        sleep(SECOND).await;
    }
    announce_copies(&network, server).await?;

    let mut failures = BTreeSet::new();
    let mut check = |operation: &'static str, has_succeeded: bool| {
        failures.extend((!has_succeeded).then_some(operation));
    };
    // Without tickets, the made-up peers are avoided only after one attempt has failed.
    let limited = network.streams().consumer::<String>().with_max_producers(1);
    let limited = limited.build()?;
    let subscribed = succeeds(2 * SECOND, limited.when().online()).await;
    check("first subscription", subscribed);
    check("first call", succeeds(2 * SECOND, open.call(())).await);

    let limit = SECOND / 2;
    for _ in 0..12 {
        check("write", succeeds(limit, client.insert(0, 0)).await);
        check("guarded call", succeeds(limit, guarded.call(())).await);
        check("open call", succeeds(limit, open.call(())).await);
        check("subscriptions", consumer.producers().len() == 2);
        sleep(SECOND).await;
    }
    assert!(failures.is_empty(), "{failures:?}");
    Ok(())
}

async fn succeeds<T, E>(
    limit: Duration,
    operation: impl IntoFuture<Output = Result<T, E>>,
) -> bool {
    matches!(timeout(limit, operation.into_future()).await, Some(Ok(_)))
}

#[test]
fn made_up_peers_do_not_delay_groups_clients_streams_or_calls() {
    let simulation = Simulation::new(1)
        .with_production_settings()
        .without_tokio_timers();
    let server = simulation.peer_id("a");
    let simulation = simulation.service("a", serve).service("b", serve);
    let simulation = simulation.host("user", move |network| use_servers(network, server));
    simulation.run().unwrap();
}
