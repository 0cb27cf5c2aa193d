//! Idle timeouts and resets of links after crashes, pauses and partitions.

use smalti_sim::NodeIndex;
use smalti_sim::time::SimTime;

use super::super::Context;
use super::Links;
use super::types::{ACCEPTOR, DIALER, LinkClosed, LinkEndState, LinkEvent, LinkId, other};

impl<P> Links<P> {
    pub(super) fn crashed<I, T: From<LinkEvent<P>>>(
        &mut self,
        node: NodeIndex,
        context: &mut Context<I, T>,
    ) {
        let now = context.now();
        for (id, end) in self.all_ends() {
            let Some(link) = self.link_mut(id) else {
                continue;
            };
            let here = &mut link.ends[end as usize];
            if here.node != node || here.state == LinkEndState::Gone {
                continue;
            }
            // An acceptor that has not seen the link yet may still accept it after a restart.
            if here.state == LinkEndState::Waiting && end == ACCEPTOR {
                continue;
            }
            here.state = LinkEndState::Gone;
            let peer = &mut link.ends[other(end) as usize];
            peer.sender_crashed_at = now;
            peer.blocked.clear();
            self.update_idle_timers(id, context);
            self.remove_if_closed(id);
        }
    }

    /// Resets the links that a restarted node had in an earlier boot.
    pub(super) fn restarted<I, T: From<LinkEvent<P>>>(
        &mut self,
        node: NodeIndex,
        context: &mut Context<I, T>,
    ) {
        for (id, end) in self.all_ends() {
            let Some(link) = self.link_mut(id) else {
                continue;
            };
            let here = &link.ends[end as usize];
            if here.node == node
                && here.state == LinkEndState::Gone
                && here.boot < context.boot(node)
            {
                self.reset(id, other(end), context);
            }
        }
    }

    /// Sends a reset to `end`, whose peer no longer has any state for the link.
    pub(super) fn reset<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        end: u8,
        context: &mut Context<I, T>,
    ) {
        let Some(link) = self.link_mut(id) else {
            return;
        };
        let from = link.ends[other(end) as usize].node;
        let receiver = &link.ends[end as usize];
        let to = receiver.node;
        if receiver.state.is_closed()
            || context.faults.is_partitioned(from, to)
            || context.faults.is_partitioned(to, from)
        {
            return;
        }
        let round_trip = context.faults.latency(to, from) + context.faults.latency(from, to);
        // A notice is discarded if its sender crashed before the time `leaves`. This reset comes
        // from a running node, so set `leaves` to zero to prevent an earlier crash from discarding
        // it.
        let at = context.now() + round_trip;
        let leaves = SimTime::ZERO;
        let close_notice = LinkEvent::Gone {
            link: id,
            end,
            leaves,
            reason: LinkClosed::Reset,
        };
        context.schedule(at, close_notice.into());
    }

    pub(super) fn update_all_links<I, T: From<LinkEvent<P>>>(
        &mut self,
        context: &mut Context<I, T>,
    ) {
        for (id, end) in self.all_ends() {
            if end == DIALER {
                self.update_idle_timers(id, context);
            }
            // If the peer timed out during a partition, reset this end now.
            if self.link_mut(id).is_some_and(|link| {
                let peer = &link.ends[other(end) as usize];
                peer.state == LinkEndState::Gone && context.is_up(peer.node)
            }) {
                self.reset(id, end, context);
            }
        }
    }

    /// Updates whether each end is receiving traffic, and starts the idle timer of an end that is
    /// not.
    pub(super) fn update_idle_timers<I, T: From<LinkEvent<P>>>(
        &mut self,
        id: LinkId,
        context: &mut Context<I, T>,
    ) {
        let now = context.now();
        let timeout = now + self.config.idle_timeout;
        let Some(link) = self.link_mut(id) else {
            return;
        };
        for end in [DIALER, ACCEPTOR] {
            let (peer, peer_state) = {
                let peer = &link.ends[other(end) as usize];
                (peer.node, peer.state)
            };
            let here = &mut link.ends[end as usize];
            let is_partitioned = context.faults.is_partitioned(peer, here.node);
            here.partitioned_since = is_partitioned.then(|| here.partitioned_since.unwrap_or(now));
            if here.state != LinkEndState::Open {
                continue;
            }
            let silent =
                peer_state == LinkEndState::Gone || context.is_paused(peer) || is_partitioned;
            if silent != here.silent {
                here.silent = silent;
                here.silence += 1;
                if silent {
                    let silence = here.silence;
                    context.schedule(
                        timeout,
                        LinkEvent::Silence {
                            link: id,
                            end,
                            silence,
                        }
                        .into(),
                    );
                }
            }
        }
    }
}
