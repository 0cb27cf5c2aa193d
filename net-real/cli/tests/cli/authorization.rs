//! The credentials that `smalti group` presents, and the proofs that it requires from members.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use smalti::collections::{CollectionConfig, Map, Set};
use smalti::groups::{GroupKey, Storage, WriteKey};
use smalti::logs::Log;
use smalti::streams::Start;
use smalti::tickets::{Jwt, JwtTicketBuilder, SigningKey, Ticket};
use smalti::{Network, NetworkBuilder, PeerId, SecretKey};

use crate::command::{LISTEN, Scratch, bounded, smalti};
use crate::data::fails;

pub(crate) const NETWORK: &str = "authorization";
pub(crate) const OPERATOR: &str = "the key of the operator, which is long enough";

pub(crate) fn node() -> NetworkBuilder {
    let builder = Network::builder(NETWORK).no_auto_bootstrap();
    builder.with_addresses([LISTEN[1].parse().unwrap()])
}

fn issuer() -> SigningKey {
    SigningKey::ed_dsa(SecretKey::from("issuer"))
}

pub(crate) fn staff() -> Jwt {
    Jwt::with_key(issuer().verifying_key()).allow_audience("shop")
}

pub(crate) fn ticket(holder: PeerId) -> Ticket {
    JwtTicketBuilder::new(issuer())
        .audience("shop")
        .build(&holder)
}

/// Runs `smalti group` in a scratch directory, which contains `token` and `issuer.pub`.
struct Operator {
    directory: Scratch,
    bootstrap: String,
}

impl Operator {
    fn new(test: &str, bootstrap: &Network) -> Self {
        let directory = Scratch::new(test);
        std::fs::create_dir_all(&directory.0).unwrap();
        let token = ticket(SecretKey::from(OPERATOR).peer_id()).data;
        std::fs::write(directory.0.join("token"), token).unwrap();
        let key = issuer().verifying_key().to_pem().unwrap();
        std::fs::write(directory.0.join("issuer.pub"), key).unwrap();
        Self {
            directory,
            bootstrap: bootstrap.local().addr().to_string(),
        }
    }

