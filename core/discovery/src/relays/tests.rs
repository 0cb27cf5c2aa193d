use rand::SeedableRng;

use super::*;

const LOCAL: &str = "10.0.0.1:1000";
const PUBLIC: &str = "203.0.113.1:2000";

const fn peer(n: u8) -> PeerId {
    PeerId::from_bytes([n; 32])
}

fn connect(link: u64, relay: u8) -> Output {
    Output::Connect {
        link: LinkId(link),
        relay: peer(relay),
    }
}

fn announce(relays: &[u8], public_address: Option<&str>) -> Output {
    Output::Announce(Announcement {
        relays: relays.iter().copied().map(peer).collect(),
        public_address: public_address.map(|address| address.parse().unwrap()),
    })
}

struct RelayClientNode {
    machine: RelaySelection,
    now: Instant,
}

impl RelayClientNode {
    fn new(id: u8) -> Self {
        Self {
            machine: RelaySelection::new(peer(id), ChaCha8Rng::seed_from_u64(1)),
            now: Instant::ZERO,
        }
    }

    fn outputs(&mut self) -> Vec<Output> {
        self.machine.check_invariants();
        std::iter::from_fn(|| self.machine.poll_output()).collect()
    }

    fn handle(&mut self, input: Input) -> Vec<Output> {
        self.machine.handle(self.now, input);
        self.outputs()
    }

    /// Lists relays with their round-trip times in milliseconds. Zero means unknown.
    fn list(&mut self, relays: &[(u8, u64)]) -> Vec<Output> {
        let rtt = |millis| (millis > 0).then(|| Duration::from_millis(millis));
        self.handle(Input::CatalogChanged {
            relays: relays.iter().map(|&(n, ms)| (peer(n), rtt(ms))).collect(),
            local_addresses: vec![LOCAL.parse().unwrap()],
        })
    }

    fn observe(&mut self, link: u64, address: &str) -> Vec<Output> {
        let link = LinkId(link);
        let address = address.parse().unwrap();
        self.handle(Input::Observed { link, address })
    }

    fn lose(&mut self, link: u64) -> Vec<Output> {
        self.handle(Input::Lost(LinkId(link)))
    }

    /// Advances to the next deadline. Returns the elapsed time and the outputs.
    fn wait(&mut self) -> (Duration, Vec<Output>) {
        let (deadline, _) = self.machine.poll_timeout().unwrap();
        let elapsed = deadline.since(std::mem::replace(&mut self.now, deadline));
        self.machine.handle_timeout(deadline);
        (elapsed, self.outputs())
    }
}

#[test]
fn the_nearest_relays_are_selected_and_not_replaced_while_they_work() {
    let mut node = RelayClientNode::new(0);
    assert_eq!(
        node.list(&[(1, 0), (2, 90), (3, 50), (4, 20)]),
        [connect(0, 4), connect(1, 3)]
    );
    assert_eq!(node.list(&[(1, 1), (2, 1), (3, 500), (4, 500)]), []);
}

#[test]
fn nodes_spread_over_equally_near_relays() {
    let relays = [(4, 21), (5, 23), (6, 25), (7, 29)];
    assert_eq!(
        RelayClientNode::new(0).list(&relays),
        [connect(0, 4), connect(1, 5)]
    );
    assert_eq!(
        RelayClientNode::new(3).list(&relays),
        [connect(0, 7), connect(1, 6)]
    );
}

#[test]
fn an_unlisted_relay_is_disconnected_and_its_late_inputs_are_ignored() {
    let mut node = RelayClientNode::new(0);
    node.list(&[(1, 10)]);
    assert_eq!(node.observe(0, LOCAL), [announce(&[1], None)]);
    assert_eq!(
        node.list(&[]),
        [Output::Disconnect(LinkId(0)), announce(&[], None)]
    );
    assert_eq!(node.list(&[(1, 10)]), [connect(1, 1)]);
    assert_eq!(node.observe(0, LOCAL), []);
    assert_eq!(node.lose(0), []);
    assert_eq!(node.observe(1, LOCAL), [announce(&[1], None)]);
}

#[test]
fn near_dead_relays_do_not_exclude_a_distant_working_one() {
    let mut node = RelayClientNode::new(0);
    node.list(&[(1, 10), (2, 20), (3, 30), (4, 400)]);
    assert_eq!(node.lose(1), [connect(2, 3)]);
    // The backoff of relay 2 expires while relay 3 is still being dialled.
    assert_eq!(node.wait().1, []);
    assert_eq!(node.lose(2), [connect(3, 4)]);
}

#[test]
fn dead_relays_do_not_exclude_a_new_one_without_a_round_trip_time() {
    let mut node = RelayClientNode::new(0);
    let listed = [(1, 10), (2, 10), (3, 10), (4, 10), (5, 0)];
    let mut pending = VecDeque::from(node.list(&listed));
    // Each dead relay may fail twice.
    for _ in 0..=8 {
        let Some(Output::Connect { link, relay }) = pending.pop_front() else {
            panic!("no relay is dialled");
        };
        if relay == peer(5) {
            return;
        }
        // The dial takes longer than any backoff.
        while node.machine.poll_timeout().is_some() {
            pending.extend(node.wait().1);
        }
        pending.extend(node.lose(link.0));
    }
    panic!("the new relay is not dialled");
}

#[test]
fn made_up_relays_do_not_exclude_a_real_one_that_has_failed() {
    let mut node = RelayClientNode::new(0);
    let listed = node.list(&[(1, 0), (2, 0), (3, 0), (4, 10)]);
    assert_eq!(listed, [connect(0, 4), connect(1, 1)]);
    assert_eq!(node.lose(0), [connect(2, 2)]);
    assert_eq!(node.wait().1, []);
    assert_eq!(node.lose(1), [connect(3, 4)]);
}

#[test]
fn only_a_lasting_link_resets_the_backoff() {
    let mut node = RelayClientNode::new(0);
    let max = Backoff::default().max();
    node.list(&[(1, 10)]);
    let mut delays = Vec::new();
    for link in 0..10 {
        node.observe(link, LOCAL);
        assert_eq!(node.lose(link), [announce(&[], None)]);
        let (delay, outputs) = node.wait();
        assert_eq!(outputs, [connect(link + 1, 1)]);
        delays.push(delay);
    }
    assert!(delays[0] < max / 10 && (max / 2..=max).contains(&delays[9]));
    node.observe(10, LOCAL);
    node.now += max;
    // A new address does not restart the link's age.
    node.observe(10, PUBLIC);
    node.lose(10);
    assert!(node.wait().0 < max / 10);
}

#[test]
fn a_public_address_is_announced_only_if_the_relays_agree() {
    let mut node = RelayClientNode::new(0);
    node.list(&[(1, 10), (2, 20)]);
    assert_eq!(node.observe(0, "127.0.0.1:1"), [announce(&[1], None)]);
    assert_eq!(node.observe(1, PUBLIC), [announce(&[1, 2], Some(PUBLIC))]);
    assert_eq!(node.observe(0, PUBLIC), []);
    assert_eq!(
        node.observe(0, "203.0.113.1:2001"),
        [announce(&[1, 2], None)]
    );
    assert_eq!(node.lose(0), [announce(&[2], Some(PUBLIC))]);
}
