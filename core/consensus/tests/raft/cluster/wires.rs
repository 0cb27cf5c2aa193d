//! Messages on their way: delivered, held, lost, and come twice.

use smalti_base::id::Incarnation;
use smalti_consensus::group::Reply;
use smalti_consensus::{Envelope, Input, Member, Relay, Role};

use super::{Carried, Cluster, Detail, STEPS_MAX};
use crate::names::{node, peer};
use crate::show::{KINDS, kind};
use crate::words::{number, value};

/// A message on its way.
pub(super) struct Sent {
    pub(super) number: u64,
    pub(super) from: u8,
    pub(super) to: u8,
    pub(super) envelope: Envelope,
}

/// Which messages are meant; what is not said may be anything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pattern {
    from: Option<u8>,
    to: Option<u8>,
    kind: Option<String>,
}

impl Pattern {
    pub(super) fn fits(&self, sent: &Sent) -> bool {
        self.from.is_none_or(|from| from == sent.from)
            && self.to.is_none_or(|to| to == sent.to)
            && self
                .kind
                .as_ref()
                .is_none_or(|it| it == kind(&sent.envelope.message))
    }
}

impl Cluster {
    /// What the words say of messages: `n1->n2 append`, `n1` for all from or to it, `n1 n2` for both ways.
    pub(super) fn patterns(words: &[&str]) -> Result<Vec<Pattern>, String> {
        let mut kinds = Vec::new();
        let mut pairs = Vec::new();
        let mut nodes = Vec::new();
        for word in words {
            if let Some((from, to)) = word.split_once("->") {
                let end = |end: &str| match end {
                    "*" => Ok(None),
                    end => number(end).map(Some),
                };
                pairs.push((end(from)?, end(to)?));
            } else if KINDS.contains(word) {
                kinds.push(Some((*word).to_owned()));
            } else {
                nodes.push(number(word)?);
            }
        }
        match nodes[..] {
            [] => {}
            [node] => pairs.extend([(Some(node), None), (None, Some(node))]),
            _ => {
                for one in &nodes {
                    let others = nodes.iter().filter(|other| *other != one);
                    pairs.extend(others.map(|other| (Some(*one), Some(*other))));
                }
            }
        }
        if pairs.is_empty() {
            pairs.push((None, None));
        }
        if kinds.is_empty() {
            kinds.push(None);
        }
        let patterns = pairs.iter().flat_map(|(from, to)| {
            kinds.iter().map(|kind| Pattern {
                from: *from,
                to: *to,
                kind: kind.clone(),
            })
        });
        Ok(patterns.collect())
    }

    pub(super) fn add_rule(&mut self, words: &[&str], holds: bool) -> Carried {
        let patterns = Self::patterns(words)?;
        if holds {
            self.held.extend(patterns);
        } else {
            self.cut.extend(patterns);
        }
        Ok(())
    }

    /// Delivers, drops or duplicates what is on its way now and fits: all of it, the first `count`, or the
    /// `last`.
    pub(super) fn deliver_some(&mut self, name: &str, words: &[&str]) -> Carried {
        let count = value(words, "count")?.unwrap_or(usize::MAX);
        let takes_last = words.contains(&"last");
        let words: Vec<&str> = words
            .iter()
            .copied()
            .filter(|it| !it.contains('='))
            .collect();
        let words: Vec<&str> = words.into_iter().filter(|it| *it != "last").collect();
        let patterns = Self::patterns(&words)?;
        let fits = |sent: &&Sent| patterns.iter().any(|it| it.fits(sent));
        let fitting = self.wire.iter().filter(fits).map(|sent| sent.number);
        let mut numbers: Vec<u64> = fitting.take(count).collect();
        if takes_last {
            numbers.drain(..numbers.len().saturating_sub(1));
        }
        if numbers.is_empty() {
            return Err("nothing of the kind is on its way".to_owned());
        }
        for number in numbers {
            let Some(at) = self.wire.iter().position(|sent| sent.number == number) else {
                continue;
            };
            match name {
                "deliver" => {
                    let sent = self.wire.remove(at);
                    self.deliver(sent, true);
                }
                "drop" => {
                    let sent = self.wire.remove(at);
                    self.show_lost(&sent);
                }
                _ => {
                    let sent = &self.wire[at];
                    self.sent += 1;
                    let copy = Sent {
                        number: self.sent,
                        envelope: sent.envelope.clone(),
                        ..*sent
                    };
                    self.wire.push(copy);
                }
            }
        }
        Ok(())
    }

