//! Benchmarks the sans-IO event loop with trivial state machines.
//!
//! Run it with `cargo bench -p smalti-sim-tests --bench event_loop`.

use std::time::{Duration, Instant as Clock};

use smalti_base::Machine;
use smalti_base::time::Instant;
use smalti_sim::NodeIndex;
use smalti_sim::internal::digest;
use smalti_sim::time::SimTime;
use smalti_sim_tests::sans_io::{
    Context, Environment, EventLoop, LinkEvent, LinkId, LinkInput, Links,
};

/// A state machine that replies to every message. Each input also postpones its deadline.
struct Echo {
    peer: NodeIndex,
    output: Option<EchoOutput>,
    deadline: Instant,
}

enum EchoOutput {
    Connect(NodeIndex),
    Send(LinkId, u64),
}

impl Machine for Echo {
    type Input = LinkInput<u64>;
    type Output = EchoOutput;

    fn handle(&mut self, now: Instant, input: LinkInput<u64>) {
        self.deadline = now + Duration::from_secs(1);
        self.output = match input {
            LinkInput::Opened(link, _) => Some(EchoOutput::Send(link, 0)),
            LinkInput::Message(link, _, number) => Some(EchoOutput::Send(link, number + 1)),
            LinkInput::Failed(..) => Some(EchoOutput::Connect(self.peer)),
            LinkInput::Incoming(..) | LinkInput::Finished(..) | LinkInput::Closed(..) => None,
        };
    }

    fn handle_timeout(&mut self, _: Instant) {
        self.deadline = Instant::FAR_FUTURE;
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        Some((self.deadline, "silence"))
    }

    fn poll_output(&mut self) -> Option<EchoOutput> {
        self.output.take()
    }

    fn check_invariants(&self) {}
}

struct Net {
    links: Links<u64>,
    nodes: u32,
}

impl Environment<Echo> for Net {
    type Event = LinkEvent<u64>;

    fn start(
        &mut self,
        node: NodeIndex,
        _: u32,
        _: &mut Context<LinkInput<u64>, Self::Event>,
    ) -> Echo {
        let peer = NodeIndex((node.0 + 1) % self.nodes);
        Echo {
            peer,
            output: Some(EchoOutput::Connect(peer)),
            deadline: Instant::FAR_FUTURE,
        }
    }

    fn output(
        &mut self,
        node: NodeIndex,
        output: EchoOutput,
        context: &mut Context<LinkInput<u64>, Self::Event>,
    ) {
        match output {
            EchoOutput::Connect(to) => {
                self.links.connect(node, to, context);
            }
            EchoOutput::Send(link, number) => self.links.send(link, node, number, 8, context),
        }
    }

    fn event(&mut self, event: Self::Event, context: &mut Context<LinkInput<u64>, Self::Event>) {
        if let Some((node, input)) = self.links.handle(event, context) {
            context.deliver(node, input);
        }
    }

    fn digest(input: &LinkInput<u64>) -> u64 {
        digest(input)
    }
}

fn main() {
    for nodes in [3, 5, 100, 1_000] {
        let mut event_loop = EventLoop::new(
            1,
            Net {
                links: Links::default(),
                nodes,
            },
        );
        for _ in 0..nodes {
            event_loop.add_node();
        }
        let begin = Clock::now();
        let mut until = SimTime::ZERO;
        while event_loop.trace().events() < 10_000_000 {
            until = until + Duration::from_secs(1);
            event_loop.run_until(until);
        }
        let elapsed = begin.elapsed().as_nanos();
        let per_second = u128::from(event_loop.trace().events()) * 1_000_000_000 / elapsed;
        println!(
            "{nodes} nodes: {per_second} events/s, {} simulated seconds per real second, hash \
             {:016x}",
            u128::from(until.as_nanos()) / elapsed,
            event_loop.trace().hash()
        );
    }
}
