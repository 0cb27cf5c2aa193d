//! Serves the clients of an application's state machine.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::time::Duration;
use smalti_base::value;
use smalti_consensus::application::VersionLimit;

use crate::groups::member::feature::Feature;
use crate::groups::member::local::LocalMember;
use crate::groups::member::query::{self, Consistency};
use crate::groups::member::service::{ClientService, ReadContext, ServiceError, ServiceResult};
use crate::groups::state::adapter::Adapter;
use crate::groups::state::codec::CommandRefusal;
use crate::groups::state::machine::StateMachine;
use crate::runtime::BoxFuture;

/// Decodes a query of `M`, runs it, and encodes its result.
pub(super) type QueryHandler<M> = fn(&M, &[u8]) -> Result<Bytes, String>;

/// The [`QueryHandler`] of a state machine whose queries are serializable.
pub(super) fn answer<M: StateMachine<Query: DeserializeOwned, QueryResult: Serialize>>(
    machine: &M,
    query: &[u8],
) -> Result<Bytes, String> {
    let query = value::decode(query).map_err(|error| error.to_string())?;
    let mut out = BytesMut::new();
    value::encode(&machine.query(query), &mut out).map_err(|error| error.to_string())?;
    Ok(out.freeze())
}

/// The service of an application's state machine.
pub(super) struct MachineService<M>(pub(super) Option<QueryHandler<M>>);

impl<M: StateMachine> Feature for MachineService<M> {
    fn service(self: Arc<Self>, _member: &LocalMember) -> Option<Arc<dyn ClientService>> {
        Some(self)
    }
}

impl<M: StateMachine> ClientService for MachineService<M> {
    fn check(&self, command: &[u8], versions: VersionLimit) -> Result<(), CommandRefusal> {
        let checked = catch_unwind(AssertUnwindSafe(|| Adapter::<M>::check(command, versions)));
        let panicked = || CommandRefusal::Invalid("decoding the command has panicked".to_owned());
        checked.unwrap_or_else(|_| Err(panicked()))
    }

    fn read<'a>(
        &'a self,
        query: &'a [u8],
        read: &'a mut ReadContext<'_>,
    ) -> BoxFuture<'a, ServiceResult> {
        Box::pin(async move {
            let unsupported =
                || "the member has not called `GroupBuilder::serve_queries`".to_owned();
            let answer = self.0.ok_or_else(unsupported)?;
            let query = query.to_vec();
            // A panic would stop this member, and the client would repeat its query at each other
            // one. A query cannot change the state, so the member can continue.
            let query = query::erase(move |it: &Adapter<M>| {
                let answered = catch_unwind(AssertUnwindSafe(|| answer(&it.machine, &query)));
                answered.unwrap_or_else(|_| Err("the query has panicked on the gateway".to_owned()))
            });
            read.turn().await;
            let queried = read
                .inbox
                .query(Consistency::Weak, Duration::ZERO, query)
                .await;
            let queried = queried.map_err(|_| ServiceError::Unavailable)?;
            let result = queried.result?;
            read.send(|| result).await?;
            Ok(queried.version)
        })
    }
}
