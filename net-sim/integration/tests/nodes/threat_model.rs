//! Performs every operation as every party, and compares the results with `SECURITY.md`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::{GroupId, PeerId, StoreId};
use smalti_base::time::WallTime;
use smalti_base::unique_id;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::declare::FunctionDef;
use smalti_core::groups::{GroupCredentials, Storage, WriteKey};
use smalti_core::internal::{Access, OperationRefused};
use smalti_core::leases::Leases;
use smalti_core::logs::Log;
use smalti_core::streams::{Json, Start};
use smalti_core::tickets::{
    Expiration, Holder, InvalidTicket, Ticket, TicketClass, TicketPredicate, TicketValidator,
};
use smalti_core::{GroupKey, Network, NetworkBuilder, StreamConsumer, StreamProducer};
use smalti_discovery::paths::Reachability;
use smalti_sim::{AppResult, Nat, Simulation, sleep, timeout};

const DOCUMENT: &str = include_str!("../../../../SECURITY.md");

const SECRET: &str = "the secret of the threat model's network";
const GROUP_KEY: GroupKey = GroupKey::from_bytes([1; 32]);
const PRICES: StoreId = unique_id!("prices");
const JOURNAL: StoreId = unique_id!("journal");
const LOCKS: StoreId = unique_id!("locks");
/// A collection that the servers never create.
const FRESH: StoreId = unique_id!("fresh");
/// A collection that the party tries to delete.
const OBSOLETE: StoreId = unique_id!("obsolete");
/// The time after which an operation counts as denied.
const DENIAL_TIMEOUT: Duration = Duration::from_secs(20);
const FOREVER: Duration = Duration::from_secs(100_000);

smalti_core::stream!(Orders = u8, "orders", require_ticket: Staff);
smalti_core::stream!(Reports = u8, "reports", require_ticket: Staff);
smalti_core::stream!(News = u8, "news");
smalti_core::function!(Pay = fn(u8) -> u8, "pay", require_ticket: Staff);
smalti_core::function!(Audit = fn(u8) -> u8, "audit", require_ticket: Staff);

/// Accepts a ticket until the time that the ticket contains.
pub(crate) struct Staff;

impl TicketValidator for Staff {
    fn class(&self) -> TicketClass {
        unique_id!("staff")
    }

    fn validate(&self, ticket: &[u8], _: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        let until = ticket.try_into().map(u64::from_le_bytes);
        let until = until.map_err(|_| InvalidTicket::new("wrong length"))?;
        Ok(Expiration::At(WallTime::from_micros(until)))
    }
}

pub(crate) fn add_ticket(network: &Network, lifetime: Duration) -> AppResult {
    let until = (network.clock().wall() + lifetime).as_micros();
    let ticket = Ticket::new(Staff.class(), until.to_le_bytes().to_vec());
    Ok(network.discovery().add_ticket(ticket)?)
}

fn write_key() -> WriteKey {
    WriteKey::from_bytes([2; 32])
}

#[derive(Clone, Copy, Debug, Default)]
struct Party {
    has_secret: bool,
    has_group_key: bool,
    has_write_key: bool,
    ticket_lifetime: Option<Duration>,
    is_operator: bool,
}

impl Party {
    fn named(name: &str) -> Self {
        match name {
            "Stranger" => Self::default(),
            "Insider" => Self {
                has_secret: true,
                ..Self::default()
            },
            "Viewer" => Self {
                has_group_key: true,
                ticket_lifetime: Some(FOREVER),
                ..Self::named("Insider")
            },
            "Writer" => Self {
                has_write_key: true,
                ..Self::named("Viewer")
            },
            "Expired" => Self {
                ticket_lifetime: Some(Duration::from_secs(10)),
                ..Self::named("Writer")
            },
            "Operator" => Self {
                is_operator: true,
                ..Self::named("Insider")
            },
            _ => panic!("the test does not know the party {name}"),
        }
    }

