//! Which node decides.
//!
//! Each node points at its first bootstrap peer. One without any points at another like it, or at nobody. A node that follows the pointers comes to one
//! that points at nobody, or into a circle: then the smallest id in the circle decides. So all nodes that the pointers connect have
//! the same decider, also where lists of bootstrap peers differ, are empty or name their own node.

use smalti_base::id::PeerId;

/// The nodes that were followed so far, from the node that looks for its decider.
#[derive(Clone, Debug)]
pub struct Chain(Vec<PeerId>);

/// How it goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// This node is to be asked at whom it points.
    Ask(PeerId),
    /// This node decides.
    Decider(PeerId),
}

impl Chain {
    /// Begins at the node that looks for its decider.
    #[must_use]
    pub fn new(local: PeerId) -> Self {
        Self(vec![local])
    }

    /// The last node of the chain points at this one.
    pub fn follow(&mut self, pointer: Option<PeerId>) -> Step {
        let last = *self.0.last().expect("a chain begins with a node");
        let Some(next) = pointer else {
            return Step::Decider(last);
        };
        if let Some(begins) = self.0.iter().position(|node| *node == next) {
            let circle = self.0[begins..].iter();
            return Step::Decider(*circle.min().unwrap_or(&last));
        }
        self.0.push(next);
        Step::Ask(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(number: usize) -> PeerId {
        PeerId::from_bytes([number as u8; 32])
    }

    fn decider(pointers: &[Option<usize>], from: usize) -> usize {
        let mut chain = Chain::new(peer(from));
        let mut at = from;
        loop {
            match chain.follow(pointers[at].map(peer)) {
                Step::Ask(next) => at = usize::from(next.as_bytes()[0]),
                Step::Decider(decider) => return usize::from(decider.as_bytes()[0]),
            }
        }
    }

    /// All ways in which up to five nodes point at each other, at themselves or at nobody.
    #[test]
    fn nodes_that_pointers_connect_have_the_same_decider() {
        for count in 1..=5_usize {
            for number in 0..(count + 1).pow(count as u32) {
                let pointer = |node| (number / (count + 1).pow(node as u32)) % (count + 1);
                let pointers: Vec<_> = (0..count)
                    .map(|node| Some(pointer(node)).filter(|to| *to < count))
                    .collect();
                for (node, to) in pointers.iter().enumerate() {
                    if let Some(to) = to {
                        let deciders = [decider(&pointers, node), decider(&pointers, *to)];
                        assert_eq!(deciders[0], deciders[1], "{pointers:?}");
                    }
                }
            }
        }
    }
}
