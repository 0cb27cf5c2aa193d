//! Selects the generation to which a member switches, and downloads its snapshot.
//!
//! A member leaves its generation only after it has downloaded a snapshot of the target generation.
//! Until then, its own state may be the best surviving copy. Once it has the snapshot, the member
//! can continue even if all members of the target generation fail.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GenerationScope;
use super::merging::{MergeState, chosen_policy};
use super::recovery::RecoveryState;
use super::seals::seal_to_leave_by;
use super::stale_copy::StaleCopy;
use crate::config::Config;
use crate::driver::StopReason;
use crate::entries::{Ancestor, ConflictDecision, Seal, Summary};
use crate::ids::{Generation, Index, Member};
use crate::messages::Message;
use crate::node::LocalNode;
use crate::replica::DownloadedSnapshot;
use crate::snapshots::{CatchUp, CatchUpOutput, Gap, download_buffer_len};
use crate::storage::{Snapshot, chunk_digest};

/// The generation to which this member switches, and the member that provides its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SwitchTarget {
    pub(crate) source: Member,
    pub(crate) generation: Generation,
    pub(crate) reason: SwitchReason,
}

/// The reason why a member switches to another generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "a member has at most one destination"
)]
pub(crate) enum SwitchReason {
    /// The other generation was recovered from this one.
    Recovered,
    /// This generation has been sealed.
    Sealed(Seal),
    /// The group was created again, and this member's copy is stale.
    CreatedAgain,
}

impl SwitchTarget {
    /// Returns whether the member may still switch to this target.
    pub(crate) fn is_valid(
        &self,
        scope: &GenerationScope<'_>,
        recovery: &RecoveryState,
        stale: &StaleCopy,
    ) -> bool {
        let peer = scope.node.ctx.peer(&self.source);
        let has_source = peer.is_some_and(|peer| peer.generation == Some(self.generation));
        match self.reason {
            SwitchReason::Recovered => recovery.switch_target(scope).as_ref() == Some(self),
            SwitchReason::Sealed(seal) => has_source && seal_to_leave_by(scope) == Some(seal),
            SwitchReason::CreatedAgain => has_source && stale.may_switch_to(self.generation),
        }
    }
}

/// The snapshot of a target, which justifies the switch.
pub(crate) struct DownloadedSwitch {
    pub(crate) target: SwitchTarget,
    pub(crate) downloaded: DownloadedSnapshot,
    /// A copy of the downloaded snapshot whose chunks are all in memory.
    pub(crate) in_memory: Arc<Snapshot>,
    /// The record of this member's generation, if the target was recovered from it.
    pub(crate) ancestor: Option<Ancestor>,
}

/// The download of another generation's snapshot, if there is one.
#[derive(Default)]
pub(crate) struct GenerationSwitch {
    download: Option<(SwitchTarget, CatchUp)>,
    /// The received chunks, including those that the download has moved to the store.
    ///
    /// Liveness: a member that has left its generation cannot download a chunk again, so it must
    /// not depend on reading one from its disk.
    chunks: BTreeMap<Digest, Bytes>,
}

impl GenerationSwitch {
    pub(crate) fn download(&self) -> Option<&CatchUp> {
        self.download.as_ref().map(|(_, download)| download)
    }

    pub(crate) fn download_mut(&mut self) -> Option<&mut CatchUp> {
        self.download.as_mut().map(|(_, download)| download)
    }

    /// Continues the download if its target is still valid, and otherwise looks for another target.
    /// See [`Gap::is_canonical`] for `is_canonical`.
    pub(crate) fn select_target(
        &mut self,
        scope: &GenerationScope<'_>,
        merging: &mut MergeState,
        recovery: &RecoveryState,
        stale: &StaleCopy,
        is_canonical: bool,
    ) {
        if let Some((target, download)) = &self.download
            && download.has_sources()
            && !download.is_complete()
            && target.is_valid(scope, recovery, stale)
        {
            return;
        }
        self.chunks.clear();
        let target = recovery.switch_target(scope);
        let target = target.or_else(|| merging.next_switch_target(scope));
        let target = target.or_else(|| stale.switch_target(scope));
        self.download = target.map(|target| {
            let ctx = &scope.node.ctx;
            let source = target.source;
            let gap = Gap {
                generation: target.generation,
                have: Index::ZERO,
                target: Index(1),
                is_canonical,
                buffer_len: download_buffer_len(ctx),
            };
            let sources = [(source, gap.target)];
            let download =
                CatchUp::of_snapshot(scope.now, &ctx.config, &gap, &sources, source.peer);
            (target, download)
        });
    }

