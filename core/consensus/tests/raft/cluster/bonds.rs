//! Bonds between members, and what is said of their nodes.

use smalti_consensus::Input;

use super::{Carried, Cluster};
use crate::names::peer;
use crate::words::{number, value};

impl Cluster {
    pub(super) fn bond(&mut self, name: &str, words: &[&str]) -> Carried {
        let nodes: Vec<u8> = words
            .iter()
            .map(|word| number(word))
            .collect::<Result<_, _>>()?;
        for (i, one) in nodes.iter().enumerate() {
            for other in &nodes[i + 1..] {
                for (node, with) in [(*one, *other), (*other, *one)] {
                    if !self.is_up(node) {
                        continue;
                    }
                    let input = match name {
                        "bond" => self.bonded_with(with),
                        _ => Input::Unbonded(peer(with)),
                    };
                    self.input(node, [input])?;
                }
            }
        }
        Ok(())
    }

    /// All others hear the nodes of these members from now on, or miss them; `by=4`: n4 alone.
    pub(super) fn hear(&mut self, are_heard: bool, words: &[&str]) -> Carried {
        let by = value(words, "by")?;
        for word in words.iter().filter(|word| !word.contains('=')) {
            let id = number(word)?;
            let others: Vec<u8> = self.nodes.keys().copied().collect();
            let others = others.into_iter().filter(|other| *other != id);
            for other in others.filter(|other| by.is_none_or(|by| by == usize::from(*other))) {
                if self.is_up(other) {
                    let input = match are_heard {
                        true => Input::Heard(peer(id)),
                        false => Input::Silent(peer(id)),
                    };
                    self.input(other, [input])?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn bonded_with(&self, node: u8) -> Input {
        let reads = self.nodes.get(&node).is_some_and(|it| it.proves_nothing);
        if reads {
            Input::BondedReader(peer(node))
        } else {
            Input::Bonded(peer(node))
        }
    }

    /// A member has ended its bond with another.
    pub(super) fn shut_out(&mut self, id: u8, other: u8) -> Carried {
        let is_between = |from: u8, to: u8| [(id, other), (other, id)].contains(&(from, to));
        self.wire.retain(|sent| !is_between(sent.from, sent.to));
        self.input(id, [Input::Unbonded(peer(other))])?;
        if self.is_up(other) {
            self.input(other, [Input::Unbonded(peer(id))])?;
        }
        Ok(())
    }
}
