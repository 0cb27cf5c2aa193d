//! Tests applications that use the randomness and the clocks of the operating system.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "the applications are not written for the simulator"
)]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant, SystemTime};

use axum::Router;
use axum::routing::get;
use smalti_base::id::Digest;
use smalti_sim::net::{TcpListener, TcpStream};
use smalti_sim::{AppResult, Simulation, check, sleep};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use uuid::Uuid;

const SECOND: Duration = Duration::from_secs(1);

/// Serves a list of sessions in the order of a hash map.
async fn serve() -> AppResult {
    let sessions = Arc::new(Mutex::new(HashMap::new()));
    let started = Instant::now();
    let login = async move || {
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..50))).await;
        let mut sessions = sessions.lock().unwrap();
        sessions.insert(Uuid::new_v4(), (SystemTime::now(), started.elapsed()));
        format!("{sessions:?}")
    };
    let listener = TcpListener::bind("0.0.0.0:80").await?;
    Ok(axum::serve(listener, Router::new().route("/", get(login))).await?)
}

/// Runs 100 seeds in parallel, and returns the last response of each.
fn responses() -> BTreeMap<u64, String> {
    let responses = Arc::new(Mutex::new(BTreeMap::new()));
    check(100, |seed| {
        let responses = responses.clone();
        let simulation = Simulation::new(seed).service("web", |_| serve());
        simulation.client("user", move || {
            let responses = responses.clone();
            async move {
                sleep(SECOND / 10).await;
                for _ in 0..5 {
                    let mut stream = TcpStream::connect("web:80").await?;
                    let mut text = String::new();
                    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
                    stream.read_to_string(&mut text).await?;
                    responses.lock().unwrap().insert(seed, text);
                }
                Ok(())
            }
        })
    });
    responses.lock().unwrap().clone()
}

#[test]
fn an_unmodified_service_replays_identically() {
    const CHILD: &str = "SMALTI_SIM_TEST_CHILD";
    let first = responses();
    let digest = Digest::of("responses", &[format!("{first:?}").as_bytes()]).to_string();
    if std::env::var_os(CHILD).is_some() {
        return println!("{digest}");
    }
    assert!(first == responses(), "the seeds do not repeat");
    assert_eq!(BTreeSet::from_iter(first.values()).len(), 100);
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["an_unmodified_service_replays_identically", "--nocapture"])
        .env(CHILD, "1")
        .output();
    let output = String::from_utf8(child.unwrap().stdout).unwrap();
    assert!(output.contains(&digest), "{output}");
}

#[test]
fn only_the_wall_clock_drifts_and_jumps_with_its_host() {
    for has_tokio_timers in [true, false] {
        let mut simulation = Simulation::new(1).client("a", || async {
            assert_eq!(Instant::now(), tokio::time::Instant::now().into_std());
            sleep(SECOND).await;
            let monotonic = Instant::now();
            let wall = SystemTime::now();
            // A spawned task has the same clocks.
            tokio::spawn(sleep(10 * SECOND)).await?;
            let elapsed = tokio::spawn(async move { (monotonic.elapsed(), wall.elapsed()) });
            let (monotonic, wall) = elapsed.await?;
            assert_eq!((monotonic.as_millis(), wall?.as_millis()), (10_000, 70_100));
            Ok(())
        });
        if !has_tokio_timers {
            simulation = simulation.without_tokio_timers();
        }
        let simulation = simulation.script(|control| async move {
            control.drift("a", 10_000);
            control.sleep(5 * SECOND).await;
            control.jump("a", 60_000_000);
        });
        simulation.run().expect("the clocks follow the host");
    }
}

#[test]
fn other_threads_and_the_time_after_a_run_see_the_real_system() {
    let before = SystemTime::now();
    let is_real = move || SystemTime::now() >= before;
    let ids = Arc::new(Mutex::new(BTreeSet::new()));
    for _ in 0..2 {
        let inside = ids.clone();
        let simulation = Simulation::new(1).client("a", move || {
            let (id, is_other_real) = std::thread::spawn(move || (Uuid::new_v4(), is_real()))
                .join()
                .unwrap();
            assert!(is_other_real && !is_real());
            inside.lock().unwrap().extend([id, Uuid::new_v4()]);
            async { Ok(()) }
        });
        simulation.run().unwrap();
        assert!(is_real());
        ids.lock().unwrap().insert(Uuid::new_v4());
    }
    assert_eq!(
        ids.lock().unwrap().len(),
        5,
        "only the id of the run repeats"
    );
}

#[test]
fn a_lazy_static_is_tolerated_by_check_and_explained_by_run_twice() {
    static IDS: [LazyLock<Uuid>; 2] = [const { LazyLock::new(Uuid::new_v4) }; 2];
    let simulation = |seed, index: usize| {
        Simulation::new(seed).client("a", move || async move {
            LazyLock::force(&IDS[index]);
            sleep(Duration::from_millis(
                Uuid::new_v4().as_u128() as u64 % 1_000,
            ))
            .await;
            Ok(())
        })
    };
    check(1, |seed| simulation(seed, 0));
    let error = simulation(0, 1).run_twice().unwrap_err().to_string();
    assert!(error.contains("initialized a lazy static"), "{error}");
}

#[test]
fn logging_does_not_change_the_order_of_a_hash_map() {
    let orders = Arc::new(Mutex::new(BTreeSet::new()));
    let run = || {
        check(1, |seed| {
            let orders = orders.clone();
            Simulation::new(seed).host("a", move |_| {
                let map: HashMap<_, _> = (0..20).zip(0..).collect();
                orders.lock().unwrap().insert(format!("{map:?}"));
                async { Ok(()) }
            })
        });
    };
    run();
    crate::log::capture(tracing::Level::TRACE, run);
    assert_eq!(orders.lock().unwrap().len(), 1);
}
