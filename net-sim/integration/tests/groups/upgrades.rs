//! Tests the writer's check of the voters' versions during a rolling upgrade.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti::groups::{ApplyContext, CommandError, Serialized, StateMachine, Storage};
use smalti::{GroupKey, Network, UniqueId, unique_id};
use smalti_sim::{AppResult, Deployment, Replica, Simulation};

/// A state machine whose commands are their required versions.
struct Versioned<const VERSION: u32>;

impl<const VERSION: u32> StateMachine for Versioned<VERSION> {
    type Command = u32;
    type Output = u32;
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    const VERSION: u32 = VERSION;

    fn required_version(command: &u32) -> u32 {
        *command
    }
    fn signature(&self) -> UniqueId {
        unique_id!("versioned")
    }
    fn apply(&mut self, _: u32, context: ApplyContext) -> u32 {
        context.highest_required_version
    }
    fn query(&self, (): ()) {}
    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }
    fn restore(&mut self, _: Serialized<()>) {}
}

/// The version in use after each start, or the version of the member that has prevented a command.
type Results = Rc<RefCell<Vec<Result<u32, Option<u32>>>>>;

async fn member<const VERSION: u32>(
    network: Network,
    replica: Replica,
    results: Results,
) -> AppResult {
    replica.set_ready(false);
    let group = network.groups().with_key(GroupKey::named("versioned"));
    let group = group
        .with_storage(Storage::Durable)
        .with_state_machine(Versioned::<VERSION>)
        .join()
        .await?;
    group.when().online().await?;
    let result = match group.execute(VERSION).await {
        Err(CommandError::IncompatibleVersion { supported, .. }) => Err(supported),
        result => Ok(result?.output),
    };
    group.execute(1).await?;
    results.borrow_mut().push(result);
    replica.set_ready(true);
    replica.terminated().await;
    network.shutdown().await;
    Ok(())
}

#[test]
fn new_commands_wait_for_the_last_voter_but_not_again_after_a_restart() {
    for seed in 0..2 {
        let results = Results::default();
        let shared = results.clone();
        let app = move |network, replica: Replica| {
            let results = shared.clone();
            async move {
                match replica.revision() {
                    0 => member::<1>(network, replica, results).await,
                    _ => member::<2>(network, replica, results).await,
                }
            }
        };
        Simulation::new(seed)
            .duration(Duration::from_secs(900))
            .deployment(Deployment::new("app", app).replicas(3).with_disks())
            .script(move |control| {
                let results = results.clone();
                async move {
                    let app = control.deployment("app");
                    app.ready().await.unwrap();
                    assert_eq!(results.take(), [Ok(1); 3]);
                    app.rolling_update().await.unwrap();
                    assert_eq!(results.take(), [Err(Some(1)), Err(Some(1)), Ok(2)]);
                    // No running member knows the version of the third voter.
                    app.stop(["app-0", "app-1", "app-2"]).await;
                    app.start(["app-0", "app-1"]);
                    control.wait_until(|| results.borrow().len() == 2).await;
                    assert_eq!(results.take(), [Ok(2); 2]);
                }
            })
            .run()
            .unwrap();
    }
}

#[test]
fn passive_voters_do_not_delay_new_commands() {
    let results = Results::default();
    let shared = results.clone();
    let app = move |network: Network, replica: Replica| {
        let results = shared.clone();
        async move {
            match (replica.revision(), replica.name()) {
                (0, _) => member::<1>(network, replica, results).await,
                (_, "app-0") => member::<2>(network, replica, results).await,
                _ => {
                    replica.terminated().await;
                    network.shutdown().await;
                    Ok(())
                }
            }
        }
    };
    Simulation::new(0)
        .duration(Duration::from_secs(900))
        .deployment(Deployment::new("app", app).replicas(3).with_disks())
        .script(move |control| {
            let results = results.clone();
            async move {
                let app = control.deployment("app");
                app.ready().await.unwrap();
                results.take();
                app.rolling_update().await.unwrap();
                assert_eq!(results.take(), [Ok(2)]);
            }
        })
        .run()
        .unwrap();
}
