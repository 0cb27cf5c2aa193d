//! Conditional writes of members and clients whose type decodes a stored value only in part.

#![expect(clippy::disallowed_types, reason = "applications use hash collections")]

use std::collections::{BTreeMap, HashMap};

use futures_util::future::join3;
use serde::{Deserialize, Serialize};
use smalti_core::collections::{
    Cell, CollectionConfig, Map, MapWriter, PriorityQueue, Value, WriteError, Writer,
};
use smalti_core::groups::{CommandError, ConsensusConfig};
use smalti_core::{CollectionDef, Error, ErrorKind};
use smalti_sim::AppResult;
use smalti_sim::faults::LinkFaults;

use super::super::SECOND;
use super::super::cluster::{LogCluster, run, run_with};

const USERS: &str = "users";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct OldUser {
    logins: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct NewUser {
    logins: u64,
    blocked: Option<String>,
}

const OLD: OldUser = OldUser { logins: 0 };

fn blocked() -> NewUser {
    NewUser {
        logins: 0,
        blocked: Some("fraud".to_owned()),
    }
}

fn eve() -> String {
    "eve".to_owned()
}

fn log_in(user: Option<OldUser>) -> Option<OldUser> {
    user.map(|OldUser { logins }| OldUser { logins: logins + 1 })
}

async fn open<V: Value>(cluster: &LogCluster, host: &str) -> Result<MapWriter<String, V>, Error> {
    Map::builder(&cluster.node(host), USERS)
        .online_writer()
        .await
}

/// Opens the map with the new type on `a`, and stores a value with the new field.
async fn open_new(cluster: &LogCluster) -> Result<MapWriter<String, NewUser>, Error> {
    let new = open(cluster, "a").await?;
    new.insert(eve(), blocked()).await?;
    Ok(new)
}

/// Checks that `error` is permanent, had no effect, and names the remedies and the `location`.
#[track_caller]
fn assert_explains(error: impl Into<Error>, location: &str) {
    let error = error.into();
    assert_eq!(error.kind(), ErrorKind::Incompatible, "{error}");
    assert!(!error.is_retryable() && !error.may_have_applied());
    let text = error.to_string();
    for part in [
        location,
        "upgrade this node",
        "`insert`",
        "drop_unknown_fields()",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[track_caller]
fn assert_condition_fails<T, C>(result: Result<T, WriteError<C>>, location: &str)
where
    Error: From<WriteError<C>>,
{
    let Err(error @ WriteError::UnknownFields(_)) = result else {
        panic!("a condition does not match a part of a value");
    };
    assert_explains(error, location);
}

async fn assert_updates_fail<A>(old: &Writer<Map<String, OldUser>, A>) {
    // These updates are combined.
    let (changed, unchanged, removed) = join3(
        old.update(eve(), log_in),
        old.update(eve(), |user| user),
        old.update(eve(), |_| None),
    )
    .await;
    let with_ttl = old.update_with_ttl(eve(), SECOND, log_in).await;
    for result in [changed, unchanged, removed, with_ttl] {
        let Err(error @ CommandError::UnknownFields { .. }) = result else {
            panic!("an update erases no field: {result:?}");
        };
        assert_explains(error, r#"value at "eve" has"#);
    }
}

pub(in super::super) fn assert_updates_erase_no_field(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let new = open_new(cluster).await?;
        let member = open::<OldUser>(cluster, "b").await?;
        let client = Map::<String, OldUser>::builder(&cluster.node("c"), USERS)
            .client()
            .await?;
        assert_updates_fail(&member).await;
        assert_updates_fail(&client).await;
        assert_eq!(new.strong().await?.get("eve"), Some(&blocked()));

        client.insert(eve(), OLD).await?;
        let updated = member.update(eve(), log_in).await?;
        assert_eq!(updated.output, Some(OldUser { logins: 1 }));
        Ok(())
    });
}

#[test]
fn an_update_erases_no_unknown_field() {
    assert_updates_erase_no_field(ConsensusConfig::default());
}

async fn assert_conditions_fail<A>(old: &Writer<Map<String, OldUser>, A>) -> AppResult {
    let location = r#"value at "eve" has"#;
    for new in [Some(OldUser { logins: 1 }), Some(OLD), None] {
        assert_condition_fails(old.compare_exchange(eve(), Some(OLD), new).await, location);
    }
    let mut required = old.batch();
    required.insert("ada".to_owned(), OLD);
    required.require(eve(), Some(OLD));
    required.insert(eve(), OLD);
    assert_condition_fails(old.commit(required).await, location);
    let mut exchanged = old.batch();
    exchanged.compare_exchange(eve(), Some(OLD), None);
    exchanged.insert("ada".to_owned(), OLD);
    assert_condition_fails(old.commit(exchanged).await, location);
    // A value that differs in a known field is an ordinary mismatch.
    let other = old.compare_exchange(eve(), Some(OldUser { logins: 9 }), None);
    assert_eq!(other.await?.err().map(|it| it.output), Some(Some(OLD)));
    Ok(())
}

pub(in super::super) fn assert_conditions_erase_no_field(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let new = open_new(cluster).await?;
        assert_conditions_fail(&open::<OldUser>(cluster, "b").await?).await?;
        let client = Map::<String, OldUser>::builder(&cluster.node("c"), USERS)
            .client()
            .await?;
        assert_conditions_fail(&client).await?;
        let users = new.strong().await?;
        assert_eq!((users.len(), users.get("eve")), (1, Some(&blocked())));
        Ok(())
    });
}

