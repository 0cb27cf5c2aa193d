//! Tests a node whose peers stop reading.
//!
//! The node must disconnect such peers within a bounded time. The last messages that the node sends
//! must not be lost, even if the peer keeps sending to it.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "applications use tokio's clock, which is simulated"
)]

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::Tag;
use smalti_base::wire::decode;
use smalti_core::discovery::Config;
use smalti_discovery::Message;
use smalti_sim::{AppResult, Simulation};
use tokio::time::{Instant, sleep, timeout};

use super::scripted_peer::{CATALOG, FramedStream, Received, ScriptedPeer};

/// The time that a node waits for a closed link to drain.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// An upper bound on one round trip, including the node's processing time.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// A number of replies that far exceeds the capacity of all windows, buffers and queues. Each reply
/// contains the node's entry.
const FLOOD: usize = 1_800;
/// A number of replies that fills the windows and buffers, but not the send queue.
const BUFFER_FILL_COUNT: usize = 250;
/// A delay longer than any test.
const NEVER: Duration = Duration::from_secs(100_000);

/// Runs a node and a scripted peer that executes `script`. The node's entry is a few kilobytes
/// long, and the node shuts down after `leaves_after`.
fn against_node<F>(leaves_after: Duration, script: impl Fn(ScriptedPeer) -> F + Copy + 'static)
where
    F: Future<Output = AppResult> + 'static,
{
    let tags = (0..128).map(|number: u32| Tag::from(format!("tag {number}").as_str()));
    let config = Config::builder()
        .with_tags(tags.collect::<Vec<_>>())
        .with_graceful_departure_window(Duration::from_secs(20));
    let simulation = Simulation::new(1).service_with(
        "node",
        move |builder| builder.with_discovery(config.clone()),
        move |network| async move {
            sleep(leaves_after).await;
            network.shutdown().await;
            std::future::pending().await
        },
    );
    ScriptedPeer::run(simulation, script);
}

/// A dead neighbour acknowledges nothing, so waiting for it would be pointless.
#[test]
fn shutdown_does_not_wait_for_dead_neighbour() {
    let has_left = Rc::new(Cell::new(false));
    let has_to_leave = Rc::new(Cell::new(false));
    let leaves = has_to_leave.clone();
    let left = has_left.clone();
    let simulation = Simulation::new(2)
        .service("dies", |_| std::future::pending())
        .service("node", move |network| {
            let leaves = leaves.clone();
            let left = left.clone();
            async move {
                while !leaves.get() {
                    sleep(Duration::from_millis(10)).await;
                }
                network.shutdown().await;
                left.set(true);
                std::future::pending().await
            }
        })
        .script(move |control| {
            let has_to_leave = has_to_leave.clone();
            let has_left = has_left.clone();
            async move {
                control.sleep(Duration::from_secs(3)).await;
                control.crash("dies");
                control.sleep(Duration::from_secs(1)).await;
                has_to_leave.set(true);
                let within = Duration::from_secs(2);
                control
                    .eventually(within, "the node has left", || has_left.get())
                    .await;
            }
        });
    simulation.run().expect("the node should leave in time");
}

#[test]
fn neighbour_that_stops_reading_is_disconnected() {
    against_node(NEVER, |peer| async move {
        let (connection, mut link) = peer.become_neighbour().await?;
        let peers = vec![peer.node.id];
        for _ in 0..FLOOD {
            let peers = peers.clone();
            link.send_message(&Message::Graft { peers }).await?;
        }
        // The node has lost its only neighbour, so it sends a new request to the only peer that it
        // knows.
        let again = timeout(CLOSE_TIMEOUT, connection.accept()).await??;
        let frame = FramedStream::from(again)
            .next()
            .await?
            .ok_or("expected a neighbour request")?;
        assert!(matches!(decode(&frame)?, Received::Neighbor { .. }));
        let elapsed = link.wait_until_stopped().await?;
        assert!(
            elapsed <= CLOSE_TIMEOUT + ROUND_TRIP_MAX,
            "took {elapsed:?}"
        );
        Ok(())
    });
}

#[test]
fn a_link_that_the_node_has_closed_ends_though_the_peer_does_not_read() {
    against_node(NEVER, |peer| async move {
        let (_connection, mut link) = peer.become_neighbour().await?;
        for _ in 0..BUFFER_FILL_COUNT {
            let peers = vec![peer.node.id];
            link.send_message(&Message::Graft { peers }).await?;
        }
        sleep(ROUND_TRIP_MAX).await;
        link.send_message(&Message::Disconnect).await?;
        let elapsed = link.wait_until_stopped().await?;
        // The node still has data to send, so it waits for the full close timeout.
        let expected = CLOSE_TIMEOUT..CLOSE_TIMEOUT + ROUND_TRIP_MAX;
        assert!(expected.contains(&elapsed), "took {elapsed:?}");
        Ok(())
    });
}

#[test]
fn a_session_whose_peer_stops_reading_ends() {
    against_node(NEVER, |peer| async move {
        let connection = peer.connect(CATALOG).await?;
        let mut session = FramedStream::from(connection.open().await?);
        for _ in 0..FLOOD {
            session.request_entries(&[peer.node.id]).await?;
        }
        let elapsed = session.wait_until_stopped().await?;
        let expected = CLOSE_TIMEOUT..CLOSE_TIMEOUT + ROUND_TRIP_MAX;
        assert!(expected.contains(&elapsed), "took {elapsed:?}");
        Ok(())
    });
}

#[test]
fn a_session_that_the_node_has_closed_ends_though_the_peer_does_not_read() {
    against_node(NEVER, |peer| async move {
        let connection = peer.connect(CATALOG).await?;
        let mut session = FramedStream::from(connection.open().await?);
        session
            .request_entries(&[peer.node.id; BUFFER_FILL_COUNT])
            .await?;
        sleep(ROUND_TRIP_MAX).await;
        // A turn with no requests and no records ends the session.
        session.request_entries(&[]).await?;
        let elapsed = session.wait_until_stopped().await?;
        let expected = CLOSE_TIMEOUT..CLOSE_TIMEOUT + ROUND_TRIP_MAX;
        assert!(expected.contains(&elapsed), "took {elapsed:?}");
        Ok(())
    });
}

#[test]
fn leave_message_reaches_neighbour_that_reads_late_and_keeps_sending() {
    let leaves_after = Duration::from_secs(5);
    against_node(leaves_after, move |peer| async move {
        let begun = Instant::now();
        let (_connection, mut link) = peer.become_neighbour().await?;
        for _ in 0..BUFFER_FILL_COUNT {
            let peers = vec![peer.node.id];
            link.send_message(&Message::Graft { peers }).await?;
        }
        // The leave message is queued behind the node's earlier replies.
        while begun.elapsed() < leaves_after + Duration::from_secs(2) {
            link.send_message(&Message::Prune).await?;
            sleep(Duration::from_millis(1)).await;
        }
        let mut last = None;
        while let Some(frame) = link.next().await? {
            if let Received::Gossip { records } = decode(&frame)? {
                last = records.into_iter().next_back();
            }
        }
        let last = last
            .ok_or("expected gossip from the node")?
            .entry
            .verify()?;
        assert!(last.is_departed(), "the last entry received is {last:?}");
        Ok(())
    });
}