    fn describe(&mut self, sent: &Sent, arrow: &str) -> String {
        let (hop, relay) = ((sent.from, sent.to), sent.envelope.relay);
        let sender = sent.envelope.sender(peer(sent.from));
        let addressee = match relay {
            Some(Relay::To(addressee)) => addressee,
            _ => peer(sent.to),
        };
        let sender = Member {
            peer: sender,
            incarnation: sent.envelope.from,
        };
        let from = self.names.member(&sender);
        let to = sent.envelope.to.map_or_else(
            || format!("n{}", node(&addressee)),
            |incarnation| {
                self.names.member(&Member {
                    peer: addressee,
                    incarnation,
                })
            },
        );
        let message = self.names.message(&sent.envelope.message);
        match relay {
            None => format!("{from} {arrow} {to} {message}"),
            Some(Relay::ToLeader) => format!("{from} {arrow} n{} for its leader {message}", hop.1),
            Some(Relay::To(_)) => format!("{from} {arrow} n{} for {to} {message}", hop.1),
            Some(Relay::From(_)) => format!("n{} {arrow} {to} from {from} {message}", hop.0),
        }
    }

    fn is_shown(&self, sent: &Sent) -> bool {
        self.shows_hello || kind(&sent.envelope.message) != "hello"
    }

    fn show_lost(&mut self, sent: &Sent) {
        if self.is_shown(sent) {
            let line = self.describe(sent, "-x");
            self.line(Detail::All, &line);
        }
    }

    fn deliver(&mut self, sent: Sent, is_deliberate: bool) {
        let is_cut = !is_deliberate && self.cut.iter().any(|it| it.fits(&sent));
        if is_cut || !self.is_up(sent.to) {
            self.show_lost(&sent);
            return;
        }
        if self.is_shown(&sent) {
            let line = self.describe(&sent, "->");
            self.line(Detail::All, &line);
        }
        let former = self.nodes.get(&sent.to).and_then(|it| it.former.as_ref());
        if let Some(former) = former {
            if let Reply::Say(envelope) = former.hear(&sent.envelope) {
                self.sent += 1;
                self.wire.push(Sent {
                    number: self.sent,
                    from: sent.to,
                    to: sent.from,
                    envelope: *envelope,
                });
            }
            return;
        }
        let input = Input::Message(peer(sent.from), sent.envelope);
        self.input(sent.to, [input]).expect("it is up");
    }

    /// A node that has left answers for what it was from now on.
    pub(super) fn answers(&mut self, id: u8) -> Carried {
        let node = self.nodes.get_mut(&id).ok_or("it was never started")?;
        let raft = node.raft.as_ref().ok_or("it is down")?;
        if raft.status().role != Role::Stopped {
            return Err(format!("n{id} has not left"));
        }
        node.former = raft.former(Incarnation::from_bytes([200 + id; 16]));
        Ok(())
    }

    pub(super) fn show_flight(&mut self, words: &[&str]) -> Carried {
        let patterns = Self::patterns(words)?;
        let wire = std::mem::take(&mut self.wire);
        for sent in &wire {
            if self.is_shown(sent) && patterns.iter().any(|it| it.fits(sent)) {
                let line = self.describe(sent, "..");
                self.line(Detail::All, &line);
            }
        }
        self.wire = wire;
        Ok(())
    }

    /// Delivers all that is not held, and what comes of it, in no time.
    pub(super) fn settle(&mut self) -> Carried {
        for _ in 0..STEPS_MAX {
            let is_held = |sent: &Sent| self.held.iter().any(|it| it.fits(sent));
            let Some(at) = self.wire.iter().position(|sent| !is_held(sent)) else {
                return Ok(());
            };
            let sent = self.wire.remove(at);
            self.deliver(sent, false);
        }
        Err("messages go round in circles".to_owned())
    }
}
