//! The phases of request-reply and pub/sub.

use super::turn::{PIPELINED, Turn};
use crate::Result;
use crate::workload::{Mix, PUBLISH_LEN};

/// The number of series of messages that a NATS publisher may have in flight. Smalti's streams
/// have flow control, and a second series would only interleave with the first.
const NATS_WINDOW: usize = 32;

pub(super) fn calls(turn: &mut Turn<'_>) -> Result<()> {
    turn.warm_up(Mix::Calls)?;
    for in_flight in [1, PIPELINED] {
        let measured = turn.measure(turn.timed(Mix::Calls, in_flight))?;
        let title = format!("Request-reply with a struct of 100 B, {in_flight} in flight");
        turn.add(&title, &measured.cells("Calls/s"));
    }
    Ok(())
}

pub(super) fn streams(turn: &mut Turn<'_>) -> Result<()> {
    turn.cluster.start_consumer()?;
    let in_flight = if turn.system.is_smalti() {
        1
    } else {
        NATS_WINDOW
    };
    let workload = turn.timed(Mix::Publications, in_flight);
    // At full speed, the latencies only reflect the sizes of the buffers.
    let [rate, _, _, rest @ ..] = turn.deliver(workload, PUBLISH_LEN, "Messages/s")?;
    let title = "Pub/sub with a struct of 100 B and one consumer";
    turn.add(title, &[&[rate], &rest[..]].concat());
    Ok(())
}
