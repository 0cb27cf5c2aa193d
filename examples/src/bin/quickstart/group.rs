//! Step 3: three nodes replicate a counter with Raft, and the counter survives a leader crash.

use std::time::Instant;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use smalti::discovery::PeerAddr;
use smalti::groups::{ApplyContext, Group, GroupKey, Serialized, StateMachine};
use smalti::{Consistency::Strong, UniqueId, unique_id};

use crate::Result;
use crate::node::Node;

/// The number of increments that each member submits before the crash.
const INCREMENTS: u64 = 100;

/// The replicated state machine. Every member applies the same commands in the same order.
#[derive(Default)]
struct Counter(u64);

#[derive(Serialize, Deserialize)]
struct Add(u64);

impl StateMachine for Counter {
    type Command = Add;
    type Output = u64;
    type Query = ();
    type QueryResult = u64;
    type Snapshot = Serialized<u64>;

    fn signature(&self) -> UniqueId {
        unique_id!("quickstart counter 1")
    }
    fn apply(&mut self, Add(n): Add, _context: ApplyContext) -> u64 {
        self.0 += n;
        self.0
    }
    fn query(&self, (): ()) -> u64 {
        self.0
    }
    fn snapshot(&self) -> Serialized<u64> {
        Serialized(self.0)
    }
    fn restore(&mut self, Serialized(count): Serialized<u64>) {
        self.0 = count;
    }
}

type Member = (Node, Group<Counter>);

pub(crate) async fn run(bootstrap: &PeerAddr) -> Result<()> {
    println!("   Starting nodes 6-8, which replicate a counter with Raft.");
    let started = Instant::now();
    let mut members = Vec::new();
    for number in 6..=8 {
        members.push(join(Node::start(number, bootstrap).await?).await?);
    }
    // Once all three members are online, the group tolerates the crash of any one of them.
    for (_, group) in &members {
        group.when().online().await?;
    }
    let millis = started.elapsed().as_millis();
    let number = members[leader(&members)?].0.number;
    println!("   The group has 3 voters, and node {number} is the leader ({millis} ms).");

    let mut expected = 0;
    for (_, group) in &members {
        for result in group.execute_many((0..INCREMENTS).map(|_| Add(1))).await {
            result?;
            expected += 1;
        }
    }
    println!("   Each node committed {INCREMENTS} increments, so the counter is {expected}.");

    let (mut crashed, _group) = members.remove(leader(&members)?);
    let number = crashed.number;
    println!("   Crashing the leader, node {number}, and submitting one more increment.");
    let started = Instant::now();
    crashed.crash().await?;
    // The command waits for the election and is then applied exactly once.
    members[0].1.execute(Add(1)).await?;
    expected += 1;
    let millis = started.elapsed().as_millis();
    let number = members[leader(&members)?].0.number;
    println!("   Node {number} was elected leader and committed the increment ({millis} ms).");

    for (_, group) in &members {
        let count = group.query((), Strong).await?.result;
        if count != expected {
            return Err(format!("expected the counter to be {expected}, read {count}").into());
        }
    }
    println!("   Linearizable reads on both remaining nodes return {expected}. No write was lost.");
    join_all(members.iter().map(|(node, _)| node.network.shutdown())).await;
    Ok(())
}

/// Joins the group. Nodes that use the same key find each other and form one group.
async fn join(node: Node) -> Result<Member> {
    let group = node
        .network
        .groups()
        .with_key(GroupKey::named("counter"))
        .with_state_machine(Counter::default())
        .join()
        .await?;
    Ok((node, group))
}

/// Returns the index of the leader in `members`.
fn leader(members: &[Member]) -> Result<usize> {
    let index = members.iter().position(|(_, group)| group.is_leader());
    Ok(index.ok_or("the group has no leader")?)
}
