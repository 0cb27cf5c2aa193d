//! The test kit for discovery: a node that checks its own outputs, and helpers for running one
//! node without a network.
//!
//! Unit tests, simulation campaigns and fuzz targets all run [`Discovery`] as a [`Node`]. This
//! module requires the `testing` feature. Applications do not need it.

use std::ops::Deref;

use rand_chacha::ChaCha8Rng;
use smalti_base::Machine;
use smalti_base::id::{Incarnation, NetworkId, SecretKey};
use smalti_base::testing::Driver;
use smalti_base::time::{Instant, WallTime};

use crate::{
    Command, Config, Discovery, Identity, Input, Message, Output, RequestError, RequestId,
    SyncMessage,
};

/// The wall time at the start of a test, in microseconds.
pub const EPOCH: u64 = 1_700_000_000_000_000;

/// Returns the identity of a node that starts at [`EPOCH`]. Its key is derived from `name`.
#[must_use]
pub fn identity(network: &str, name: &str, incarnation: Incarnation) -> Identity {
    Identity {
        network: NetworkId::from(network),
        secret_key: SecretKey::from(name),
        name: None,
        incarnation,
        addresses: vec![([10, 0, 0, 1], 4433).into()],
        wall: WallTime::from_micros(EPOCH),
    }
}

/// Wraps [`Discovery`], and checks that each request completes at most once.
///
/// # Panics
/// The methods of [`Machine`] panic if a check fails.
pub struct Node {
    machine: Discovery,
    pending: Vec<RequestId>,
    /// Enables the checks of [`isolated`], which are too expensive for large networks.
    is_strict: bool,
    /// The time of the current step, if the step handles a timeout.
    timed_out_at: Option<Instant>,
}

impl Node {
    /// Creates a node. The arguments are those of [`Discovery::new`].
    #[must_use]
    pub fn new(now: Instant, identity: Identity, config: Config, rng: ChaCha8Rng) -> Self {
        Self {
            machine: Discovery::new(now, identity, config, rng),
            pending: Vec::new(),
            is_strict: false,
            timed_out_at: None,
        }
    }
}

impl Deref for Node {
    type Target = Discovery;

    fn deref(&self) -> &Discovery {
        &self.machine
    }
}

impl Machine for Node {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        if let Input::Request { request, .. } = &input {
            self.pending.push(*request);
        }
        self.machine.handle(now, input);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.timed_out_at = self.is_strict.then_some(now);
        self.machine.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.machine.poll_timeout()
    }

    fn poll_output(&mut self) -> Option<Output> {
        let output = self.machine.poll_output();
        match &output {
            Some(Output::Done { request, .. }) => {
                let index = self.pending.iter().position(|it| it == request);
                let index = index.expect("only pending requests complete");
                self.pending.swap_remove(index);
            }
            Some(Output::Send(_, message)) if self.is_strict => {
                let decoded = Message::decode(&message.encode(), self.catalog());
                assert_eq!(decoded.as_ref(), Ok(message));
            }
            Some(Output::SyncSend { message, .. }) if self.is_strict => {
                let decoded = SyncMessage::decode(&message.encode(), self.catalog());
                assert_eq!(decoded.as_ref(), Ok(message));
            }
            Some(_) => {}
            None => {
                if let Some(now) = self.timed_out_at.take()
                    && let Some((at, reason)) = self.poll_timeout()
                {
                    assert!(at > now, "a timer stays expired: {reason}");
                }
            }
        }
        output
    }

    fn check_invariants(&self) {
        self.machine.check_invariants();
    }
}

/// Returns a driver for a single node whose peers the test impersonates.
///
/// The node also checks that its messages decode to the same value, and that handling a timeout
/// leaves no timer expired.
#[must_use]
pub fn isolated(now: Instant, identity: Identity, config: Config, rng: ChaCha8Rng) -> Driver<Node> {
    let mut node = Node::new(now, identity, config, rng);
    node.is_strict = true;
    Driver::new(node, now)
}

/// Submits a command that completes immediately, and returns its result.
///
/// # Errors
/// Returns the error with which the node rejects the command.
///
/// # Panics
/// Panics if the command does not complete in the same step.
pub fn request(driver: &mut Driver<Node>, command: Command) -> Result<(), RequestError> {
    let id = RequestId(u64::MAX);
    let input = Input::Request {
        request: id,
        command,
    };
    let mut outputs = driver.input(input).into_iter();
    let result = outputs.find_map(|output| match output {
        Output::Done { request, result } if request == id => Some(result),
        _ => None,
    });
    result.expect("the command completes immediately")
}

/// A responder for a [`Driver`] that fails all probes and catalog synchronisations immediately.
/// Dials are not answered, so they time out.
#[must_use]
pub const fn offline(output: &Output) -> Option<Input> {
    match output {
        Output::Probe(peer) => Some(Input::Rtt {
            peer: peer.id,
            sample: None,
        }),
        Output::SyncOpen { session, .. } => Some(Input::SyncClosed {
            session: *session,
            cause: None,
        }),
        _ => None,
    }
}
