//! Checks the rule in every reachable state of three consumers and two topics.

use std::cell::Cell;

use super::*;

/// Each message has one byte.
const LIMIT: usize = 4;
const MESSAGES: u64 = 6;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Consumer {
    is_best_effort: bool,
    topic: u8,
    queued: Vec<u64>,
    last_sent: Option<u64>,
    is_stopped: bool,
    is_evicted: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct QueueModel {
    consumers: Vec<Consumer>,
    next: u64,
    /// The number of messages that a buffer holds without being full.
    slack: usize,
    /// The number of backlogs that the rule has inspected.
    visits: Cell<usize>,
}

impl Backlogs for QueueModel {
    fn len_bytes(&self) -> usize {
        let queued = self.consumers.iter().flat_map(|it| &it.queued);
        queued.collect::<BTreeSet<_>>().len()
    }

    fn get(&self, id: SubscriptionId) -> Option<Backlog> {
        self.visits.update(|visits| visits + 1);
        let consumer = self.consumers.get(id.0 as usize)?;
        (!consumer.is_evicted).then(|| Backlog {
            id,
            kind: if consumer.is_best_effort {
                SubscriptionKind::BestEffort
            } else {
                SubscriptionKind::Ordinary
            },
            len_bytes: consumer.queued.len(),
            is_full: consumer.queued.len() > self.slack,
            oldest: consumer.queued.first().copied(),
            last_sent: consumer.last_sent,
            is_writer_idle: consumer.queued.is_empty(),
        })
    }

    fn iter(&self) -> impl Iterator<Item = Backlog> {
        (0..self.consumers.len() as u64).filter_map(|id| self.get(SubscriptionId(id)))
    }
}

impl Consumer {
    const fn new(topic: u8) -> Self {
        Self {
            is_best_effort: false,
            topic,
            queued: Vec::new(),
            last_sent: None,
            is_stopped: false,
            is_evicted: false,
        }
    }
}

impl QueueModel {
    fn ordinary(&self) -> impl Iterator<Item = &Consumer> {
        let consumers = self.consumers.iter();
        consumers.filter(|it| !it.is_best_effort && !it.is_evicted)
    }

    /// Returns whether an ordinary consumer has received everything, and waits for more.
    fn has_reader(&self) -> bool {
        self.ordinary()
            .any(|it| !it.is_stopped && it.queued.is_empty())
    }

    fn has_queued_tap(&self) -> bool {
        let mut consumers = self.consumers.iter();
        consumers.any(|it| it.is_best_effort && !it.queued.is_empty())
    }

    /// Checks that an eviction loses only messages that the application has agreed to lose.
    fn check_eviction(&self, config: RuleConfig, victim: &Consumer) {
        assert!(!victim.queued.is_empty(), "needless eviction: {self:?}");
        if victim.is_best_effort {
            return;
        }
        let frees_producer = victim.is_stopped && (self.has_reader() || !config.needs_consumer);
        let is_held_back =
            |it: &Consumer| it.queued.is_empty() && it.last_sent > Some(victim.queued[0]);
        let frees_consumer = self.len_bytes() >= LIMIT
            && self.ordinary().any(is_held_back)
            && !self.has_queued_tap();
        assert!(
            config.disconnect_lagging && (frees_producer || frees_consumer),
            "needless eviction: {self:?}"
        );
    }

    /// Checks that a wait ends once an ordinary consumer reads, and starves no other one.
    fn check_wait(&self, config: RuleConfig, blocker: &Consumer) {
        assert!(!blocker.is_best_effort && !blocker.queued.is_empty());
        if config.disconnect_lagging {
            let is_starved = |it: &Consumer| {
                it.queued.is_empty()
                    && (it.last_sent > Some(blocker.queued[0]) || self.len_bytes() < LIMIT)
            };
            assert!(!self.ordinary().any(is_starved), "starvation: {self:?}");
            let has_stopped = self.ordinary().any(|it| it.is_stopped);
            assert!(!(self.has_reader() && has_stopped), "starvation: {self:?}");
        }
    }

    /// Returns the state after an attempt to send a message of `topic`.
    fn send(mut self, config: RuleConfig, topic: u8) -> Self {
        let mut rule = SlowConsumerRule::new(config);
        for (id, _) in (0..).zip(&self.consumers).filter(|(_, it)| it.is_stopped) {
            rule.record(SubscriptionId(id), ReadState::Stopped);
        }
        loop {
            let decision = rule.decide(&self);
            self.visits.set(0);
            match decision {
                Decision::Accept => break,
                Decision::Wait(id) => {
                    self.check_wait(config, &self.consumers[id.0 as usize]);
                    return self;
                }
                Decision::Evict(id) => {
                    self.check_eviction(config, &self.consumers[id.0 as usize]);
                    let victim = &mut self.consumers[id.0 as usize];
                    victim.is_evicted = true;
                    victim.queued.clear();
                }
            }
        }
        let is_recipient = |it: &&mut Consumer| it.topic == topic && !it.is_evicted;
        for consumer in self.consumers.iter_mut().filter(is_recipient) {
            consumer.queued.push(self.next);
            consumer.last_sent = Some(self.next);
        }
        self.next += 1;
        assert!(self.len_bytes() <= LIMIT, "over the limit: {self:?}");
        self
    }

    fn successors(&self, config: RuleConfig) -> Vec<Self> {
        let topics = (0..2).filter(|_| self.next < MESSAGES);
        let mut all = Vec::from_iter(topics.map(|topic| self.clone().send(config, topic)));
        for (index, consumer) in self.consumers.iter().enumerate() {
            if !consumer.queued.is_empty() {
                let mut read = self.clone();
                read.consumers[index].queued.remove(0);
                read.consumers[index].is_stopped = false;
                let mut stopped = self.clone();
                stopped.consumers[index].is_stopped = true;
                all.extend([read, stopped]);
            }
        }
        all
    }
}

fn explore() {
    let tap = Consumer {
        is_best_effort: true,
        ..Consumer::new(0)
    };
    let [first, second] = [0, 1].map(Consumer::new);
    let casts = [
        vec![first.clone(), first.clone(), second.clone()],
        vec![first.clone(), tap.clone(), second.clone()],
        vec![first.clone(), second, Consumer::new(2)],
        vec![first, tap],
    ];
    for consumers in casts {
        for (disconnect_lagging, needs_consumer) in [(true, true), (true, false), (false, true)] {
            let config = RuleConfig {
                limit: LIMIT,
                disconnect_lagging,
                needs_consumer,
            };
            let mut open = Vec::from([0, 2].map(|slack| QueueModel {
                consumers: consumers.clone(),
                slack,
                ..QueueModel::default()
            }));
            let mut seen = BTreeSet::new();
            while let Some(model) = open.pop() {
                let successors = model.successors(config).into_iter();
                open.extend(successors.filter(|it| seen.insert(format!("{it:?}"))));
            }
        }
    }
}

#[test]
fn every_eviction_and_every_wait_has_a_reason() {
    explore();
}

#[cfg(feature = "testing")]
#[test]
fn the_deliberate_bugs_are_detected() {
    use smalti_base::Mutant;

    for mutant in [
        Mutant::SoleSlowConsumerDropped,
        Mutant::StoppedSoleConsumerDropped,
        Mutant::IdleTopicHeldBack,
    ] {
        Mutant::enable_on_thread(Some(mutant));
        let panic = std::panic::catch_unwind(explore).expect_err("the bug should be detected");
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(message.contains("needless eviction"), "{message}");
    }
}

#[test]
fn a_decision_beside_lagging_consumers_inspects_one_backlog() {
    let lagging = Consumer {
        queued: vec![0],
        ..Consumer::new(0)
    };
    let mut model = QueueModel {
        consumers: vec![lagging; 1_000],
        ..QueueModel::default()
    };
    model.consumers.push(Consumer::new(0));
    let mut rule = SlowConsumerRule::new(RuleConfig::default());
    assert_eq!(rule.decide(&model), Decision::Accept);
    model.visits.set(0);
    assert_eq!(rule.decide(&model), Decision::Accept);
    assert_eq!(model.visits.get(), 1);
}

#[test]
fn many_evictions_at_the_limit_take_linear_time() {
    let lagging = Consumer {
        queued: vec![0],
        ..Consumer::new(0)
    };
    let mut model = QueueModel {
        consumers: vec![lagging; 1_000],
        ..QueueModel::default()
    };
    model.consumers.push(Consumer {
        last_sent: Some(1),
        ..Consumer::new(0)
    });
    let mut rule = SlowConsumerRule::new(RuleConfig {
        limit: 1,
        ..RuleConfig::default()
    });
    while let Decision::Evict(id) = rule.decide(&model) {
        model.consumers[id.0 as usize].queued.clear();
    }
    assert_eq!(model.len_bytes(), 0);
    assert!(model.visits.get() < 10_000, "{:?}", model.visits);
}

#[test]
fn a_consumer_has_stopped_after_ten_seconds_without_a_read() {
    let mut detector = StopDetector::new(Instant::ZERO, 0);
    let mut states = Vec::new();
    for second in 1..=22 {
        let read = u64::from(second >= 9) + u64::from(second >= 21);
        states.push(detector.check(detector.check_at(), read));
    }
    let stopped = (1..)
        .zip(states)
        .filter(|(_, it)| *it == ReadState::Stopped);
    assert_eq!(Vec::from_iter(stopped.map(|(second, _)| second)), [19, 20]);
}
