//! Tests ticket-based access to streams and collections, including ticket expiry.

use std::time::Duration;

use smalti_base::id::{PeerId, StoreId};
use smalti_base::time::WallTime;
use smalti_base::unique_id;
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Map, Writer};
use smalti_core::discovery::Event;
use smalti_core::streams::ConsumerEvent;
use smalti_core::tickets::{
    Expiration, Holder, InvalidTicket, Ticket, TicketClass, TicketValidator,
};
use smalti_sim::{AppResult, Simulation, check};

pub(crate) const PASS: TicketClass = unique_id!("pass");
const GUARDED_MAP: StoreId = unique_id!("said");

/// Accepts tickets that name their holder and the time at which they expire.
pub(crate) struct Passes;

impl TicketValidator for Passes {
    fn class(&self) -> TicketClass {
        PASS
    }

    fn validate(&self, ticket: &[u8], holder: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        let (named, until) = ticket
            .split_at_checked(32)
            .ok_or(InvalidTicket::new("too short"))?;
        if named != holder.id().as_bytes() {
            return Err(InvalidTicket::new("it names another node"));
        }
        let until = until.try_into().map(u64::from_le_bytes);
        let until = until.map_err(|_| InvalidTicket::new("too long"))?;
        Ok(Expiration::At(WallTime::from_micros(until)))
    }
}

/// Creates a ticket for `peer` that is valid for the duration `lifetime`.
pub(crate) fn pass(network: &Network, peer: PeerId, lifetime: Duration) -> Ticket {
    let until = network.clock().wall() + lifetime;
    let mut data = peer.as_bytes().to_vec();
    data.extend(until.as_micros().to_le_bytes());
    Ticket::new(PASS, data).expiring_at(until)
}