    async fn expect(&self, arguments: &str, code: i32, expected: &str) {
        let output = tokio::process::Command::from(smalti(&["group"]))
            .args(arguments.split(' '))
            .args(["-n", NETWORK, "-b", &self.bootstrap, "--yes"])
            .args(LISTEN)
            .env("SMALTI_OPERATOR_KEY", OPERATOR)
            .current_dir(&self.directory.0)
            .output();
        let output = output.await.unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let is_expected = output.status.code() == Some(code) && printed.contains(expected);
        assert!(is_expected, "{arguments}: {printed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_names_the_missing_key() {
    let node = node().build().await.unwrap();
    let operator = Operator::new("missing-key", &node);
    let secret = "07".repeat(32);
    let write_key = "08".repeat(32);
    std::fs::write(operator.directory.0.join("secret"), format!("{secret}\n")).unwrap();
    let _open = Map::<u8, u8>::builder(&node, "open")
        .online_writer()
        .await
        .unwrap();
    let config = CollectionConfig::default()
        .with_secret(GroupKey::from_secret(&secret))
        .with_write_secret(WriteKey::from_secret(&write_key));
    let closed = Map::<u8, u8>::builder(&node, "closed")
        .with_config(config)
        .online_writer();
    let closed = closed.await.unwrap();
    let plain = node.groups().with_key(GroupKey::from_secret(&secret));
    let plain = plain.with_name("plain").join().await.unwrap();
    plain.when().online().await.expect("still running");

    let named = node.groups().with_key(GroupKey::named("named")).join();
    let _named = named.await.unwrap();

    operator.expect("backup map:open 1", 0, "done").await;
    operator.expect("backup group:named 3", 0, "done").await;
    let command = "backup group:plain 2 --group-secret-file secret";
    operator.expect(command, 0, "done").await;
    // The id of this group depends only on the secret.
    let command = "delete group:other --group-secret-file secret";
    operator.expect(command, 1, "a group 'other'").await;
    let by_id = format!("delete {}", closed.group_id());
    operator.expect(&by_id, 1, "--group-secret").await;
    operator
        .expect("delete map:closed", 1, "--group-secret")
        .await;
    let command = "delete map:closed --group-secret-file secret";
    operator.expect(command, 1, "--write-key").await;
    let command = format!("{command} --write-key {write_key}");
    operator.expect(&command, 0, "is deleted").await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_false_leader_receives_no_backup() {
    let owner = node().build().await.unwrap();
    let impostor = node().build().await.unwrap();
    let own = ticket(owner.local().id());
    owner.discovery().add_ticket(own).unwrap();
    let config = CollectionConfig::default().require_ticket(staff());
    let real = Map::<u8, u8>::builder(&owner, "prices")
        .with_config(config)
        .online_writer();
    let real = real.await.unwrap();
    real.insert(1, 1).await.unwrap();
    // The impostor knows the key, has no ticket, and reports a longer log.
    let fake = Map::<u8, u8>::builder(&impostor, "prices")
        .online_writer()
        .await
        .unwrap();
    for value in 0..50 {
        fake.insert(2, value).await.unwrap();
    }
    let synced = impostor.discovery().sync_with(owner.local().addr());
    synced.await.unwrap();

    let operator = Operator::new("false-leader", &owner);
    let command = "backup map:prices file --ticket-file token";
    operator.expect(command, 1, "--ticket-key").await;
    let options = "--ticket-file token --ticket-key issuer.pub --ticket-audience shop";
    let command = format!("backup map:prices file {options}");
    operator.expect(&command, 0, "ignoring the report").await;
    real.insert(1, 2).await.unwrap();
    let command = format!("restore map:prices file {options}");
    operator.expect(&command, 0, "done").await;
    assert_eq!(real.strong().await.unwrap().get(&1), Some(&1));
    assert_eq!(fake.get(&1), None);
    owner.shutdown().await;
    impostor.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_changes_the_namesake_of_an_unreachable_group() {
    let node = node().build().await.unwrap();
    let operator = Operator::new("same-name", &node);
    let reader = CollectionConfig::default().with_secret(GroupKey::from_bytes([7; 32]));
    let writer = reader
        .clone()
        .with_write_secret(WriteKey::from_bytes([8; 32]));
    let open = |config| Map::<u8, u8>::builder(&node, "prices").with_config(config);
    let real = open(writer.clone()).online_writer().await.unwrap();
    real.insert(1, 1).await.unwrap();
    let public = open(CollectionConfig::default())
        .online_writer()
        .await
        .unwrap();
    let of_reader = open(reader).online_writer().await.unwrap();
    let set = Set::<u8>::builder(&node, "prices").with_config(writer);
    let set = set.online_writer().await.unwrap();

    let keys = format!(
        "--group-secret {} --write-key {}",
        "07".repeat(32),
        "08".repeat(32)
    );
    operator
        .expect(&format!("backup map:prices file {keys}"), 0, "done")
        .await;
    operator
        .expect(&format!("delete map:prices {keys}"), 0, "is deleted")
        .await;
    for command in ["delete map:prices", "restore map:prices file"] {
        operator
            .expect(&format!("{command} {keys}"), 1, "error: no ")
            .await;
    }
    fails(&node, &format!("put map:prices 1 1 {keys}"), "error: no ").await;
    for name in ["prices".to_owned(), public.group_id().short()] {
        operator
            .expect(&format!("delete {name}"), 1, "pass KIND:NAME")
            .await;
    }
    assert!(public.strong().await.unwrap().is_empty());
    assert!(of_reader.strong().await.unwrap().is_empty());
    assert!(set.strong().await.unwrap().is_empty());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_group_fails_a_command_for_all_groups() {
    let node = node().build().await.unwrap();
    let operator = Operator::new("denied", &node);
    let open = Map::<u8, u8>::builder(&node, "open").online_writer();
    let open = open.await.unwrap();
    let config = CollectionConfig::default().with_secret(GroupKey::from_bytes([7; 32]));
    let closed = Map::<u8, u8>::builder(&node, "closed").with_config(config);
    let closed = closed.online_writer().await.unwrap();
    let id = closed.group_id();
    operator
        .expect("backup --all 1", 1, &format!("group closed ({id})"))
        .await;
    operator
        .expect(&format!("backup --all 2 --except {id}"), 0, "done")
        .await;
    let backup = format!("backup map:closed 3 --group-secret {}", "07".repeat(32));
    operator.expect(&backup, 0, "done").await;
    let file = |name| operator.directory.0.join(name);
    let both = ["2", "3"].map(|name| std::fs::read(file(name)).unwrap());
    std::fs::write(file("both"), both.concat()).unwrap();

    open.insert(1, 1).await.unwrap();
    operator
        .expect("restore --all both", 1, &format!("--except {id}"))
        .await;
    assert_eq!(open.strong().await.unwrap().get(&1), Some(&1));
    node.shutdown().await;
}

/// Follows the steps of "Replace a leaked key" in the book.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_moves_to_a_group_with_new_keys() {
    let disk = Scratch::new("new-keys-disk");
    let node = node().with_data_dir(&disk.0).build().await.unwrap();
    let operator = Operator::new("new-keys", &node);
    let [old, new] = [1, 3].map(|byte| {
        CollectionConfig::default()
            .with_storage(Storage::Durable)
            .with_secret(GroupKey::from_bytes([byte; 32]))
            .with_write_secret(WriteKey::from_bytes([byte + 1; 32]))
    });
    let [old_keys, new_keys] = [["01", "02"], ["03", "04"]].map(|digits| {
        let [secret, write_key] = digits.map(|it| it.repeat(32));
        format!("--group-secret {secret} --write-key {write_key}")
    });
    let map = |name, config| Map::<u8, u8>::builder(&node, name).with_config(config);
    let log = |name, config| Log::<u8>::builder(&node, name).with_config(config);
    let prices = map("prices", old.clone()).online_writer().await.unwrap();
    let orders = log("orders", old).online_writer().await.unwrap();
    prices.insert(1, 2).await.unwrap();
    orders.append(3).await.unwrap();
    let new = new.join_only();
    let new_prices = map("prices-2", new.clone()).writer().await.unwrap();
    let new_orders = log("orders-2", new).writer().await.unwrap();

    for name in ["map:prices", "log:orders"] {
        let backup = format!("backup {name} {name}.backup {old_keys}");
        operator.expect(&backup, 0, "done").await;
        let restore = format!("restore {name}-2 {name}.backup {new_keys}");
        operator.expect(&restore, 0, "done").await;
        let leaked = format!("backup {name}-2 stolen {old_keys}");
        operator.expect(&leaked, 1, "with these secrets").await;
        let delete = format!("delete {name} {old_keys}");
        operator.expect(&delete, 0, "is deleted").await;
    }
    assert_eq!(new_prices.strong().await.unwrap().get(&1), Some(&2));
    let mut consumer = new_orders.consumer().start(Start::Oldest).build().unwrap();
    bounded(async { assert_eq!(consumer.recv().await, Some(3)) }).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn create_frees_a_group_whose_departed_creator_had_no_ticket() {
    let disks = Scratch::new("departed-creator-disks");
    let member = node().with_data_dir(disks.0.join("member"));
    let member = member.build().await.unwrap();
    let guest = node().with_data_dir(disks.0.join("guest"));
    let guest = guest.with_bootstrap(member.local().addr());
    let guest = guest.build().await.unwrap();
    let config = CollectionConfig::default().with_storage(Storage::Durable);
    let first = Map::<u8, u8>::builder(&guest, "prices")
        .with_config(config.clone())
        .online_writer();
    let _first = first.await.unwrap();
    guest.shutdown().await;

    let own = ticket(member.local().id());
    member.discovery().add_ticket(own).unwrap();
    let map = Map::<u8, u8>::builder(&member, "prices")
        .with_config(config.require_ticket(staff()))
        .writer();
    let map = map.await.unwrap();
    let operator = Operator::new("departed-creator", &member);
    operator
        .expect("create map:prices", 1, "--ticket-file")
        .await;
    assert!(!map.status().is_online);
    let command = "create map:prices --ticket-file token";
    operator.expect(command, 0, "done").await;
    bounded(async { map.online().await.unwrap() }).await;
    member.shutdown().await;
}
