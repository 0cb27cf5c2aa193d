//! A deterministic event loop for sans-IO state machines, with no executor and no sockets.
//!
//! An [`EventLoop`] holds any number of nodes, each with one [`Machine`]. Its [`Environment`]
//! converts the outputs of the state machines into later inputs, such as a delivered message or a
//! completed disk write. An environment can model its network with reliable [`Links`].
//!
//! # Guarantees
//!
//! All events are in one queue, ordered by time and then by insertion. If the state machines and
//! the environment are deterministic, the seed therefore determines the run.
//!
//! # Examples
//!
//! ```
//! use std::time::Duration;
//!
//! use smalti::primitives::Instant;
//! use smalti_base::Machine;
//! use smalti_sim::NodeIndex;
//! use smalti_sim::time::SimTime;
//! use smalti_sim_tests::sans_io::{Context, Environment, EventLoop};
//!
//! /// Decrements each number that it receives and forwards the result.
//! struct Relay { next: NodeIndex, output: Option<(NodeIndex, u64)>, received: u64 }
//!
//! impl Machine for Relay {
//!     type Input = u64;
//!     type Output = (NodeIndex, u64);
//!     fn handle(&mut self, _: Instant, number: u64) {
//!         self.received += 1;
//!         self.output = number.checked_sub(1).map(|less| (self.next, less));
//!     }
//!     fn handle_timeout(&mut self, _: Instant) {}
//!     fn poll_timeout(&self) -> Option<(Instant, &'static str)> { None }
//!     fn poll_output(&mut self) -> Option<Self::Output> { self.output.take() }
//!     fn check_invariants(&self) {}
//! }
//!
//! struct Ring;
//!
//! impl Environment<Relay> for Ring {
//!     type Event = ();
//!     fn start(&mut self, node: NodeIndex, _: u32, _: &mut Context<u64, ()>) -> Relay {
//!         Relay { next: NodeIndex((node.0 + 1) % 3), output: None, received: 0 }
//!     }
//!     fn output(&mut self, _: NodeIndex, output: (NodeIndex, u64), cx: &mut Context<u64, ()>) {
//!         cx.deliver_after(Duration::from_millis(1), output.0, output.1);
//!     }
//!     fn event(&mut self, (): (), _: &mut Context<u64, ()>) {}
//!     fn digest(input: &u64) -> u64 { *input }
//! }
//!
//! let mut event_loop = EventLoop::new(7, Ring);
//! let first = event_loop.add_node();
//! event_loop.add_node();
//! event_loop.add_node();
//! event_loop.input(first, 30);
//! event_loop.run_until(SimTime::from(Duration::from_secs(10)));
//! assert_eq!(event_loop.machine(first).unwrap().received, 11);
//! ```

mod context;
mod event_loop;
mod links;
mod queue;
mod step_limit;
#[cfg(test)]
mod tests;

pub use context::Context;
pub use event_loop::EventLoop;
pub use links::{LinkClosed, LinkConfig, LinkEvent, LinkId, LinkInput, Links};
use smalti_base::Machine;
use smalti_sim::NodeIndex;
use smalti_sim::faults::Fault;

/// The simulated I/O layer, which creates the state machines and executes their outputs.
///
/// See the [module documentation](self) for an example.
pub trait Environment<M: Machine> {
    /// An event that the environment schedules for itself, such as a packet in flight.
    type Event;

    /// Creates the state machine of `node`. `life` is the boot number, starting at zero.
    ///
    /// The environment must retain any state that survives a crash, such as the contents of a disk,
    /// and pass it to the new state machine.
    fn start(
        &mut self,
        node: NodeIndex,
        life: u32,
        context: &mut Context<M::Input, Self::Event>,
    ) -> M;

    /// Executes an output of the state machine of `node`.
    fn output(
        &mut self,
        node: NodeIndex,
        output: M::Output,
        context: &mut Context<M::Input, Self::Event>,
    );

    /// Handles an event that was scheduled with [`Context::schedule`].
    fn event(&mut self, event: Self::Event, context: &mut Context<M::Input, Self::Event>);

    /// Handles an injected fault, after the event loop has applied it to the nodes and the fault
    /// layer. Does nothing by default.
    fn fault(&mut self, fault: &Fault, context: &mut Context<M::Input, Self::Event>) {
        let _ = (fault, context);
    }

    /// Runs after each step of `node`, once its outputs have been executed. Does nothing by
    /// default.
    ///
    /// Override this method to assert invariants that span several nodes.
    fn stepped(
        &mut self,
        node: NodeIndex,
        machine: &M,
        context: &mut Context<M::Input, Self::Event>,
    ) {
        let _ = (node, machine, context);
    }

    /// Returns the digest of `input` for the trace. Use [`smalti_sim::internal::digest`] for any
    /// type that implements `Hash`.
    fn digest(input: &M::Input) -> u64;

    /// Formats `input` for a recorded trace. Returns an empty string by default.
    fn describe(input: &M::Input) -> String {
        let _ = input;
        String::new()
    }
}