    /// Returns the next request to the source.
    pub(crate) fn poll_message(&mut self) -> Option<(PeerId, Message)> {
        let (target, download) = self.download.as_mut()?;
        let (peer, message) = download.poll_message()?;
        let above = match target.reason {
            SwitchReason::Sealed(seal) => Some(seal.summary),
            SwitchReason::Recovered | SwitchReason::CreatedAgain => None,
        };
        match message {
            Message::FetchManifest => {
                let above = above.map(Box::new);
                Some((peer, Message::FetchState { above }))
            }
            message => Some((peer, message)),
        }
    }

    /// Returns whether `member`, which belongs to `generation`, is the source of the download.
    pub(crate) fn is_source(&self, member: Member, generation: Option<Generation>) -> bool {
        self.download.as_ref().is_some_and(|(target, _)| {
            target.source == member && generation == Some(target.generation)
        })
    }

    /// Handles a part of the target's snapshot, or the response that no suitable snapshot exists.
    pub(crate) fn on_message(
        &mut self,
        now: Instant,
        config: &Config,
        merging: &mut MergeState,
        message: Message,
    ) {
        let Some((target, download)) = &mut self.download else {
            return;
        };
        match message {
            Message::Manifest(None) if matches!(target.reason, SwitchReason::Sealed(_)) => {
                self.download = None;
                merging.record_failure(now, config);
            }
            Message::Manifest(_) => {
                merging.record_progress(now);
                download.on_message(now, target.source.peer, message);
                self.chunks.retain(|digest, _| download.has_chunk(digest));
            }
            Message::Chunk { ref bytes, .. } => {
                merging.record_progress(now);
                let chunk = bytes.clone().map(|bytes| (chunk_digest(&bytes), bytes));
                download.on_message(now, target.source.peer, message);
                self.chunks.extend(chunk);
            }
            _ => {}
        }
    }

    /// Returns the snapshot once it is complete, if it justifies leaving the generation `ours`.
    ///
    /// # Errors
    ///
    /// Fails if this node cannot use the snapshot.
    pub(crate) fn poll_snapshot(
        &mut self,
        now: Instant,
        node: &LocalNode,
        ours: Generation,
        merging: &mut MergeState,
    ) -> Result<Option<DownloadedSwitch>, StopReason> {
        let ctx = &node.ctx;
        let Some((target, download)) = &mut self.download else {
            return Ok(None);
        };
        let (target, Some(CatchUpOutput::Snapshot(snapshot))) = (*target, download.poll_output())
        else {
            return Ok(None);
        };
        self.download = None;
        let received = std::mem::take(&mut self.chunks);
        let digests = snapshot.manifest.chunks.iter();
        let chunks = digests.map(|digest| received.get(digest).cloned());
        let Some(chunks) = chunks.collect() else {
            // A late manifest has dropped the chunks, so the download starts again.
            return Ok(None);
        };
        let in_memory = Arc::new(Snapshot::in_memory(snapshot.manifest.clone(), chunks));
        let downloaded = DownloadedSnapshot::check(snapshot, ctx.capabilities)?;
        let theirs = &downloaded.header.conflict_state;
        let summary = theirs.summary(target.generation);
        let ancestor = match target.reason {
            SwitchReason::Recovered => match theirs.ancestor(&ours) {
                Some(ancestor) => Some(ancestor),
                // The snapshot does not descend from this generation, although its source claimed
                // so.
                None => return Ok(None),
            },
            // Repeat the comparison of the two generations with the downloaded snapshot. A lagging
            // source may send a snapshot that predates the writes or the rank with which its
            // generation won. Switching to that snapshot could discard the last copy of this
            // member's state.
            SwitchReason::Sealed(seal)
                if !seal.summary.may_switch_to(&summary, &ctx.config)
                    && !mutant!(ctx.config, LeavesWithLosingState) =>
            {
                merging.record_failure(now, &ctx.config);
                return Ok(None);
            }
            SwitchReason::Sealed(seal) if loses_retained_writes(node, &seal, &summary) => {
                merging.record_refusal(now, &ctx.config);
                return Ok(None);
            }
            SwitchReason::Sealed(_) | SwitchReason::CreatedAgain => None,
        };
        Ok(Some(DownloadedSwitch {
            target,
            downloaded,
            in_memory,
            ancestor,
        }))
    }
}

/// Returns whether a switch to `theirs` would discard writes without the consent of the log, of an
/// operator or of this node's settings.
fn loses_retained_writes(node: &LocalNode, seal: &Seal, theirs: &Summary) -> bool {
    let config = &node.ctx.config;
    let decision = seal.summary.decision(theirs, chosen_policy(node), config);
    // Safety: the log has decided only about the generation that the seal names. Any other one may
    // lack writes which that generation has.
    theirs.generation != seal.into
        && decision == ConflictDecision::AwaitOperator
        && !mutant!(config, LeavesForThirdGeneration)
}
