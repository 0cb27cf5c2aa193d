//! Reading collections as JSON without joining their groups.

use std::future::pending;
use std::time::Duration;

use smalti_base::id::PeerId;
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, JsonEvent, JsonReader, Map};
use smalti_core::groups::{OperationError, OperationRefused};
use smalti_sim::{AppResult, Simulation, sleep};

use crate::nodes::threat_model::{Staff, add_ticket};

const MINUTE: Duration = Duration::from_secs(60);

/// Watches the only collection of `peer`.
async fn watch(network: &Network, peer: PeerId) -> JsonReader {
    sleep(MINUTE).await;
    let inspection = network.inspect(peer).await.expect("the peer runs");
    let credentials = CollectionConfig::default().credentials("map", inspection.groups[0].group);
    let reader = network.read_json(peer, credentials, true).await;
    assert_eq!(network.groups().joined(), []);
    reader.expect("the read is authorized")
}

/// Returns the events until the read fails, and the error.
async fn drain(mut reader: JsonReader) -> (Vec<String>, OperationError) {
    let mut events = Vec::new();
    loop {
        events.push(match reader.recv().await {
            Ok(Some(JsonEvent::Snapshot(_))) => "snapshot".to_owned(),
            Ok(Some(JsonEvent::Change(change))) => change.value.unwrap_or_default(),
            Ok(Some(event)) => format!("{event:?}"),
            Ok(None) => panic!("a watch must not end without an error"),
            Err(error) => return (events, error),
        });
    }
}

async fn member(network: Network) -> AppResult {
    let _map = Map::<u32, u32>::builder(&network, "map")
        .online_writer()
        .await?;
    pending().await
}

#[test]
fn a_watch_ends_when_the_ticket_expires() {
    let simulation = Simulation::new(1).duration(10 * MINUTE);
    let peer = simulation.peer_id("member");
    simulation
        .service("member", |network| async move {
            add_ticket(&network, 100 * MINUTE)?;
            let config = CollectionConfig::default().require_ticket(Staff);
            let map = Map::<u32, u32>::builder(&network, "map")
                .with_config(config)
                .online_writer()
                .await?;
            for value in 0..10 {
                map.insert(0, value).await?;
                sleep(MINUTE * 3 / 2).await;
            }
            Ok(())
        })
        .host("client", move |network| async move {
            add_ticket(&network, 2 * MINUTE)?;
            let (events, error) = drain(watch(&network, peer).await).await;
            assert_eq!(events, ["snapshot", "0", "Synced", "1"]);
            assert_eq!(error, OperationRefused::MissingTicket.into());
            Ok(())
        })
        .run()
        .unwrap();
}

#[test]
fn a_watch_reports_a_lost_quorum_and_a_lost_member() {
    let simulation = Simulation::new(1).duration(10 * MINUTE);
    let peer = simulation.peer_id("a");
    simulation
        .service("a", member)
        .service("b", member)
        .service("c", member)
        .host("client", move |network| async move {
            let (events, error) = drain(watch(&network, peer).await).await;
            assert_eq!(
                events,
                ["snapshot", "Synced", "Online(false)", "Online(true)"]
            );
            assert!(matches!(error, OperationError::Link(_)), "{error}");
            Ok(())
        })
        .script(|control| async move {
            control.sleep(2 * MINUTE).await;
            control.partition("a", ["b", "c"]);
            control.sleep(MINUTE / 6).await;
            control.repair_all();
            control.sleep(MINUTE).await;
            control.crash("a");
        })
        .run()
        .unwrap();
}

#[test]
fn a_lagging_watch_receives_a_snapshot_and_ends_with_the_collection() {
    let simulation = Simulation::new(1).duration(10 * MINUTE);
    let peer = simulation.peer_id("member");
    simulation
        .service("member", |network| async move {
            let map = Map::<u32, u32>::builder(&network, "map")
                .online_writer()
                .await?;
            sleep(2 * MINUTE).await;
            // The change history is shorter than this batch.
            map.extend((0..20_000).map(|value| (0, value))).await?;
            sleep(MINUTE).await;
            drop(map);
            pending().await
        })
        .host("client", move |network| async move {
            let (events, error) = drain(watch(&network, peer).await).await;
            assert_eq!(
                events,
                ["snapshot", "Synced", "snapshot", "19999", "Synced"]
            );
            assert_eq!(error, OperationRefused::NotAMember.into());
            Ok(())
        })
        .run()
        .unwrap();
}

#[test]
fn each_value_is_shown_with_the_fields_of_its_writer() {
    #[derive(Clone, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Old {
        price: u32,
    }
    #[derive(Clone, PartialEq, serde::Serialize, serde::Deserialize)]
    struct New {
        note: Option<String>,
        price: u32,
    }

    let simulation = Simulation::new(1).duration(10 * MINUTE);
    let peer = simulation.peer_id("old");
    simulation
        .service("old", |network| async move {
            let map = Map::<u32, Old>::builder(&network, "map")
                .online_writer()
                .await?;
            map.extend([0, 2].map(|price| (price, Old { price })))
                .await?;
            sleep(2 * MINUTE).await;
            drop(map);
            pending().await
        })
        .service("new", |network| async move {
            let map = Map::<u32, New>::builder(&network, "map")
                .online_writer()
                .await?;
            let note = Some("sale".to_owned());
            map.insert(1, New { note, price: 1 }).await?;
            pending().await
        })
        .host("client", move |network| async move {
            let (events, _) = drain(watch(&network, peer).await).await;
            let new = r#"{"note":"sale","price":1}"#;
            assert_eq!(events[1..4], [r#"{"price":0}"#, new, r#"{"price":2}"#]);
            Ok(())
        })
        .run()
        .unwrap();
}
