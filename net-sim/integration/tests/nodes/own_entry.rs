//! Tests that a change to a node's own catalog entry takes effect before the call returns.

use std::future::pending;
use std::time::Duration;

use smalti_base::id::Tag;
use smalti_core::ErrorKind;
use smalti_core::Network;
use smalti_core::groups::{Group, GroupKey};
use smalti_messaging::functions::ServedFunctions;
use smalti_sim::{Simulation, check, sleep, timeout};

use crate::log::warnings;
use crate::nodes::tickets::{PASS, Passes, pass};

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn changes_are_visible_without_yielding() {
    let simulation = Simulation::new(0).host("a", |network| async move {
        let discovery = network.discovery();
        let tag = Tag::from("tag");
        discovery.add_tags(tag)?;
        assert!(discovery.me().has_tag(&tag));
        let too_many: Vec<Tag> = (0..128).map(|n| Tag::from(n.to_string())).collect();
        let refused = discovery.add_tags(too_many);
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidInput);
        discovery.remove_tags(tag);
        assert!(discovery.me().tags().is_empty());

        let ticket = pass(&network, network.local().id(), HOUR);
        discovery.add_ticket(ticket.clone())?;
        assert!(discovery.me().has_tickets_of(PASS));
        discovery.remove_ticket(&ticket);
        assert!(!discovery.me().has_tickets_of(PASS));
        discovery.add_ticket(ticket.clone())?;
        discovery.remove_tickets_of(PASS);
        assert!(!discovery.me().has_tickets_of(PASS));

        let producer = network.streams().produce::<u64>();
        assert!(discovery.me().streams().contains_key(&producer.stream_id()));
        let handler = network.functions().handler::<u64, u64, ()>("echo");
        let handler = handler.serve(|number, _| async move { Ok(number) })?;
        let function = handler.function();
        assert!(ServedFunctions::of(&discovery.me()).contains(&function));
        drop(handler);
        assert!(!ServedFunctions::of(&discovery.me()).contains(&function));

        network.shutdown().await;
        assert_eq!(
            discovery.add_tags(tag).unwrap_err().kind(),
            ErrorKind::Stopped
        );
        assert_eq!(
            discovery.add_ticket(ticket).unwrap_err().kind(),
            ErrorKind::Stopped
        );
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn a_change_on_an_idle_node_is_gossiped_promptly() {
    const IDLE: Duration = Duration::from_secs(20);
    check(10, |seed| {
        Simulation::new(seed)
            .service("tagged", |network| async move {
                sleep(IDLE).await;
                network.discovery().add_tags(Tag::from("tag"))?;
                pending().await
            })
            .host("watcher", |network| async move {
                sleep(IDLE).await;
                let mut catalog = network.discovery().catalog_watch();
                let tag = Tag::from("tag");
                let seen = catalog.wait_for(|it| it.peers().any(|peer| peer.has_tag(&tag)));
                let seen = timeout(Duration::from_millis(500), seen).await;
                seen.ok_or("the tag was not gossiped")??;
                Ok(())
            })
    });
}

async fn join(network: &Network, key: u8) -> Result<Group, smalti_core::Error> {
    let group = network.groups().with_key(GroupKey::from_bytes([key; 32]));
    group.require_ticket(Passes).join().await
}

#[test]
fn a_join_directly_after_add_ticket_does_not_warn() {
    let simulation = Simulation::new(0).host("a", |network| async move {
        // The first join starts the validation of this node's tickets. The node has no ticket yet,
        // so this join logs the one expected warning.
        let without_ticket = join(&network, 1).await?;
        sleep(Duration::from_secs(1)).await;
        let ticket = pass(&network, network.local().id(), HOUR);
        network.discovery().add_ticket(ticket)?;
        join(&network, 2).await?.execute(()).await?;
        without_ticket.execute(()).await?;
        Ok(())
    });
    let log = warnings(|| _ = simulation.run().unwrap());
    let about_tickets = log
        .lines()
        .filter(|line| line.contains("ticket of the required class"));
    assert_eq!(about_tickets.count(), 1, "{log}");
}
