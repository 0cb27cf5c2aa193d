//! Nodes behind simulated NATs connect through a relay, and directly if hole punching succeeds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::{PeerId, StoreId};
use smalti_base::unique_id;
use smalti_core::collections::Set;
use smalti_core::internal::{PeerPath, path_to};
use smalti_core::network::RelayMode;
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::rng::{Streams, between};
use smalti_sim::{AppResult, Control, Nat, Simulation, check};

const NUMBERS: StoreId = unique_id!("numbers");
const RELAYS: [&str; 2] = ["relay", "second relay"];
/// The writing hosts and their NAT types. The first and the last can only communicate through a
/// relay.
const HOSTS: [(&str, Nat); 3] = [
    ("a", Nat::Symmetric),
    ("b", Nat::PortRestricted),
    ("c", Nat::Symmetric),
];

/// A heartbeat that each host sends every 500 ms.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
struct Beat(usize);

/// The pairs of sender and receiver between which a heartbeat has been delivered.
type Delivered = Rc<RefCell<BTreeSet<(usize, usize)>>>;

/// Returns a simulation with a host named `relay` and one further host for each element of `nats`.
/// These further hosts exchange heartbeats.
fn heartbeat_simulation(seed: u64, nats: &[Option<Nat>], delivered: &Delivered) -> Simulation {
    let simulation = Simulation::new(seed).duration(Duration::from_secs(120));
    let mut simulation = simulation.service_with(
        "relay",
        NetworkBuilder::with_relaying,
        |network| async move {
            let _network = network;
            std::future::pending().await
        },
    );
    for (index, nat) in nats.iter().enumerate() {
        let delivered = delivered.clone();
        let name = format!("host {index}");
        simulation = simulation.service(&name, move |network| {
            let delivered = delivered.clone();
            async move {
                let producer = network.streams().produce::<Beat>();
                let mut consumer = network
                    .streams()
                    .consumer::<Beat>()
                    .exclude_local()
                    .build()?;
                let clock = network.clock();
                loop {
                    // The producer may not have subscribers yet.
                    let _ = producer.try_send(Beat(index));
                    let next = clock.now() + Duration::from_millis(500);
                    let left = || next.since(clock.now());
                    while let Some(Some(Beat(from))) = clock.timeout(left(), consumer.recv()).await
                    {
                        delivered.borrow_mut().insert((from, index));
                    }
                }
            }
        });
        if let Some(nat) = nat {
            simulation = simulation.behind(&name, *nat);
        }
    }
    simulation
}

#[test]
fn hosts_behind_all_nat_types_connect_and_most_get_a_direct_path() {
    use Nat::{AddressRestricted, FullCone, PortRestricted, Symmetric};
    let mut nats = vec![None];
    nats.extend([FullCone, AddressRestricted, PortRestricted, PortRestricted].map(Some));
    nats.extend([Symmetric, Symmetric].map(Some));
    let pairs = |is_wanted: &dyn Fn(Option<Nat>, Option<Nat>) -> bool| {
        let all = (0..nats.len()).flat_map(|a| (0..nats.len()).map(move |b| (a, b)));
        let wanted = all.filter(|(a, b)| a != b && is_wanted(nats[*a], nats[*b]));
        wanted.collect::<BTreeSet<_>>()
    };
    let all = pairs(&|_, _| true);
    // A symmetric NAT uses a new port for each destination, so only that destination learns the
    // port.
    let is_strict = |nat| matches!(nat, Some(Symmetric | PortRestricted));
    let is_direct = |a, b| {
        let is_symmetric = a == Some(Symmetric) || b == Some(Symmetric);
        !(is_symmetric && is_strict(a) && is_strict(b))
    };
    let direct = pairs(&is_direct);
    check(2, |seed| {
        let delivered = Delivered::default();
        let seen = delivered.clone();
        let all = all.clone();
        let direct = direct.clone();
        heartbeat_simulation(seed, &nats, &delivered).script(move |control| {
            let delivered = seen.clone();
            let all = all.clone();
            let direct = direct.clone();
            async move {
                delivered.borrow_mut().clear();
                control.wait_until(|| *delivered.borrow() == all).await;
                // Allow time for hole punching.
                control.sleep(Duration::from_secs(10)).await;
                control.crash("relay");
                control.sleep(Duration::from_secs(15)).await;
                delivered.borrow_mut().clear();
                control.sleep(Duration::from_secs(5)).await;
                assert_eq!(*delivered.borrow(), direct);
            }
        })
    });
}

