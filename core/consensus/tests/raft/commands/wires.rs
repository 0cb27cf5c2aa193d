//! Commands that deliver, hold, drop and duplicate messages.

use smalti_consensus::ids::Member;
use smalti_consensus::messages::Message;
use smalti_consensus::testing::{Packet, peer};

use super::{CommandResult, Detail, Interpreter, Trace};
use crate::raft::names::name;
use crate::raft::show::{KINDS, kind};
use crate::raft::words::{number, value};

/// A message filter. A field that is `None` matches any value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pattern {
    from: Option<usize>,
    to: Option<usize>,
    kind: Option<String>,
}

impl Pattern {
    pub(super) fn matches(&self, sent: &Packet) -> bool {
        self.matches_as(sent, kind(&sent.payload.message))
    }

    /// Returns whether `sent` is a heartbeat or its reply, and the filter matches the appends or
    /// acknowledgements on its path.
    pub(super) fn silences(&self, sent: &Packet) -> bool {
        match sent.payload.message {
            Message::Heartbeat { .. } => self.matches_as(sent, "append"),
            Message::HeartbeatReply { .. } => self.matches_as(sent, "acked"),
            _ => false,
        }
    }

    fn matches_as(&self, sent: &Packet, kind: &str) -> bool {
        self.from.is_none_or(|from| from == sent.from)
            && self.to.is_none_or(|to| to == sent.to)
            && self.kind.as_ref().is_none_or(|it| it == kind)
    }
}

impl Interpreter {
    /// Parses message filters. `n1->n2 append` matches appends from `n1` to `n2`, `n1` matches all
    /// messages from or to `n1`, and `n1 n2` matches both directions between the two.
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

    /// Adds a rule that holds or drops messages. Heartbeats and their replies are lost while the
    /// corresponding appends or acknowledgements are blocked, so that the rule silences the sender.
    pub(super) fn add_rule(&mut self, words: &[&str], holds: bool) -> CommandResult {
        let patterns = Self::patterns(words)?;
        if holds {
            self.cluster.hooks.held.extend(patterns);
        } else {
            self.cluster.hooks.cut.extend(patterns);
        }
        Ok(())
    }

    /// Delivers, drops or duplicates the matching in-flight messages. `count=N` selects the first
    /// `N`, and `last` selects the last one.
    pub(super) fn deliver_some(&mut self, name: &str, words: &[&str]) -> CommandResult {
        let count = value(words, "count")?.unwrap_or(usize::MAX);
        let takes_last = words.contains(&"last");
        let words: Vec<&str> = words
            .iter()
            .copied()
            .filter(|it| !it.contains('='))
            .collect();
        let words: Vec<&str> = words.into_iter().filter(|it| *it != "last").collect();
        let patterns = Self::patterns(&words)?;
        let wire = &mut self.cluster.wire;
        let matching =
            (0..wire.len()).filter(|at| patterns.iter().any(|it| it.matches(&wire[*at])));
        let mut indexes: Vec<usize> = matching.take(count).collect();
        if takes_last {
            indexes.drain(..indexes.len().saturating_sub(1));
        }
        if indexes.is_empty() {
            return Err("no such message is in flight".to_owned());
        }
        let selected: Vec<Packet> = indexes.iter().map(|at| wire[*at].clone()).collect();
        if name == "duplicate" {
            wire.extend(selected);
            return Ok(());
        }
        for at in indexes.into_iter().rev() {
            wire.remove(at);
        }
        for sent in selected {
            if name == "drop" || !self.cluster.is_up(sent.to) {
                self.cluster.hooks.show_packet(&sent, "-x");
            } else {
                self.cluster.hooks.show_packet(&sent, "->");
                self.cluster.deliver(sent);
            }
        }
        Ok(())
    }

    pub(super) fn show_flight(&mut self, words: &[&str]) -> CommandResult {
        let patterns = Self::patterns(words)?;
        for sent in self.cluster.wire.clone() {
            if patterns.iter().any(|it| it.matches(&sent)) {
                self.cluster.hooks.show_packet(&sent, "..");
            }
        }
        Ok(())
    }
}

impl Trace {
    pub(super) fn show_packet(&mut self, sent: &Packet, arrow: &str) {
        if !self.shows_hello && kind(&sent.payload.message) == "hello" {
            return;
        }
        let member = |node, incarnation| Member {
            peer: peer(node),
            incarnation,
        };
        let from = self.names.member(&member(sent.from, sent.payload.from));
        let to = sent.payload.to.map_or_else(
            || name(sent.to),
            |incarnation| self.names.member(&member(sent.to, incarnation)),
        );
        let message = self.names.message(&sent.payload.message);
        self.line(Detail::All, &format!("{from} {arrow} {to} {message}"));
    }
}