    /// Returns the configuration with every key that the party has.
    fn config(self) -> CollectionConfig {
        let config = CollectionConfig::default().with_storage(Storage::InMemory);
        let mut config = config.with_write_verifier(write_key().verifier());
        if self.has_group_key {
            config = config.with_secret(GROUP_KEY);
        }
        if self.has_write_key {
            config = config.with_write_secret(write_key());
        }
        config
    }

    /// Returns the configuration of a member, which must require tickets, but accepts any ticket.
    fn member_config(self) -> CollectionConfig {
        let accepts = |_: &[u8], _: &Holder<'_>| true;
        let validator = TicketPredicate::new(Staff.class(), accepts);
        self.config().require_ticket(validator)
    }
}

/// The events that the servers have observed, and the results of the party under test.
#[derive(Default)]
struct SharedObservations {
    prices: Option<GroupId>,
    groups: Vec<GroupId>,
    seen: BTreeSet<&'static str>,
    protocols: BTreeMap<String, Access>,
    results: Vec<bool>,
}

type ObservationsHandle = Rc<RefCell<SharedObservations>>;

/// A node that only holds the collection, and names no operators.
async fn replica(network: Network) -> AppResult {
    add_ticket(&network, FOREVER)?;
    let config = Party::named("Writer").config().require_ticket(Staff);
    let _prices = Map::<u8, u8>::builder(&network, PRICES)
        .with_config(config)
        .writer()
        .await?;
    pending().await
}

/// A node that offers everything, and names its operators.
async fn server(network: Network, shared: ObservationsHandle) -> AppResult {
    add_ticket(&network, FOREVER)?;
    let config = || Party::named("Writer").config().require_ticket(Staff);
    let prices = Map::<u8, u8>::builder(&network, PRICES)
        .with_config(config())
        .online_writer()
        .await?;
    prices.insert(0, 0).await?;
    let protocols = smalti_core::internal::protocols(&network).into_iter();
    shared.borrow_mut().protocols = protocols
        .filter_map(|(alpn, access)| Some((alpn.as_str().split('/').nth(2)?.to_owned(), access)))
        .collect();
    shared.borrow_mut().prices = network.groups().joined().first().copied();
    let _fresh = Map::<u8, u8>::builder(&network, FRESH)
        .with_config(config().join_only())
        .writer()
        .await?;
    shared.borrow_mut().groups = network.groups().joined();
    let obsolete = Map::<u8, u8>::builder(&network, OBSOLETE)
        .with_config(config())
        .online_writer()
        .await?;
    let journal = Log::<u8>::builder(&network, JOURNAL).with_config(config());
    let journal = journal.online_writer().await?;
    journal.append(0).await?;
    let _locks = Leases::<u8>::builder(&network, LOCKS)
        .with_config(config().with_storage(Storage::Durable))
        .online_writer()
        .await?;
    let _pay = Pay::handler(&network).serve(async |amount, _| Ok(amount))?;
    let orders = Orders::producer(&network).build()?;
    let news = News::producer(&network).build()?;
    let mut reports = Reports::consumer(&network).build()?;
    let audit = Audit::caller(&network).build();
    let second = Duration::from_secs(1);
    loop {
        timeout(second, orders.send(0)).await.transpose()?;
        timeout(second, news.send(0)).await.transpose()?;
        let observations = [
            ("report", timeout(second, reports.recv()).await.is_some()),
            (
                "audit",
                matches!(timeout(second, audit.call(0)).await, Some(Ok(_))),
            ),
            ("delete", obsolete.status().stopped.is_some()),
            ("write", prices.contains_key(&1)),
            ("gossip", network.discovery().catalog().peers_count() > 1),
        ];
        let seen = observations.into_iter().filter(|(_, is_seen)| *is_seen);
        shared.borrow_mut().seen.extend(seen.map(|(name, _)| name));
        sleep(second).await;
    }
}

