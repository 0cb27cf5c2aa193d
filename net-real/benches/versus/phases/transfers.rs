//! Transfers between accounts, each of which is a transaction.

use super::turn::{PIPELINED, Turn};
use crate::Result;
use crate::accounts::ACCOUNTS;
use crate::system::System;
use crate::workload::Mix;

const CLIENTS: usize = 8;

pub(super) fn run(turn: &mut Turn<'_>) -> Result<()> {
    turn.prepare(turn.counted(Mix::NewAccounts, PIPELINED, ACCOUNTS))?;
    // Smalti's leader has no clients, so it runs as many transfers concurrently.
    let in_flight = if turn.system == System::Smalti {
        CLIENTS
    } else {
        turn.cluster.start_clients(CLIENTS)?;
        1
    };
    turn.warm_up(Mix::Transfers)?;
    let measured = turn.measure(turn.timed(Mix::Transfers, in_flight))?;
    turn.prepare(turn.counted(Mix::Audits, 1, 1))?;
    let title =
        format!("Transfers between {ACCOUNTS} accounts from {CLIENTS} clients, with retries");
    turn.add(&title, &measured.cells("Transfers/s"));
    Ok(())
}