async fn produce(network: Network) -> AppResult {
    let producer = network
        .streams()
        .producer::<u64>()
        .require_ticket(Passes)
        .build()?;
    for number in 0.. {
        producer.send(number).await?;
        network.clock().sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

#[test]
fn stream_accepts_only_tickets_issued_to_their_holder() {
    check(2, |seed| {
        let simulation = Simulation::new(seed).service("producer", produce);
        let guest = simulation.peer_id("guest");
        simulation
            .host("guest", move |network| async move {
                let lifetime = Duration::from_secs(9_999);
                let own = pass(&network, network.local().id(), lifetime);
                network.discovery().add_ticket(own)?;
                let mut consumer = network.streams().consume::<u64>();
                consumer.recv().await.ok_or("the node has stopped")?;
                Ok(())
            })
            .host("thief", move |network| async move {
                let mut consumer = network.streams().consume::<u64>();
                let mut events = consumer.events();
                while !matches!(
                    events.recv().await.transpose()?,
                    Some(ConsumerEvent::Refused { .. })
                ) {}
                // Present a copy of another node's ticket.
                let stolen = pass(&network, guest, Duration::from_secs(9_999));
                network.discovery().add_ticket(stolen)?;
                network.clock().sleep(Duration::from_secs(20)).await;
                assert!(consumer.try_recv().is_err(), "a copied ticket was accepted");
                let own = pass(&network, network.local().id(), Duration::from_secs(9_999));
                network.discovery().add_ticket(own)?;
                consumer.recv().await.ok_or("the node has stopped")?;
                Ok(())
            })
    });
}

#[cfg(feature = "long")]
#[test]
fn renewal_keeps_subscription_and_expiry_ends_it() {
    check(2, |seed| {
        // Use the production settings, because the queue must hold the 50 unread messages that
        // precede the end of the subscription.
        Simulation::new(seed)
            .with_production_settings()
            .service("producer", produce)
            .host("consumer", |network| async move {
                let lifetime = Duration::from_secs(20);
                let node = network.clone();
                let local = network.local().id();
                let renewed = network.discovery().renew_ticket(move || {
                    let ticket = pass(&node, local, lifetime);
                    async move { Ok::<_, String>(ticket) }
                });
                renewed.await?;
                let mut consumer = network.streams().consume::<u64>();
                let mut events = consumer.events();
                let first = consumer.recv().await.ok_or("the node has stopped")?;
                // No message is lost during five ticket lifetimes.
                for expected in first + 1..first + 1_000 {
                    let number = consumer.recv().await.ok_or("the node has stopped")?;
                    assert_eq!(number, expected);
                }
                let subscribed = events.recv().await.transpose()?;
                assert!(matches!(subscribed, Some(ConsumerEvent::Subscribed { .. })));
                network.discovery().remove_tickets_of(PASS);
                let last = pass(&network, local, Duration::from_secs(5));
                network.discovery().add_ticket(last)?;
                let ended = events.recv().await.transpose()?;
                assert!(
                    matches!(ended, Some(ConsumerEvent::Unsubscribed { .. })),
                    "{ended:?}"
                );
                Ok(())
            })
    });
}

/// A misconfigured member that accepts any ticket is connected both to the other members and to a
/// node without a valid one. The other members must not admit that node, even though the
/// misconfigured member forwards information about it.
#[cfg(feature = "long")]
#[test]
fn node_without_ticket_is_not_admitted_through_lax_member() {
    fn lax(network: &Network) -> smalti_core::collections::CollectionBuilder<'_, Map<String, u32>> {
        let validator = smalti_core::tickets::TicketPredicate::new(PASS, |_, _| true);
        let config = CollectionConfig::default().require_ticket(validator);
        Map::builder(network, GUARDED_MAP).with_config(config)
    }
    check(2, |seed| {
        let strict = |network: Network| async move {
            let local = network.local().id();
            let own = pass(&network, local, Duration::from_secs(9_999));
            network.discovery().add_ticket(own)?;
            let map = open(&network).await?;
            map.insert(local.short(), 1).await?;
            network.clock().sleep(Duration::from_secs(60)).await;
            assert!(
                !map.view().contains_key("late"),
                "the node without a ticket was admitted"
            );
            Ok(())
        };
        Simulation::new(seed)
            .host("a", strict)
            .host("b", strict)
            .host("c", strict)
            // This node only reads, so it never becomes the leader.
            .service("lax", |network| async move {
                let own = pass(&network, network.local().id(), Duration::from_secs(9_999));
                network.discovery().add_ticket(own)?;
                let map = lax(&network).reader().await?;
                std::future::pending::<()>().await;
                drop(map);
                Ok(())
            })
            .host("late", |network| async move {
                // Start late. Otherwise this node might create the collection, and the others would
                // wait for it.
                network.clock().sleep(Duration::from_secs(10)).await;
                network
                    .discovery()
                    .add_ticket(Ticket::new(PASS, "forged"))?;
                let map = lax(&network).writer().await?;
                let inserted = map.insert("late".to_owned(), 1).await;
                assert!(inserted.is_err(), "the node without a ticket was admitted");
                Ok(())
            })
    });
}

type GuardedMap = Writer<Map<String, u32>>;

async fn open(network: &Network) -> Result<GuardedMap, smalti_core::Error> {
    let config = CollectionConfig::default().require_ticket(Passes);
    Map::builder(network, GUARDED_MAP)
        .with_config(config)
        .writer()
        .await
}

/// The members' clocks are skewed, so a ticket can appear expired to some members, but not to
/// others, before it is renewed.
#[cfg(feature = "long")]
#[test]
fn collection_admits_only_ticket_holders_under_clock_skew() {
    check(2, |seed| {
        let mut simulation = Simulation::new(seed).script(|control| async move {
            control.jump("b", 8_000_000);
            control.jump("c", -8_000_000);
        });
        let late = simulation.peer_id("late");
        for name in ["a", "b", "c"] {
            simulation = simulation.host(name, move |network| async move {
                let node = network.clone();
                let local = network.local().id();
                let renewed = network.discovery().renew_ticket(move || {
                    let ticket = pass(&node, local, Duration::from_secs(30));
                    async move { Ok::<_, String>(ticket) }
                });
                renewed.await?;
                let mut events = network.discovery().events();
                let map = open(&network).await?;
                map.insert(name.to_owned(), 1).await?;
                while map.view().len() < 4 {
                    network.clock().sleep(Duration::from_millis(100)).await;
                }
                let is_late = |event: &Event| matches!(event, Event::TicketRejected { peer, .. } if *peer == late);
                while !events.recv().await.transpose()?.as_ref().is_some_and(is_late) {}
                Ok(())
            });
        }
        simulation.host("late", |network| async move {
            let map = open(&network).await?;
            network.clock().sleep(Duration::from_secs(60)).await;
            assert!(
                map.view().is_empty(),
                "a node without a ticket can read the collection"
            );
            let own = pass(&network, network.local().id(), Duration::from_secs(9_999));
            network.discovery().add_ticket(own)?;
            map.insert("late".to_owned(), 1).await?;
            Ok(())
        })
    });
}
