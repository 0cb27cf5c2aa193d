//! Holds back commands while the group has fewer than
//! [`min_voters`](crate::config::Config::min_voters).

use smalti_base::time::Instant;

use crate::config::Config;
use crate::entries::Configuration;
use crate::raft::Raft;
use crate::replica::SessionClient;

/// The number of election timeouts for which commands wait for the minimum number of voters. The
/// wait covers the time in which other nodes join a new group.
const VOTER_WAIT_TIMEOUTS: u32 = 2;

/// Returns whether a command that is appended now could be committed by too few voters.
///
/// The committed configuration alone does not decide this. If a change is in progress, its new
/// voters may commit the command without the old ones.
pub(super) fn lacks_voters(config: &Config, raft: &Raft) -> bool {
    let min = config.min_voters as usize;
    let is_too_small =
        |it: &Configuration| it.old_voters().count().min(it.new_voters().count()) < min;
    min > 1
        && (is_too_small(raft.log().configuration_as_of(raft.commit()))
            || is_too_small(raft.log().configuration()))
}

/// The wait of this node's commands for enough voters.
#[derive(Default)]
pub(super) struct VoterWait {
    /// The end of the wait, while the group lacks voters.
    until: Option<Instant>,
}

impl VoterWait {
    /// Resends the commands that the leader has dropped for lack of voters once there are enough,
    /// or withdraws them if the wait expires first.
    pub(super) fn update(
        &mut self,
        now: Instant,
        config: &Config,
        raft: &Raft,
        is_catching_up: bool,
        client: &mut SessionClient,
    ) {
        if !lacks_voters(config, raft) {
            if self.until.take().is_some() {
                client.resend();
            }
            return;
        }
        // The wait starts only once this member's configuration is likely to be the group's.
        let is_current = raft.leader().is_some() && raft.has_committed_in_term() && !is_catching_up;
        let until = self.until.get_or_insert(Instant::FAR_FUTURE);
        *until = if is_current {
            (*until).min(now + VOTER_WAIT_TIMEOUTS * config.election_timeout)
        } else {
            Instant::FAR_FUTURE
        };
        if self.has_expired(now) {
            client.withdraw();
        }
    }

    pub(super) fn is_waiting(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| until <= now)
    }

    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        self.until
            .filter(|until| now < *until && *until < Instant::FAR_FUTURE)
    }
}
