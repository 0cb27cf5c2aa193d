//! The builder of callers.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::FunctionId;
use smalti_base::time::{Duration, Instant};
use smalti_discovery::{Catalog, PeerInfo};
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::Described;
use smalti_messaging::functions::balance::Balance;
use smalti_messaging::functions::retries::Retries;
use tokio::sync::Semaphore;

use super::{Caller, Core, State, TIMEOUT, UNDER_WAY_MAX};
use crate::discovery::{PeerCondition, PeerPredicate};
use crate::functions::{Functions, call};
use crate::meters::FunctionRole;
use crate::task::Tasks;
use crate::tickets::{TicketValidator, Validators};

/// How a function is called. What is not set keeps its default.
#[must_use]
pub struct CallerBuilder<Q, R, E> {
    functions: Functions,
    function: FunctionId,
    is_idempotent: bool,
    is_patient: bool,
    timeout: Option<Duration>,
    predicates: Vec<PeerPredicate>,
    validators: Validators,
    online_when: PeerCondition,
    types: PhantomData<fn(Q) -> (R, E)>,
}

impl<Q, R, E> std::fmt::Debug for CallerBuilder<Q, R, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallerBuilder").finish_non_exhaustive()
    }
}

impl Functions {
    /// Returns a builder for a caller of `function`. A node never calls its own handler.
    pub fn caller<Q: Datum, R: Datum, E: Datum>(
        &self,
        function: impl Into<FunctionId>,
    ) -> CallerBuilder<Q, R, E> {
        CallerBuilder::new(self.clone(), function.into())
    }
}

impl<Q: Datum, R: Datum, E: Datum> CallerBuilder<Q, R, E> {
    fn new(functions: Functions, function: FunctionId) -> Self {
        Self {
            functions,
            function,
            is_idempotent: false,
            is_patient: false,
            timeout: None,
            predicates: Vec::new(),
            validators: Validators::default(),
            online_when: PeerCondition::default(),
            types: PhantomData,
        }
    }

    /// The function does no more when it runs twice than when it runs once: a call whose handler was lost is made again at another one, for a fifth of the calls at most. Default: it
    /// may do more, and such a call ends by [`CallError::Unknown`](super::CallError::Unknown).
    pub const fn idempotent(mut self) -> Self {
        self.is_idempotent = true;
        self
    }

    /// Sets the timeout of a call, including its retries. The default is 30 s, or 24 hours for the
    /// jobs of a [dispatcher](Self::dispatcher).
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Calls only handlers whose node satisfies `predicate` and all previously added predicates.
    ///
    /// The predicate is evaluated again whenever the node's catalog entry or round-trip time
    /// changes.
    pub fn require(
        mut self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.predicates.push(Arc::new(predicate));
        self
    }

    /// Calls only handlers whose node has a [ticket](crate::tickets) that `validator` takes; where this is called several times, a good ticket for each.
    ///
    /// A request is never sent to any other handler. If the handler's ticket expires during a call,
    /// the call fails with [`HandlerTicketExpired`](super::CallError::HandlerTicketExpired), unless
    /// it is [idempotent](Self::idempotent) and can be retried on another handler.
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.validators.push(validator);
        self
    }

    /// Sets the condition under which the caller is online. The default requires one handler.
    ///
    /// The condition affects [`Caller::is_online`] and [`When::online`](super::When::online). It
    /// does not delay calls or restrict their handlers; use [`require`](Self::require) for that.
    pub fn online_when(mut self, condition: impl FnOnce(PeerCondition) -> PeerCondition) -> Self {
        self.online_when = condition(PeerCondition::default());
        self
    }

    /// The owner of tasks that belong to the caller.
    pub(in crate::functions) fn tasks(&self) -> Tasks {
        self.functions.0.tasks.child()
    }

    /// Tries again for as long as it takes, however many calls fail.
    pub(in crate::functions) fn patient(mut self, default_timeout: Duration) -> Self {
        self.timeout = self.timeout.or(Some(default_timeout));
        self.is_patient = true;
        self
    }

    /// Makes the caller. It finds handlers by the catalog.
    #[must_use]
    pub fn build(self) -> Caller<Q, R, E> {
        let functions = self.functions;
        let seed = functions.0.tasks.runtime().seed("caller");
        let gate = functions
            .0
            .gates
            .open(self.function.label(), self.validators);
        let core = Core {
            schema: call::schema::<Q, R, E>(),
            request: Described::of::<Q>(),
            predicates: self.predicates,
            gate,
            online_when: self.online_when,
            meter: functions.0.meters.open(
                (self.function, FunctionRole::Caller),
                &self.function.label(),
            ),
            places: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
            state: Mutex::new(State {
                catalog: Catalog::default(),
                handlers: BTreeSet::new(),
                others: BTreeSet::new(),
                balance: Balance::default(),
                retries: Retries::new(self.is_idempotent, self.is_patient),
                rng: ChaCha8Rng::from_seed(seed),
            }),
            function: self.function,
            functions,
        };
        Caller {
            core: Arc::new(core),
            timeout: self.timeout.unwrap_or(TIMEOUT),
            not_after: Instant::FAR_FUTURE,
            key: None,
            types: PhantomData,
        }
    }
}