#[test]
fn a_condition_erases_no_unknown_field() {
    assert_conditions_erase_no_field(ConsensusConfig::default());
}

#[test]
fn the_exchanges_of_cells_and_queues_erase_no_unknown_field() {
    type Jobs<V> = PriorityQueue<u8, u8, V>;
    run(2, async |cluster| {
        let [first, second] = ["a", "b"].map(|host| cluster.node(host));
        let new = Cell::<NewUser>::builder(&first, USERS)
            .online_writer()
            .await?;
        new.write(blocked()).await?;
        let old = Cell::<OldUser>::builder(&second, USERS)
            .online_writer()
            .await?;
        assert_condition_fails(old.compare_exchange(Some(OLD), None).await, "value has");
        assert_eq!(new.strong().await?.read(), Some(&blocked()));

        let new = Jobs::<NewUser>::builder(&first, USERS)
            .online_writer()
            .await?;
        new.insert(0, 7, blocked()).await?;
        let old = Jobs::<OldUser>::builder(&second, USERS)
            .online_writer()
            .await?;
        let exchanged = old.compare_exchange_value(7, OLD, Some(OLD)).await;
        assert_condition_fails(exchanged, "value at 7 has");
        old.update_priority(7, 1).await?;
        assert_eq!(new.strong().await?.get(&7), Some(&blocked()));
        Ok(())
    });
}

#[test]
fn the_error_names_only_the_start_of_a_long_key() {
    run(2, async |cluster| {
        let key = "k".repeat(100_000);
        open_new(cluster)
            .await?
            .insert(key.clone(), blocked())
            .await?;
        let old = open::<OldUser>(cluster, "b").await?;
        let error = old.update(key, log_in).await.unwrap_err();
        assert!(error.to_string().len() < 1_500);
        assert_explains(error, "kkk");
        Ok(())
    });
}

#[test]
fn a_stale_replica_fails_no_write_to_a_value_that_was_replaced() {
    run(2, async |cluster| {
        let new = open_new(cluster).await?;
        let config = CollectionConfig::default().without_vote();
        let node = cluster.node("b");
        let builder = Map::<String, OldUser>::builder(&node, USERS).with_config(config);
        let old = builder.online_writer().await?;
        cluster
            .control()
            .path("a", "b", LinkFaults::constant(SECOND / 20));
        for uses_update in [true, false] {
            let written = new.insert(eve(), blocked()).await?;
            old.when().reaches(written.version).await?;
            let blocked = None;
            let replaced = new.insert(eve(), NewUser { logins: 0, blocked }).await?;
            assert_ne!(old.version(), Some(replaced.version));
            if uses_update {
                old.update(eve(), log_in).await?;
            } else {
                let exchanged = old.compare_exchange(eve(), Some(OLD), log_in(Some(OLD)));
                assert!(exchanged.await?.is_ok());
            }
            assert_eq!(old.get("eve"), Some(OldUser { logins: 1 }));
        }
        Ok(())
    });
}

#[test]
fn only_a_handle_that_opts_in_drops_unknown_fields() {
    smalti_core::collection!(Users = Map<String, OldUser>, "users", drop_unknown_fields);
    run(3, async |cluster| {
        let new = open_new(cluster).await?;
        let member = Users::builder(&cluster.node("b")).online_writer().await?;
        let client = Users::builder(&cluster.node("c")).client().await?;
        assert_updates_fail(&open::<OldUser>(cluster, "b").await?).await;

        member.update(eve(), log_in).await?;
        new.insert(eve(), blocked()).await?;
        client.update(eve(), log_in).await?;
        assert_eq!(
            new.strong().await?.get("eve").map(|it| &it.blocked),
            Some(&None)
        );
        new.insert(eve(), blocked()).await?;
        assert!(
            member
                .compare_exchange(eve(), Some(OLD), None)
                .await?
                .is_ok()
        );
        new.insert(eve(), blocked()).await?;
        assert!(
            client
                .compare_exchange(eve(), Some(OLD), None)
                .await?
                .is_ok()
        );
        Ok(())
    });
}

/// Checks that the type `V` can update and exchange the value `stored` of another type.
fn assert_harmless<S: Value, V: Value>(stored: S) {
    run(2, async move |cluster| {
        let writer = open::<S>(cluster, "a").await?;
        let other = open::<V>(cluster, "b").await?;
        writer.insert(eve(), stored.clone()).await?;
        let value = other.strong().await?.get("eve").cloned();
        assert!(other.update(eve(), |it| it).await?.output == value);
        writer.insert(eve(), stored.clone()).await?;
        assert!(other.compare_exchange(eve(), value, None).await?.is_ok());
        Ok(())
    });
}

#[test]
fn another_encoding_of_the_same_data_can_be_updated() {
    #[derive(Clone, PartialEq, Serialize, Deserialize)]
    struct WithDefault {
        #[serde(default)]
        level: u8,
        logins: u64,
    }

    let blocked = None;
    assert_harmless::<_, OldUser>(NewUser { logins: 0, blocked });
    assert_harmless::<_, NewUser>(OLD);
    assert_harmless::<_, WithDefault>(OLD);
    assert_harmless::<_, HashMap<u8, u8>>(BTreeMap::from_iter((0..32_u8).map(|it| (it, it))));
}
