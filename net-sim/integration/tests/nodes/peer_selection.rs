//! Selecting peers by id, round-trip time and ticket.

use std::future::pending;
use std::time::Duration;

use smalti_base::id::PeerId;
use smalti_core::declare::FunctionDef;
use smalti_core::discovery::{PeerEntry, PeerInfo};
use smalti_core::functions::{CallError, CallRefusal};
use smalti_core::tickets::{Ticket, TicketClass, TicketPredicate};
use smalti_core::{Network, NetworkBuilder, function};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{Simulation, sleep};

use crate::log::warnings;

function!(Echo = fn(u64) -> Result<u64, ()>, "echo");

const LIMIT: Duration = Duration::from_millis(100);

#[test]
fn peer_id_alone_is_dialled_only_if_its_address_is_known() {
    let simulation = Simulation::new(1);
    let known = simulation.peer_id("known");
    let unknown = PeerId::from_bytes([7; 32]);
    let node = move |network: Network| async move {
        let discovery = network.discovery();
        let mut catalog = discovery.catalog_watch();
        catalog.wait_for(|it| it.get(&known).is_some()).await?;
        discovery.dial(known).await?;
        discovery.sync_with(known).await?;
        let error = discovery.dial([known, unknown]).await.unwrap_err();
        let expected = format!("no address of peer {}", unknown.short());
        assert!(error.to_string().contains(&expected), "{error}");
        assert_eq!(discovery.sync_with(unknown).await, Err(error));
        Ok(())
    };
    let simulation = simulation.service("known", |_| pending());
    simulation.host("node", node).run().unwrap();
}

#[test]
fn bootstrap_id_without_address_is_looked_up_and_a_failure_is_logged() {
    for is_running in [true, false] {
        let mut simulation = Simulation::new(1).without_bootstrap();
        let seed = simulation.peer_id("seed");
        if is_running {
            simulation = simulation.service("seed", |_| pending());
        }
        let configure = move |builder: NetworkBuilder| builder.with_bootstrap(seed);
        let simulation = simulation.host_with("node", configure, move |network| async move {
            sleep(Duration::from_secs(15)).await;
            let is_found = network.discovery().catalog().get(&seed).is_some();
            assert_eq!(is_found, is_running);
            Ok(())
        });
        let log = warnings(|| drop(simulation.run().unwrap()));
        assert_eq!(log.contains("no address is known"), !is_running, "{log}");
    }
}

/// Only the RTT changes after the start, so each step requires a new evaluation of the predicates.
#[test]
fn predicates_are_evaluated_again_when_the_rtt_changes() {
    let is_near = |peer: &PeerInfo<'_>| peer.rtt().is_some_and(|rtt| rtt < LIMIT);
    let peer = async |network: Network| {
        let _producer = network.streams().produce::<u32>();
        let _consumer = network.streams().consume::<u64>();
        let _handler = Echo::handler(&network).serve(async |n, _| Ok(n))?;
        pending().await
    };
    let node = move |network: Network| async move {
        let streams = network.streams();
        let consumer = streams.consumer::<u32>().require(is_near).build()?;
        let producer = streams.producer::<u64>();
        let producer = producer.require(|peer| peer.rtt_below(LIMIT)).build()?;
        let caller = Echo::caller(&network).require(is_near).build();
        let patient = caller.with_timeout(Duration::from_secs(60));
        assert_eq!(patient.call(1).await?, 1);
        for (at, peers) in [(60, 1), (300, 0)] {
            sleep(Duration::from_secs(at)).await;
            assert_eq!(consumer.producers().len(), peers);
            assert_eq!(producer.consumers().len(), peers);
        }
        assert_eq!(caller.call(1).await, Err(CallError::Unavailable));
        Ok(())
    };
    Simulation::new(1)
        .duration(Duration::from_secs(600))
        .service("peer", peer)
        .host("node", node)
        .script(async |control| {
            control.sleep(Duration::from_secs(120)).await;
            control.links(LinkFaults::constant(LIMIT * 2));
        })
        .run()
        .unwrap();
}

#[test]
fn a_ticket_predicate_admits_callers_and_the_handler_counts_their_calls() {
    const CLASS: TicketClass = smalti_base::unique_id!("password");
    let server = async |network: Network| {
        let password = TicketPredicate::new(CLASS, |ticket, _| ticket == b"right");
        let handler = Echo::handler(&network).require_ticket(password);
        let handler = handler.serve(async |n, _| match n {
            0 => Err(()),
            1 => Ok(1),
            _ => pending().await,
        })?;
        let counts = || {
            let stats = handler.stats();
            (stats.served(), stats.failed(), stats.inflight())
        };
        sleep(Duration::from_secs(20)).await;
        assert_eq!(counts(), (2, 0, 1));
        sleep(Duration::from_secs(40)).await;
        assert_eq!(counts(), (2, 1, 0));
        assert!(handler.stats().refused() > 0);
        Ok(())
    };
    let client = async |network: Network| {
        let discovery = network.discovery();
        let echo = Echo::caller(&network).build();
        discovery.add_ticket(Ticket::new(CLASS, "wrong"))?;
        let rejected = Err(CallError::Rejected(CallRefusal::Rejected));
        assert_eq!(echo.call(1).await, rejected);
        discovery.add_ticket(Ticket::new(CLASS, "right"))?;
        assert_eq!(echo.call(1).await?, 1);
        assert_eq!(echo.call(0).await, Err(CallError::Application(())));
        assert_eq!(echo.call(2).await, Err(CallError::TimedOut));
        let catalog = discovery.catalog();
        let functions = catalog.peers().flat_map(PeerEntry::functions);
        assert_eq!(functions.collect::<Vec<_>>(), [Echo::ID]);
        Ok(())
    };
    let simulation = Simulation::new(1).host("server", server);
    simulation.host("client", client).run().unwrap();
}
