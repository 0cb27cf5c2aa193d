//! The gossip overlay: neighbour selection (HyParView) and broadcast (Plumtree).

pub(super) mod broadcast;
mod listed;
pub(super) mod seeds;
pub(super) mod views;
