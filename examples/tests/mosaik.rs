//! Code from mosaik's documentation that must compile with only the changes that
//! `docs/src/mosaik.md` lists.
//!
//! These functions are not run, because they search the local network for peers.

#![expect(dead_code, reason = "the test is that the code compiles")]
#![expect(
    unused_must_use,
    unused_variables,
    reason = "handling these values would change the code whose compatibility is tested"
)]

use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use smalti::discovery::PeerAddr;
use smalti::*;

type Done = Result<(), Box<dyn std::error::Error>>;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Data1(u32);

async fn streams() -> Done {
    let network_id = NetworkId::random();

    let n0 = Network::new(network_id).await?;
    let n1 = Network::new(network_id).await?;
    let n2 = Network::new(network_id).await?;

    let p0 = n0.streams().produce::<Data1>();
    let mut c1 = n1.streams().consume::<Data1>();
    let mut c2 = n2.streams().consume::<Data1>();

    p0.when()
        .subscribed()
        .minimum_of(2)
        .await
        .expect("still running");

    p0.send(Data1(42)).await?;

    assert_eq!(c1.next().await, Some(Data1(42)));
    assert_eq!(c2.next().await, Some(Data1(42)));
    Ok(())
}

fn predicates(network: &Network) -> Done {
    let producer = network
        .streams()
        .producer::<Data1>()
        .accept_if(|peer| peer.tags().contains(&"tag1".into()))
        .require(|peer| peer.tags().contains(&"authorized".into()))
        .online_when(|c| c.minimum_of(2))
        .with_max_consumers(4)
        .build()?;
    let consumer = network
        .streams()
        .consumer::<Data1>()
        .subscribe_if(|peer| peer.tags().contains(&"tag2".into()))
        .require(|peer| peer.rtt_below(std::time::Duration::from_millis(50)))
        .online_when(|c| c.minimum_of(0))
        .build()?;
    Ok(())
}

async fn replicate<M: groups::StateMachine>(
    network: &Network,
    group_key: GroupKey,
    counter: M,
    increment: M::Command,
) -> Done {
    let group = network
        .groups()
        .with_key(group_key)
        .with_state_machine(counter)
        .with_storage(groups::Storage::InMemory)
        .join()
        .await?;
    group.when().leader_elected().await;
    group.execute(increment).await?;
    Ok(())
}

async fn bootstrap(network_id: NetworkId, bootstrap_addr: PeerAddr) -> Done {
    let network = Network::builder(network_id)
        .with_discovery(
            discovery::Config::builder()
                .with_bootstrap(bootstrap_addr)
                .with_tags("matcher"),
        )
        .build()
        .await?;
    Ok(())
}

fn bootstrap_by_id(peer: PeerId) {
    discovery::Config::builder().with_bootstrap(peer);
}

fn conditions(group: &Group) {
    group.when().is_leader();
    group.when().is_follower();
    group.when().leader_changed();
    group.when().is_online();
}

const STORE: StoreId = unique_id!("store");
const NETWORK: NetworkId = id!("network");
