//! Simulates one use of a crate, and prints the values that each seed observes.
//!
//! Usage: `third-party-crates check|check_isolated PROBE`

mod probes;

use smalti_sim::{Simulation, check, check_isolated, operation_enabled};

const USAGE: &str = "usage: third-party-crates check|check_isolated PROBE";
const SEEDS: u64 = 5;

fn simulation(seed: u64) -> Simulation {
    Simulation::new(seed).client("app", move || async move {
        let name = std::env::args().nth(2).expect(USAGE);
        let mut values = Vec::new();
        for _ in 0..16 {
            values.push(probes::observe(&name).await?);
            tokio::time::sleep(probes::TICK).await;
        }
        println!("seed {seed}: {values:?}");
        // This adds the values to the trace, so that the simulator compares them too.
        operation_enabled(values.join(" "));
        Ok(())
    })
}

fn main() {
    match std::env::args().nth(1).as_deref() {
        Some("check") => check(SEEDS, simulation),
        Some("check_isolated") => check_isolated(SEEDS, simulation),
        _ => panic!("{USAGE}"),
    }
}
