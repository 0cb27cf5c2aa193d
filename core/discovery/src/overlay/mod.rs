//! The gossip overlay: neighbour selection (HyParView) and broadcast (Plumtree).

pub(super) mod broadcast;
pub(super) mod seeds;
pub(super) mod views;