async fn until(condition: impl Fn() -> bool) -> AppResult {
    while !condition() {
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Performs `operation` as `party`, and succeeds if the operation has taken effect. The party never
/// validates its own ticket.
async fn perform(
    operation: &str,
    network: &Network,
    party: Party,
    [server, replica]: [PeerId; 2],
    shared: &ObservationsHandle,
) -> AppResult {
    let observed = |name: &'static str| until(move || shared.borrow().seen.contains(name));
    let group = shared.borrow().prices.ok_or("no group")?;
    let credentials = if party.has_group_key {
        party.config().credentials(PRICES, group)
    } else {
        GroupCredentials::new(group)
    };
    let backup = async |node| -> AppResult {
        network
            .admin()
            .backup_from(node, &credentials, &mut Vec::new(), |_| {})
            .await?;
        Ok(())
    };
    let prices = || {
        Map::<u8, u8>::builder(network, PRICES)
            .with_config(party.config())
            .client()
    };
    let journal = || Log::<u8>::builder(network, JOURNAL).with_config(party.config());
    match operation {
        "Join the network" => observed("gossip").await,
        "Read the catalog" => until(|| network.discovery().catalog().get(&replica).is_some()).await,
        "Inspect a node" => Ok(network.admin().inspect(server).await.map(drop)?),
        "Read a node's tickets" => {
            // The consumer accepts the message only after it has validated the producer's ticket.
            let mut news = News::consumer(network).require_ticket(Staff).build()?;
            Ok(news.recv().await.map(drop).ok_or("the node has stopped")?)
        }
        "Use a relay" => {
            until(|| {
                Reachability::of(&network.discovery().me())
                    .via_relays
                    .contains(&server)
            })
            .await
        }
        "Consume the stream" => {
            let mut orders = Orders::consumer(network).build()?;
            Ok(orders
                .recv()
                .await
                .map(drop)
                .ok_or("the node has stopped")?)
        }
        "Tap the stream" => {
            let orders = network
                .streams()
                .consumer::<Json>()
                .with_stream_id("orders");
            orders.build()?.recv().await.ok_or("the node has stopped")?;
            Ok(())
        }
        "Get a key as a client" => Ok(prices().await?.get(&0).await.map(drop)?),
        "Watch as a client" => {
            let mut watch = prices().await?.watch(None);
            watch.next().await;
            Ok(watch.stop_reason().map_or(Ok(()), Err)?)
        }
        "Write as a client" => Ok(prices().await?.insert(2, 2).await.map(drop)?),
        "Append as a client" => Ok(journal().client().await?.append(1).await.map(drop)?),
        "Work in a consumer group as a client" => {
            let workers = journal().client().await?.consumer_group("workers");
            Ok(workers
                .start(Start::Offset(0))
                .join()
                .await?
                .recv()
                .await?
                .ack()
                .await?)
        }
        "Take a lock as a client" => {
            let locks = Leases::<u8>::builder(network, LOCKS)
                .with_config(party.config())
                .client()
                .await?;
            Ok(locks.lock(0).await.map(drop)?)
        }
        "Consume the log" => {
            let mut journal = journal().consumer().start(Start::Offset(0)).build()?;
            journal.recv().await.ok_or("the consumer has stopped")?;
            Ok(())
        }
        "Produce the stream" => {
            let reports = Reports::producer(network).build()?;
            reports.send(0).await?;
            observed("report").await
        }
        "Call the function" => Ok(Pay::caller(network).build().call(0).await.map(drop)?),
        "Serve the function" => {
            let _audit = Audit::handler(network).serve(async |amount, _| Ok(amount))?;
            observed("audit").await
        }
        "Open a reader of the collection" => {
            let prices = Map::<u8, u8>::builder(network, PRICES)
                .with_config(party.member_config())
                .reader()
                .await?;
            until(|| prices.contains_key(&0)).await
        }
        "Write to the collection" => {
            let prices = Map::<u8, u8>::builder(network, PRICES)
                .with_config(party.member_config())
                .online_writer()
                .await?;
            prices.insert(1, 1).await?;
            observed("write").await
        }
        "Create the collection" => {
            let _fresh = Map::<u8, u8>::builder(network, FRESH)
                .with_config(party.config())
                .online_writer()
                .await?;
            // Check that the party has joined the servers' group. With different keys, the same
            // name refers to a different group.
            let is_real = |group: &GroupId| shared.borrow().groups.contains(group);
            until(|| network.groups().joined().iter().any(is_real)).await
        }
        "Delete the collection" => {
            let obsolete = Map::<u8, u8>::builder(network, OBSOLETE)
                .with_config(party.member_config())
                .writer()
                .await?;
            obsolete.delete().await?;
            observed("delete").await
        }
        "Run admin commands, operators named" => backup(server).await,
        "Run admin commands, no operators named" => backup(replica).await,
        _ => panic!("the test does not know the operation {operation}"),
    }
}

/// Returns whether `party` can perform each of `operations`, and the protocols of a node.
fn run(party: Party, operations: &[&'static str]) -> (Vec<bool>, BTreeMap<String, Access>) {
    let closed = |builder: NetworkBuilder| builder.with_network_secret(SECRET);
    let shared = ObservationsHandle::default();
    let operations = operations.to_vec();
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .duration(Duration::from_secs(1_800));
    let operator = simulation.peer_id(if party.is_operator {
        "party"
    } else {
        "another"
    });
    let nodes = ["server", "replica"].map(|name| simulation.peer_id(name));
    let of_server = shared.clone();
    let of_party = shared.clone();
    let with_operator = move |builder| {
        closed(builder)
            .with_data_dir("data")
            .with_relaying()
            .with_operators([operator])
    };
    let with_secret = move |builder| {
        if party.has_secret {
            closed(builder)
        } else {
            builder
        }
    };
    let act = move |network: Network| {
        let shared = of_party.clone();
        let operations = operations.clone();
        async move {
            if let Some(lifetime) = party.ticket_lifetime {
                add_ticket(&network, lifetime)?;
            }
            until(|| shared.borrow().prices.is_some()).await?;
            sleep(DENIAL_TIMEOUT).await;
            for operation in operations {
                let result = timeout(
                    DENIAL_TIMEOUT,
                    perform(operation, &network, party, nodes, &shared),
                )
                .await;
                shared
                    .borrow_mut()
                    .results
                    .push(matches!(result, Some(Ok(()))));
                // The node leaves the collection before the next operation opens it again.
                for group in network.groups().joined() {
                    network.groups().leave(group).await?;
                }
                sleep(Duration::from_secs(10)).await;
            }
            Ok(())
        }
    };
    simulation
        .service_with("server", with_operator, move |network| {
            server(network, of_server.clone())
        })
        .service_with("replica", closed, replica)
        .host_with("party", with_secret, act)
        // The simulator supports relays only in a network with a NAT.
        .behind("party", Nat::FullCone)
        .run()
        .unwrap_or_else(|error| panic!("{party:?}: {error}"));
    let shared = shared.take();
    (shared.results, shared.protocols)
}

#[cfg(feature = "long")]
#[test]
fn permissions_of_each_party_match_threat_model() {
    let lines = DOCUMENT
        .lines()
        .skip_while(|it| !it.starts_with("| Operation |"));
    let cells = |line: &'static str| line.trim_matches('|').split('|').map(str::trim).collect();
    let table: Vec<Vec<&str>> = lines
        .take_while(|it| it.starts_with('|'))
        .map(cells)
        .collect();
    let header = &table[0];
    let rows = &table[2..];
    let operations: Vec<&str> = rows.iter().map(|row| row[0]).collect();
    let mut wrong = Vec::new();
    let mut protocols = BTreeMap::new();
    for (column, name) in header.iter().enumerate().skip(2) {
        let results;
        (results, protocols) = run(Party::named(name), &operations);
        assert_eq!(results.len(), rows.len());
        for (row, is_allowed) in rows.iter().zip(results) {
            if row[column] != if is_allowed { "yes" } else { "no" } {
                wrong.push(format!("{name}: {}: expected {}", row[0], row[column]));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");

    // Each protocol must appear in the table in `SECURITY.md`. The table must allow an insider
    // if the protocol declares `Access::Network`, and must deny that party otherwise. With
    // `Access::PerRequest`, it must do both.
    let insider = header.iter().position(|it| *it == "Insider").unwrap();
    assert!(!protocols.is_empty());
    for (protocol, access) in protocols {
        let rows = rows
            .iter()
            .filter(|row| row[1].trim_matches('`') == protocol);
        let allowed: BTreeSet<bool> = rows.map(|row| row[insider] == "yes").collect();
        let expected = match access {
            Access::PerRequest => BTreeSet::from([false, true]),
            _ => BTreeSet::from([access == Access::Network]),
        };
        assert_eq!(allowed, expected, "{protocol}");
    }
}

#[test]
fn writer_cannot_delete_after_its_ticket_has_expired() {
    Simulation::new(1)
        .service("replica", replica)
        .host("writer", |network| async move {
            add_ticket(&network, DENIAL_TIMEOUT)?;
            let config = Party::named("Writer").config().require_ticket(Staff);
            let prices = Map::<u8, u8>::builder(&network, PRICES)
                .with_config(config)
                .online_writer()
                .await?;
            sleep(2 * DENIAL_TIMEOUT).await;
            assert!(
                prices
                    .delete()
                    .await
                    .unwrap_err()
                    .to_string()
                    .contains("valid ticket")
            );
            Ok(())
        })
        .run()
        .unwrap();
}

#[test]
fn empty_keys_are_rejected_and_line_endings_are_ignored() {
    let digits = "01".repeat(32);
    let from_file = GroupKey::from_secret(&format!("{digits}\n"));
    assert_eq!(from_file.as_bytes(), GROUP_KEY.as_bytes());
    Simulation::new(1)
        .host("writer", |network| async move {
            let group = |key| network.groups().with_key(key);
            let without_key = group(GroupKey::from_secret(" ")).join().await;
            assert!(without_key.unwrap_err().to_string().contains("is empty"));
            let without_write_key = group(GROUP_KEY).with_write_key(WriteKey::from_secret(""));
            let without_write_key = without_write_key.join().await;
            assert!(
                without_write_key
                    .unwrap_err()
                    .to_string()
                    .contains("is empty")
            );
            Ok(())
        })
        .run()
        .unwrap();
}

#[test]
fn a_running_backup_ends_when_its_ticket_expires() {
    let config = || Party::named("Writer").config().require_ticket(Staff);
    let simulation = Simulation::new(1).service("server", move |network| async move {
        add_ticket(&network, FOREVER)?;
        let prices = Map::<u8, String>::builder(&network, PRICES).with_config(config());
        let prices = prices.online_writer().await?;
        // The backup must exceed the buffers between the two nodes.
        for key in 0..64 {
            prices.insert(key, "x".repeat(64 << 10)).await?;
        }
        pending().await
    });
    let server = simulation.peer_id("server");
    let operator = move |network: Network| async move {
        sleep(DENIAL_TIMEOUT).await;
        add_ticket(&network, DENIAL_TIMEOUT)?;
        let group = network.admin().inspect(server).await?.groups[0].group;
        let credentials = config().credentials(PRICES, group);
        let (mut writer, mut reader) = tokio::io::duplex(1 << 16);
        let backup = async move {
            let admin = network.admin();
            (admin.backup_from(server, credentials, &mut writer, |_| {})).await
        };
        let read_late = async {
            let first = tokio::io::AsyncReadExt::read_u8(&mut reader).await;
            sleep(2 * DENIAL_TIMEOUT).await;
            first.and(tokio::io::copy(&mut reader, &mut tokio::io::sink()).await)
        };
        let (backup, read) = futures_util::future::join(backup, read_late).await;
        read?;
        assert_eq!(backup.err(), Some(OperationRefused::MissingTicket.into()));
        Ok(())
    };
    simulation.host("operator", operator).run().unwrap();
}
