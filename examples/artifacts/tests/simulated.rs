//! Transfers an artifact while the server's power and disk fail.

use std::cell::Cell;
use std::io::Cursor;
use std::rc::Rc;
use std::time::Duration;

use artifacts::client::Client;
use artifacts::protocol::CHUNK_LEN;
use artifacts::server::{self, Bug};
use smalti::{Network, PeerId};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Control, Simulation, check};

const SECOND: Duration = Duration::from_secs(1);
const SERVER: &str = "server";
const LEN: usize = 7 * CHUNK_LEN + 1_000;
const SEEDS: u64 = 3;

/// Uploads an artifact, sets `is_stored`, and downloads the artifact again.
async fn round_trip(network: Network, server: PeerId, is_stored: Rc<Cell<bool>>) -> AppResult {
    let mut contents = vec![0; LEN];
    blake3::Hasher::new().finalize_xof().fill(&mut contents);
    let client = Client::new(&network, server);
    let uploaded = client.upload(&mut Cursor::new(&contents)).await?;
    is_stored.set(true);
    let mut copy = Cursor::new(Vec::new());
    client.download(uploaded.artifact, &mut copy).await?;
    assert!(copy.into_inner() == contents);
    Ok(())
}

async fn power_cycle(control: &Control) {
    control.crash(SERVER);
    control.sleep(2 * SECOND).await;
    control.restart(SERVER);
}

/// Cuts the power once during the upload and once during the download. With odd seeds, the sync of
/// the upload fails too.
async fn inject_faults(control: Control, seed: u64, is_stored: Rc<Cell<bool>>) {
    // 10 Mbit/s.
    let link = LinkFaults::constant(SECOND / 100).with_bandwidth(1_250_000);
    control.links(link.with_buffer(SECOND / 10));
    let disk = control.disk(SERVER);
    let has_uploaded = |chunks: usize| {
        let is_long = |len| len >= (chunks * CHUNK_LEN) as u64;
        let mut files = disk.files().into_iter();
        files.any(|(name, len)| name.ends_with(".partial") && is_long(len))
    };
    control.wait_until(|| has_uploaded(3)).await;
    power_cycle(&control).await;
    if seed % 2 == 1 {
        control.wait_until(|| has_uploaded(7)).await;
        control.fail_sync(SERVER);
    }
    control.wait_until(|| is_stored.get()).await;
    let halfway = control.bytes_sent(SERVER) + LEN as u64 / 2;
    control
        .wait_until(|| control.bytes_sent(SERVER) > halfway)
        .await;
    power_cycle(&control).await;
}

fn simulation(seed: u64, bug: Option<Bug>) -> Simulation {
    let serve = move |network: Network| async move {
        let _handlers = server::serve(&network, bug)?;
        std::future::pending().await
    };
    let simulation = Simulation::new(seed).without_tokio_timers();
    let simulation = simulation.service_with(SERVER, |node| node.with_data_dir("data"), serve);
    let server = simulation.peer_id(SERVER);
    let is_stored = Rc::new(Cell::new(false));
    let of_script = is_stored.clone();
    simulation
        .host("client", move |node| {
            round_trip(node, server, is_stored.clone())
        })
        .script(move |control| inject_faults(control, seed, of_script.clone()))
}

#[test]
fn an_artifact_survives_power_failures() {
    check(SEEDS, |seed| simulation(seed, None));
}

#[test]
fn an_omitted_sync_is_found() {
    // A power failure sometimes retains all unsynced data.
    let mut runs = (0..10).map(|seed| simulation(seed, Some(Bug::OmittedSync)).run());
    let failure = runs.find_map(Result::err).expect("a seed should fail");
    let failure = failure.to_string();
    assert!(
        failure.contains("downloaded file does not match"),
        "{failure}"
    );
}
