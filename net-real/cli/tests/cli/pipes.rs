//! Backups and restores through standard output and input.

use std::process::Stdio;

use smalti::collections::{CollectionConfig, Map};
use smalti::logs::Log;
use smalti::{Network, SecretKey};

use crate::command::{LISTEN, Scratch, smalti, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_groups_are_backed_up_and_restored_through_pipes() {
    let start = async |config: CollectionConfig| {
        let node = Network::builder("piped")
            .no_auto_bootstrap()
            .with_operators([SecretKey::from("operator").peer_id()])
            .with_addresses(["127.0.0.1:0".parse().unwrap()]);
        let node = node.build().await.unwrap();
        let map = Map::<u8, u8>::builder(&node, "stock").with_config(config);
        let map = map.writer().await.unwrap();
        (node, map)
    };
    let operate = async |node: &Network, command: &str, input: Stdio| {
        let bootstrap = node.local().addr().to_string();
        let mut process = smalti(&["group"]);
        process
            .args(command.split(' '))
            .args(["--all", "-", "--yes"]);
        process.args(["-n", "piped", "-b", &bootstrap, LISTEN[0], LISTEN[1]]);
        process.env("SMALTI_OPERATOR_KEY", "operator").stdin(input);
        let output = tokio::process::Command::from(process).output().await;
        output.unwrap()
    };
    let (old, map) = start(CollectionConfig::default()).await;
    let log = Log::<u64>::builder(&old, "orders")
        .online_writer()
        .await
        .unwrap();
    map.insert(1, 2).await.unwrap();
    log.append_once("shop", 0, 7).await.unwrap();
    let backup = operate(&old, "backup", Stdio::null()).await;
    assert!(backup.status.success(), "{}", text(&backup.stderr));
    let scratch = Scratch::new("piped");
    std::fs::create_dir(&scratch.0).unwrap();
    std::fs::write(scratch.0.join("all"), backup.stdout).unwrap();
    let input = || std::fs::File::open(scratch.0.join("all")).unwrap().into();
    old.shutdown().await;

    let (new, map) = start(CollectionConfig::default().join_only()).await;
    let log = Log::<u64>::builder(&new, "orders")
        .online_writer()
        .await
        .unwrap();
    let restored = operate(&new, "restore", input()).await;
    assert!(restored.status.success(), "{}", text(&restored.stderr));
    assert_eq!(map.strong().await.unwrap().get(&1), Some(&2));
    assert_eq!(log.read(0).await, Ok(7));
    assert_eq!(log.next_sequence("shop").await, Ok(1));

    // A second restore changes nothing, and prints the command that restores the other groups.
    map.insert(1, 3).await.unwrap();
    let refused = operate(&new, "restore", input()).await;
    let reason = text(&refused.stderr);
    let hint = "smalti group restore --all - --except log:orders\n";
    assert!(
        !refused.status.success() && reason.ends_with(hint),
        "{reason}"
    );
    let mistyped = operate(
        &new,
        "restore --except log:orders --except map:stok",
        input(),
    )
    .await;
    assert!(!mistyped.status.success());
    assert_eq!(map.strong().await.unwrap().get(&1), Some(&3));
    let continued = operate(&new, "restore --except log:orders", input()).await;
    assert!(continued.status.success(), "{}", text(&continued.stderr));
    assert_eq!(map.strong().await.unwrap().get(&1), Some(&2));
    new.shutdown().await;
}
