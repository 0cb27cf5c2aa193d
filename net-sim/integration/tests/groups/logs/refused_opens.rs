//! An open that is refused must not cost a durable group a voter.

use futures_util::future::join;
use smalti_base::id::UniqueId;
use smalti_core::collections::{Map, MapWriter};
use smalti_core::groups::{
    ApplyContext, ConsensusConfig, GroupStatus, Serialized, StateMachine, Stopped, Storage,
};
use smalti_core::{Error, ErrorKind, GroupKey, Network};
use smalti_sim::{AppResult, sleep};

use super::cluster::{LogCluster, MEMBERS, run};
use super::{SECOND, durable, in_memory, soon, until};

/// Returns the handles of `a` and `b`. The third voter, `c`, has no handle.
async fn three_voters(cluster: &LogCluster) -> Result<[MapWriter<u32, u32>; 2], Error> {
    let open = async |node| {
        let builder = Map::<u32, u32>::builder(&node, "map").with_config(durable());
        builder.online_writer().await
    };
    let [a, b, c] = cluster.on_each(MEMBERS, open).await;
    let c = c?;
    until(|| c.status().voters.len() == 3).await;
    c.insert(1, 1).await?;
    Ok([a?, b?])
}

fn status_of(node: &Network) -> GroupStatus {
    node.metrics().read().groups.remove(0).status
}

/// Checks that `a` and `c` are a quorum.
async fn assert_c_votes(cluster: &LogCluster, a: &MapWriter<u32, u32>) -> AppResult {
    cluster.control().crash("b");
    sleep(SECOND).await;
    soon(a.insert(2, 2)).await?;
    Ok(())
}

#[test]
fn a_refused_open_does_not_restart_a_member_without_a_handle() {
    run(3, async |cluster| {
        let [a, _b] = three_voters(cluster).await?;
        let node = cluster.node("c");
        let keys = Map::<String, u32>::builder(&node, "map").with_config(durable());
        let values = Map::<u32, String>::builder(&node, "map").with_config(durable());
        let storage = Map::<u32, u32>::builder(&node, "map").with_config(in_memory());
        let consensus = ConsensusConfig::default().with_max_voters(3);
        let other = durable().with_consensus_config(consensus);
        let settings = Map::<u32, u32>::builder(&node, "map").with_config(other);
        let errors = [
            settings.writer().await.err(),
            keys.reader().await.err(),
            values.online_writer().await.err(),
            storage.writer().await.err(),
        ];
        let kinds = [
            ErrorKind::AlreadyExists,
            ErrorKind::AlreadyExists,
            ErrorKind::AlreadyExists,
            ErrorKind::InvalidInput,
        ];
        assert_eq!(errors.map(|it| it.map(|it| it.kind())), kinds.map(Some));
        let member = node.metrics().read().groups.remove(0);
        // A new member would have new counters.
        assert!(member.status.is_online && member.commands.count() > 0);
        assert_c_votes(cluster, &a).await
    });
}

#[test]
fn a_passive_member_resumes_with_its_settings_after_a_refused_open() {
    for restarts in [false, true] {
        run(3, async move |cluster| {
            let [a, _b] = three_voters(cluster).await?;
            cluster.reboot(&["c"]).await;
            sleep(5 * SECOND).await;
            let node = cluster.node("c");
            assert!(status_of(&node).flags.is_passive);

            // A passive member with the settings of a reader would stop voting.
            let keys = Map::<String, u32>::builder(&node, "map").with_config(durable());
            let error = soon(keys.online_reader()).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Incompatible);
            if restarts {
                sleep(5 * SECOND).await;
                cluster.reboot(&["c"]).await;
            }
            sleep(60 * SECOND).await;
            let status = status_of(&cluster.node("c"));
            assert!(status.flags.is_passive && status.voters.len() == 3);
            assert_c_votes(cluster, &a).await
        });
    }
}

#[test]
fn leave_waits_for_an_open_that_restarts_a_passive_member() {
    run(3, async |cluster| {
        let [a, _b] = three_voters(cluster).await?;
        cluster.reboot(&["c"]).await;
        sleep(5 * SECOND).await;
        let node = cluster.node("c");
        assert!(status_of(&node).flags.is_passive);
        let open = Map::<u32, u32>::builder(&node, "map").with_config(durable());
        let (opened, left) = soon(join(open.writer(), node.groups().leave(a.group_id()))).await;
        left?;
        assert_eq!(opened?.status().stopped, Some(Stopped::Left));
        Ok(())
    });
}

#[test]
fn a_state_machine_with_another_signature_does_not_replace_a_member() {
    run(1, async |cluster| {
        let node = cluster.node("a");
        let builder = || {
            let builder = node.groups().with_key(GroupKey::named("group"));
            builder.with_storage(Storage::Durable)
        };
        soon(builder().join().await?.when().online()).await?;
        let refused = builder().with_state_machine(Other).join().await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Incompatible);
        assert!(status_of(&node).is_online);
        Ok(())
    });
}

/// A state machine whose signature differs from that of the default one.
struct Other;

impl StateMachine for Other {
    type Command = ();
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    fn signature(&self) -> UniqueId {
        UniqueId::from("other")
    }

    fn apply(&mut self, (): (), _: ApplyContext) {}

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }

    fn restore(&mut self, _: Serialized<()>) {}
}
