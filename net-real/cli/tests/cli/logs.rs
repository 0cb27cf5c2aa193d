//! `smalti log`, and the logs in `smalti inspect`.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use smalti::collections::Map;
use smalti::logs::{Log, Retention};
use smalti::{Network, SecretKey};

use crate::authorization::{OPERATOR, node};
use crate::command::bounded;
use crate::data::{command, fails, output};

/// Starts a node whose log `orders` has the messages `a` to `d`.
async fn start() -> (Network, Log<String>) {
    let node = node().with_operators([SecretKey::from(OPERATOR).peer_id()]);
    let node = node.build().await.unwrap();
    let log = Log::builder(&node, "orders").online_writer().await.unwrap();
    for message in ["a", "b", "c", "d"] {
        log.with_key(message)
            .append(message.to_owned())
            .await
            .unwrap();
    }
    (node, log)
}

/// Runs a command as an operator, and returns its output if it succeeds, or its errors.
async fn operate(node: &Network, arguments: &str) -> Result<String, String> {
    let mut command = command(node, &format!("log {arguments} --yes"));
    let output = command
        .env("SMALTI_OPERATOR_KEY", OPERATOR)
        .output()
        .await
        .unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_is_read_and_its_retention_is_changed() {
    let (node, log) = start().await;
    let last_two = concat!(
        "{\"offset\":2,\"key\":\"c\",\"value\":\"c\"}\n",
        "{\"offset\":3,\"key\":\"d\",\"value\":\"d\"}\n",
    );
    assert_eq!(output(&node, "log read orders --last 2").await, last_two);
    let second = output(&node, "log read orders --from 1 --count 1").await;
    assert_eq!(second, "{\"offset\":1,\"key\":\"b\",\"value\":\"b\"}\n");
    fails(&node, "log read orders --from 9", "only the offsets 0..4").await;
    fails(&node, "get orders", "is a log; use `smalti log read`").await;
    let _map = Map::<u8, u8>::builder(&node, "stock")
        .online_writer()
        .await
        .unwrap();
    fails(&node, "log read stock", "is a collection").await;

    operate(&node, "retention log:orders --max-bytes 1GiB")
        .await
        .unwrap();
    operate(&node, "retention log:orders --max-messages 2")
        .await
        .unwrap();
    assert_eq!(
        log.retention(),
        Retention::default().max_bytes(1 << 30).max_messages(2)
    );
    let limits = operate(&node, "retention orders").await.unwrap();
    assert!(limits.starts_with("max-messages: 2, max-bytes: 1073741824, max-age: unlimited"));
    bounded(async { while log.offsets().await.unwrap() != (2..4) {} }).await;
    assert_eq!(output(&node, "log read orders --from 0").await, last_two);
    fails(
        &node,
        "log retention log:orders --max-messages 1 --yes",
        "operator",
    )
    .await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_shown_requeued_and_dropped() {
    let (node, log) = start().await;
    let mut worker = log
        .consumer_group("billing")
        .with_max_deliveries(1)
        .join()
        .await
        .unwrap();
    for _ in 0..3 {
        worker.recv().await.unwrap().retry().await.unwrap();
    }
    let inspected = command(&node, "inspect").output().await.unwrap();
    let text = String::from_utf8(inspected.stdout).unwrap();
    let row = text
        .lines()
        .find(|line| line.starts_with("orders") && line.contains("billing"));
    let cells = Vec::from_iter(row.unwrap().split_whitespace());
    assert_eq!(
        [&cells[1..3], &cells[4..]].concat(),
        ["0", "4", "0", "billing", "1", "3"]
    );
    assert!(
        text.contains("consumer group billing has dead letters (3)"),
        "{text}"
    );
    let listed = output(&node, "log dead-letters orders billing").await;
    let first = listed.lines().next().unwrap();
    let start = r#"{"consumer_group":"billing","offset":0,"key":"a","time":"20"#;
    let end = r#"Z","attempts":1,"reason":"the worker requested a retry","value":"a"}"#;
    assert!(first.starts_with(start) && first.ends_with(end), "{first}");
    assert_eq!(listed.lines().count(), 3);

    fails(
        &node,
        "log dead-letters orders biling",
        "has no consumer group",
    )
    .await;
    let error = operate(&node, "drop log:orders billing 17")
        .await
        .unwrap_err();
    assert!(error.contains("no dead letter at these offsets"), "{error}");
    operate(&node, "drop log:orders billing 0..2")
        .await
        .unwrap();
    operate(&node, "requeue log:orders billing all")
        .await
        .unwrap();
    assert_eq!(output(&node, "log dead-letters orders").await, "");
    let mut messages =
        [worker.recv().await.unwrap(), worker.recv().await.unwrap()].map(|it| it.message);
    messages.sort();
    assert_eq!(messages, ["c", "d"]);
    let error = operate(&node, "drop log:orders mail all")
        .await
        .unwrap_err();
    assert!(error.contains("has no consumer group 'mail'"), "{error}");

    log.with_key("d").append("e".to_owned()).await.unwrap();
    let error = operate(&node, "discard log:orders billing x")
        .await
        .unwrap_err();
    assert!(
        error.contains("no pending message with this key"),
        "{error}"
    );
    operate(&node, "discard log:orders billing d")
        .await
        .unwrap();
    assert_eq!(log.consumer_group_status("billing").await.unwrap().lag, 2);
    operate(&node, "unset-max-deliveries log:orders billing")
        .await
        .unwrap();
    log.append("f".to_owned()).await.unwrap();
    worker.recv().await.unwrap().retry().await.unwrap();
    assert_eq!(output(&node, "log dead-letters orders").await, "");
    operate(&node, "delete-consumer-group log:orders billing")
        .await
        .unwrap();
    assert_eq!(log.stats().consumer_groups, []);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_rejected_and_a_consumer_group_is_moved() {
    let (node, log) = start().await;
    let mut worker = log.consumer_group("billing").join().await.unwrap();
    worker.recv().await.unwrap().retry().await.unwrap();
    operate(&node, "reject log:orders billing 0").await.unwrap();
    let listed = output(&node, "log dead-letters orders billing").await;
    assert!(listed.contains("an operator rejected"), "{listed}");
    for (command, expected) in [
        ("reject log:orders billing 0", "no pending message"),
        ("move log:orders billing 5", "outside the retained messages"),
    ] {
        let error = operate(&node, command).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    operate(&node, "move log:orders billing 3").await.unwrap();
    assert_eq!(worker.recv().await.unwrap().offset, 3);
    node.shutdown().await;
}
