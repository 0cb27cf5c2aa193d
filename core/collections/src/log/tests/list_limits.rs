//! Tests that a node's commands and queries respect the maximum lengths of their lists.

use super::*;

#[test]
fn a_node_splits_the_return_of_many_messages() {
    let mut log = TestLog::new(None);
    let count = 3 * BATCH_MAX;
    log.configure(ConsumerSettings {
        max_pending: Some(count as u32),
        ..ConsumerSettings::default()
    });
    log.append(&".".repeat(count));
    let workers = [0; 3].map(|node| log.join(node));
    for (node, id) in workers {
        log.nodes[node].request(id, u32::MAX);
    }
    log.settle();
    assert_eq!(log.status().pending, count as u64);
    for (node, id) in workers {
        log.nodes[node].stop(log.now, id);
    }
    log.settle();
    let other = log.join(1);
    for _ in workers {
        assert_eq!(log.recv(other, u32::MAX).len(), BATCH_MAX);
    }
}

#[test]
fn a_node_with_many_deleted_consumer_groups_watches_a_part_of_them() {
    let mut log = TestLog::new(None);
    let ids = (0..=QUEUES_MAX).map(|it| log.nodes[0].add(it.to_string().into(), Queue::Messages));
    let ids = Vec::from_iter(ids);
    ids.iter().for_each(|id| log.nodes[0].request(*id, 1));
    assert_eq!(log.nodes[0].watched().len(), QUEUES_MAX);
    log.settle();
    for id in ids {
        assert_eq!(
            log.nodes[0].granted(log.now, id),
            Err(WorkerFailure::UnknownGroup)
        );
    }
}