/// Asserts that hosts behind `nats` exchange heartbeats again after `inject_fault` has been applied
/// to each of them.
fn assert_reconnects(nats: [Option<Nat>; 3], inject_fault: fn(&Control, &'static str)) {
    check(2, |seed| {
        let delivered = Delivered::default();
        let seen = delivered.clone();
        heartbeat_simulation(seed, &nats, &delivered).script(move |control| {
            let delivered = seen.clone();
            async move {
                delivered.borrow_mut().clear();
                for host in ["host 0", "host 1", "host 2", "host 0"] {
                    control.wait_until(|| delivered.borrow().len() == 6).await;
                    control.sleep(Duration::from_secs(3)).await;
                    inject_fault(&control, host);
                    control.sleep(Duration::from_millis(100)).await;
                    delivered.borrow_mut().clear();
                }
                control.wait_until(|| delivered.borrow().len() == 6).await;
            }
        })
    });
}

#[test]
fn host_reconnects_after_its_nat_drops_mappings() {
    let nats = [Nat::PortRestricted, Nat::Symmetric, Nat::PortRestricted];
    assert_reconnects(nats.map(Some), Control::reset_nat);
}

#[test]
fn host_reconnects_after_moving_to_another_network() {
    assert_reconnects([None; 3], Control::relocate);
    let nats = [None, Some(Nat::PortRestricted), None];
    assert_reconnects(nats, Control::relocate);
}

#[test]
fn host_is_dialled_at_the_address_that_relays_observe() {
    let is_reached = Rc::new(RefCell::new(false));
    let reached = is_reached.clone();
    let simulation = heartbeat_simulation(5, &[Some(Nat::FullCone)], &Delivered::default());
    let relay = simulation.peer_id("relay");
    let other = simulation.peer_id("host 0");
    let simulation = simulation.service_with(
        "dialer",
        |builder| builder.with_relay_mode(RelayMode::Disabled),
        move |network| {
            let reached = reached.clone();
            async move {
                while network.admin().inspect(other).await.is_err() {
                    network.clock().sleep(Duration::from_millis(100)).await;
                }
                assert_ne!(path_to(&network, other), Some(PeerPath::Relayed));
                assert!(path_to(&network, relay).is_some());
                *reached.borrow_mut() = true;
                std::future::pending().await
            }
        },
    );
    let simulation = simulation.script(move |control| {
        let is_reached = is_reached.clone();
        async move { control.wait_until(|| *is_reached.borrow()).await }
    });
    simulation.run().unwrap();
}

/// Inspects the only peer that is not a relay, once, as soon as it appears in the catalog.
async fn inspect_immediately(
    network: Network,
    relay: PeerId,
    answers: Rc<Cell<usize>>,
) -> AppResult {
    let mut catalog = network.discovery().catalog_watch();
    let catalog = catalog.wait_for(|it| it.peers_count() == 2).await?;
    let mut peers = catalog.peers().map(|peer| *peer.id());
    let other = peers
        .find(|id| *id != relay)
        .ok_or("there is no other peer")?;
    network.admin().inspect(other).await?;
    answers.set(answers.get() + 1);
    std::future::pending().await
}

#[test]
fn hosts_that_start_together_connect_at_the_first_attempt() {
    let simulation = |seed| {
        let answers = Rc::new(Cell::new(0));
        let mut simulation = heartbeat_simulation(seed, &[], &Delivered::default());
        let relay = simulation.peer_id("relay");
        for name in ["a", "b"] {
            let answers = answers.clone();
            let inspector = move |network| inspect_immediately(network, relay, answers.clone());
            simulation = simulation
                .service(name, inspector)
                .behind(name, Nat::Symmetric);
        }
        simulation.script(move |control| {
            let answers = answers.clone();
            answers.set(0);
            async move { control.wait_until(|| answers.get() == 2).await }
        })
    };
    // Run many seeds, because only some produce the race under test: a host is dialled through its
    // relays before it has announced them.
    check(40, simulation);
}

/// The state that the hosts of a run share outside the network.
#[derive(Default)]
struct Written {
    acknowledged: BTreeSet<u32>,
    /// Whether writing has ended and the hosts should verify their contents.
    is_over: bool,
    /// The hosts that have all acknowledged writes.
    complete: BTreeSet<usize>,
}

/// Inserts numbers into a set until writing ends, then checks that the set has all acknowledged
/// writes of all hosts.
async fn write(network: Network, index: usize, written: Rc<RefCell<Written>>) -> AppResult {
    let numbers = Set::<u32>::builder(&network, NUMBERS)
        .online_writer()
        .await?;
    for number in (index as u32..).step_by(HOSTS.len()) {
        if written.borrow().is_over {
            break;
        }
        // Writes with an unknown outcome are not checked.
        if numbers.insert(number).await.is_ok() {
            written.borrow_mut().acknowledged.insert(number);
        }
        network.clock().sleep(Duration::from_millis(100)).await;
    }
    loop {
        let stored: BTreeSet<u32> = numbers.iter().collect();
        if written.borrow().acknowledged.is_subset(&stored) {
            written.borrow_mut().complete.insert(index);
        }
        network.clock().sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn no_write_is_lost_while_relays_crash_and_nats_drop_mappings() {
    check(2, |seed| {
        let written: Rc<RefCell<Written>> = Rc::default();
        let mut simulation = Simulation::new(seed).duration(Duration::from_secs(180));
        for relay in RELAYS {
            simulation = simulation.service_with(
                relay,
                NetworkBuilder::with_relaying,
                |network| async move {
                    let _network = network;
                    std::future::pending().await
                },
            );
        }
        for (index, (name, nat)) in HOSTS.iter().enumerate() {
            let written = written.clone();
            let write = move |network| write(network, index, written.clone());
            simulation = simulation.service(name, write).behind(name, *nat);
        }
        simulation.script(move |control| {
            let written = written.clone();
            *written.borrow_mut() = Written::default();
            async move {
                let mut rng = Streams::new(seed).stream("relays");
                let mut pause = |most| {
                    let least = Duration::from_millis(500);
                    between(&mut rng, least, Duration::from_secs(most))
                };
                let begun = || written.borrow().acknowledged.len() > 20;
                control.wait_until(begun).await;
                for (relay, (host, _)) in RELAYS.iter().cycle().zip(HOSTS) {
                    control.crash(*relay);
                    control.sleep(pause(15)).await;
                    control.reset_nat(host);
                    control.sleep(pause(5)).await;
                    control.restart(*relay);
                    control.sleep(pause(5)).await;
                }
                written.borrow_mut().is_over = true;
                let complete = || written.borrow().complete.len() == HOSTS.len();
                let within = Duration::from_secs(60);
                control.eventually(within, "all have all", complete).await;
            }
        })
    });
}

#[test]
fn the_second_relay_takes_over_from_the_first() {
    let delivered = Delivered::default();
    let seen = delivered.clone();
    let nats = [Some(Nat::Symmetric), Some(Nat::Symmetric)];
    let simulation = heartbeat_simulation(6, &nats, &delivered).service_with(
        "second relay",
        NetworkBuilder::with_relaying,
        |network| async move {
            let _network = network;
            std::future::pending().await
        },
    );
    let simulation = simulation.script(move |control| {
        let delivered = seen.clone();
        async move {
            for relay in ["relay", "second relay"] {
                control.wait_until(|| delivered.borrow().len() == 2).await;
                control.sleep(Duration::from_secs(10)).await;
                control.crash(relay);
                delivered.borrow_mut().clear();
                control.wait_until(|| delivered.borrow().len() == 2).await;
                // Wait until connections through the crashed relay would have timed out.
                control.sleep(Duration::from_secs(15)).await;
                delivered.borrow_mut().clear();
                control.wait_until(|| delivered.borrow().len() == 2).await;
                control.restart(relay);
            }
        }
    });
    simulation.run().unwrap();
}
