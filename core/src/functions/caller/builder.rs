//! The builder of callers.

use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use smalti_base::id::FunctionId;
use smalti_base::time::{Duration, Instant};
use smalti_discovery::PeerInfo;
use smalti_messaging::datum::Datum;
use smalti_messaging::functions::call::RUNNING_MAX;
use tokio::sync::Semaphore;

use super::{Caller, CallerCore, TIMEOUT};
use crate::discovery::{PeerCondition, PeerPredicate};
use crate::encoder::MessageEncoder;
use crate::functions::{Functions, call};
use crate::meters::FunctionRole;
use crate::tickets::{TicketValidator, Validators};

/// A builder for a [`Caller`], returned by [`Functions::caller`].
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// use smalti::functions::Never;
///
/// let builder = network.functions().caller::<String, u64, Never>("shop.price");
/// let caller = builder.idempotent().with_timeout(Duration::from_secs(5)).build();
/// # Ok(()) }
/// ```
#[must_use]
pub struct CallerBuilder<Q, R, E> {
    functions: Functions,
    function: FunctionId,
    is_idempotent: bool,
    excludes_local: bool,
    timeout: Duration,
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
    /// Returns a builder for a caller of `function`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::functions::Never;
    ///
    /// let caller = network.functions().caller::<String, u64, Never>("shop.price").build();
    /// let price = caller.call("bread".to_owned()).await?;
    /// # Ok(()) }
    /// ```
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
            excludes_local: false,
            timeout: TIMEOUT,
            predicates: Vec::new(),
            validators: Validators::default(),
            online_when: PeerCondition::default(),
            types: PhantomData,
        }
    }

    /// Marks the function as idempotent, so that a call is retried if its handler fails.
    ///
    /// Retries after a lost connection are limited to a fifth of the calls. If the function is not
    /// marked as idempotent, a call whose handler fails returns
    /// [`CallError::Unknown`](super::CallError::Unknown).
    ///
    /// A [streamed call](Caller::stream) is retried only before its first reply, because a second
    /// run may yield other replies. With an [idle timeout](Caller::with_idle_timeout), it ends soon
    /// after its handler has failed, so that the application can resume it.
    pub const fn idempotent(mut self) -> Self {
        self.is_idempotent = true;
        self
    }

    /// Excludes the handler on this node. By default, the local handler is called like any other.
    pub const fn exclude_local(mut self) -> Self {
        self.excludes_local = true;
        self
    }

    /// Sets the timeout of a call, including its retries. The default is 30 s.
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Calls only handlers whose node satisfies `predicate` and all previously added predicates.
    ///
    /// The predicate is evaluated again whenever the node's catalog entry or round-trip time
    /// changes.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.functions().caller::<String, u64, ()>("shop.price");
    /// let caller = builder.require(|peer| peer.tags().contains(&"gpu".into())).build();
    /// # Ok(()) }
    /// ```
    pub fn require(
        mut self,
        predicate: impl Fn(&PeerInfo<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.predicates.push(Arc::new(predicate));
        self
    }

    /// Calls only handlers whose node has a [ticket](crate::tickets) that `validator` accepts. If
    /// this method is called several times, the node needs a valid ticket for each validator.
    ///
    /// A request is never sent to any other handler. If the handler's ticket expires during a call,
    /// the call fails with [`HandlerTicketExpired`](super::CallError::HandlerTicketExpired), unless
    /// it is [idempotent](Self::idempotent) and can be retried on another handler.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network, keys: smalti::tickets::KeySet)
    /// #     -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.functions().caller::<u64, u64, ()>("double");
    /// use smalti::tickets::Jwt;
    ///
    /// let validator = Jwt::with_keys(&keys).allow_issuer("ops");
    /// let caller = builder.require_ticket(validator).build();
    /// # Ok(()) }
    /// ```
    pub fn require_ticket(mut self, validator: impl TicketValidator) -> Self {
        self.validators.push(validator);
        self
    }

    /// Sets the condition under which the caller is online. The default requires one handler.
    ///
    /// The condition affects [`Caller::is_online`] and
    /// [`CallerConditions::online`](super::CallerConditions::online). It does not delay calls or
    /// restrict their handlers; use [`require`](Self::require) for that.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = network.functions().caller::<String, u64, ()>("shop.price");
    /// let caller = builder.online_when(|handlers| handlers.minimum_of(2)).build();
    /// caller.when().online().await?;
    /// # Ok(()) }
    /// ```
    pub fn online_when(mut self, condition: impl FnOnce(PeerCondition) -> PeerCondition) -> Self {
        self.online_when = condition(PeerCondition::default());
        self
    }

    /// Creates the caller, which finds handlers in the catalog.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let caller = network.functions().caller::<u64, u64, ()>("double").build();
    /// assert_eq!(caller.call(21).await?, 42);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn build(self) -> Caller<Q, R, E> {
        Caller {
            timeout: self.timeout,
            idle_timeout: None,
            core: self.into_core(),
            not_after: Instant::FAR_FUTURE,
            route: None,
            metadata: std::collections::BTreeMap::new(),
            types: PhantomData,
        }
    }

    fn into_core(self) -> Arc<CallerCore> {
        let Self {
            functions,
            function,
            ..
        } = self;
        Arc::new(CallerCore {
            function,
            is_idempotent: self.is_idempotent,
            excludes_local: self.excludes_local,
            schema: call::schema::<Q, R, E>(),
            encoder: MessageEncoder::new(&**functions.0.tasks.runtime()),
            predicates: self.predicates,
            gate: functions.0.gates.open(function.label(), self.validators),
            online_when: self.online_when,
            meter: functions
                .0
                .meters
                .open((function, FunctionRole::Caller), &function.label()),
            running: Arc::new(Semaphore::new(RUNNING_MAX)),
            pool: functions.pool(function),
            state: Mutex::default(),
            _handle: functions.0.tasks.open_handle(),
            functions,
        })
    }
}
