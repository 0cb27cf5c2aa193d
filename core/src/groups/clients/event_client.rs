//! Reads a group's events from its members, and fails over between them.

use smalti_base::Error;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_consensus::clients::{FollowEnd, KeyFilter, SelectionInput, Service};
use smalti_consensus::event_log::{
    EventBatch, EventEpoch, EventLineage, EventPosition, EventStart,
};
use smalti_consensus::events::{EventFollower, EventReply, FollowStep};
use tokio::sync::OwnedSemaphorePermit;

use super::search::{MemberSearch, SearchEvent};
use crate::connections::LinkError;
use crate::groups::{GroupCredentials, Groups};

/// The time without a received byte after which the read of a single event fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of [`EventClient::next`].
pub(crate) enum Followed {
    Step(PeerId, FollowStep),
    Ended(PeerId, FollowEnd),
}

/// The driver of an [`EventFollower`].
pub(crate) struct EventClient {
    search: MemberSearch,
    follower: EventFollower,
}

impl EventClient {
    /// Counts a consumer towards the limit of its node, until the result is dropped.
    pub(crate) fn reserve(groups: &Groups) -> Result<OwnedSemaphorePermit, Error> {
        groups.client_slots().consumer()
    }

    pub(crate) fn new(
        groups: Groups,
        name: Name,
        credentials: GroupCredentials,
        start: EventStart,
        filter: Option<KeyFilter>,
    ) -> Self {
        Self {
            search: MemberSearch::new(groups, name, credentials, Service::Events(start, filter)),
            follower: EventFollower::new(start),
        }
    }

    /// Reads the batch that starts at `offset` from another member, because this member's copy is
    /// damaged. `lineage` is this member's history. Returns `None` if no member provides the batch.
    pub(crate) async fn fetch(
        groups: &Groups,
        group: GroupId,
        lineage: &EventLineage,
        offset: u64,
    ) -> Option<EventBatch> {
        let epoch = EventEpoch::NONE;
        let next = offset;
        let start = EventStart::At(EventPosition { epoch, next });
        let mut client = Self::new(
            groups.clone(),
            groups.table().name_of(group),
            GroupCredentials::new(group),
            start,
            None,
        );
        if client
            .search
            .target
            .members()
            .iter()
            .all(|member| member.peer == groups.context().local)
        {
            return None;
        }
        let FollowStep::Events(batch) = client.next_unless_stalled().await? else {
            return None;
        };
        // The events may belong to another history.
        batch.slice(offset, lineage.valid_until(batch.epoch, offset))
    }

    /// Waits for the next received or missed events. Returns `None` if the transfer has stalled.
    ///
    /// A partly received batch counts as progress, because one large event can take longer than
    /// any fixed timeout on a slow link.
    async fn next_unless_stalled(&mut self) -> Option<FollowStep> {
        let tasks = self.search.target.groups.context().tasks.clone();
        let mut received = 0;
        loop {
            let step = async {
                loop {
                    if let Followed::Step(_, step) = self.next().await
                        && matches!(step, FollowStep::Events(_) | FollowStep::Missed(..))
                    {
                        return step;
                    }
                }
            };
            let step = tasks
                .timeout(STALL_TIMEOUT, "read from another member", step)
                .await;
            let buffered = self.search.gateway().map_or(0, |it| it.receiver.buffered());
            if step.is_some() || buffered == 0 || buffered == received {
                return step;
            }
            received = buffered;
        }
    }

    /// Waits for progress, or for the end of a subscription. Cancel safe.
    pub(crate) async fn next(&mut self) -> Followed {
        loop {
            match self.search.poll_event() {
                Some(SearchEvent::Attached(_)) => self.follower.ended(),
                Some(SearchEvent::Left(peer, end) | SearchEvent::Failed(peer, end)) => {
                    return Followed::Ended(peer, end);
                }
                None => {
                    if let Some(reply) = self.search.step().await
                        && let Some(followed) = self.handle(reply)
                    {
                        return followed;
                    }
                }
            }
        }
    }

    fn handle(&mut self, reply: EventReply) -> Option<Followed> {
        let search = &mut self.search;
        let now = search.now();
        let source = search.gateway()?;
        let peer = source.peer;
        let start = self.follower.start();
        let step = match self.follower.handle(reply) {
            Ok(step) => step,
            Err(end) => {
                if let FollowEnd::Violation(reason) = end {
                    source
                        .receiver
                        .violation(LinkError::Violation(reason.to_owned()));
                }
                search.handle(now, SelectionInput::Failed(peer, end));
                return None;
            }
        };
        // The other requests must end with the position that they name.
        if step == FollowStep::Live || self.follower.start() != start {
            if let Service::Events(start, _) = &mut search.service {
                *start = self.follower.start();
            }
            search.handle(now, SelectionInput::Served);
        }
        // Old failures of a healthy member must not lengthen its timeout.
        if !matches!(step, FollowStep::Started(_) | FollowStep::Live) {
            search.handle(now, SelectionInput::Progressed);
        }
        Some(Followed::Step(peer, step))
    }
}
