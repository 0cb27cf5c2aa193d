//! Records an application's calls and checks them against a sequential specification.

use std::cell::RefCell;
use std::fmt::Debug;
use std::future::Future;
use std::rc::Rc;

use super::{Checker, Model};
use crate::cluster::{SCRIPT, current_time_and_host};
use crate::history::{ClientId, History};

/// Records the calls that simulated hosts make to one shared object, and checks that they are
/// linearizable.
///
/// The object is specified by an initial state and a function that applies an operation to the
/// state and returns its output. Wrap each request in [`call`](Self::call), then use
/// [`assert_linearizable`](Self::assert_linearizable) after the run. Clones share the same history.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use smalti::collections::Map;
/// use smalti::{Network, unique_id};
/// use smalti_sim::{AppResult, Simulation, linearizability::Calls};
///
/// #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
/// enum Op {
///     Put(u32),
///     Get,
/// }
///
/// type MapCalls = Calls<Op, Option<u32>, Option<u32>>;
///
/// async fn work(network: Network, number: u32, calls: MapCalls) -> AppResult {
///     let map = Map::<u8, u32>::builder(&network, unique_id!("number")).online_writer().await?;
///     let put = async { map.insert(1, number).await.map(|put| put.output) };
///     calls.call(Op::Put(number), put).await?;
///     let get = async { map.strong().await.map(|contents| contents.get(&1).copied()) };
///     calls.call(Op::Get, get).await?;
///     // An in-memory map ends with its last member, so both nodes stay until both are done.
///     map.insert(10 + number as u8, 0).await?;
///     while map.len() < 3 {
///         smalti_sim::sleep(Duration::from_millis(100)).await;
///     }
///     Ok(())
/// }
///
/// let calls = Calls::new(None, |value, op| match op {
///     Op::Put(new) => value.replace(*new),
///     Op::Get => *value,
/// });
/// let a = calls.clone();
/// let b = calls.clone();
/// let simulation = Simulation::new(1)
///     .host("a", move |network| work(network, 1, a.clone()))
///     .host("b", move |network| work(network, 2, b.clone()));
/// simulation.run().unwrap();
/// calls.assert_linearizable();
/// ```
pub struct Calls<Op, Output, State>(Rc<CallsInner<Op, Output, State>>);

impl<Op, Output, State> Debug for Calls<Op, Output, State> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").finish_non_exhaustive()
    }
}

struct CallsInner<Op, Output, State> {
    model: FnModel<Op, Output, State>,
    history: RefCell<History<Op, Output>>,
}

impl<Op, Output, State> Clone for Calls<Op, Output, State> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<Op, Output, State> Calls<Op, Output, State>
where
    Op: Clone + Ord + Debug,
    Output: Clone + PartialEq + Debug,
    State: Clone + Ord + Debug,
{
    /// Creates an empty history for an object whose state starts as `initial`.
    ///
    /// `apply` executes one operation on the state and returns the expected output. It must be
    /// deterministic.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::linearizability::Calls;
    /// // The object is a counter. Each operation adds an amount and returns the sum.
    /// let calls = Calls::new(0, |sum: &mut u64, amount: &u64| {
    ///     *sum += amount;
    ///     *sum
    /// });
    /// ```
    #[must_use]
    pub fn new(initial: State, apply: fn(&mut State, &Op) -> Output) -> Self {
        let model = FnModel { initial, apply };
        let history = RefCell::new(History::new());
        Self(Rc::new(CallsInner { model, history }))
    }

    /// Awaits `call`, records it as an invocation of `op`, and returns its result.
    ///
    /// # Errors
    ///
    /// Returns the error of `call`. The outcome is then recorded as unknown, which means that `op`
    /// may or may not have taken effect.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped after its first poll, for example by a timeout or a host crash, the
    /// outcome of `op` is treated as unknown.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use smalti::collections::MapWriter;
    /// # use smalti_sim::linearizability::Calls;
    /// # async fn example(map: MapWriter<u8, u32>) -> smalti_sim::AppResult {
    /// // The only operation is a write, which returns the previous value.
    /// let calls = Calls::new(None, |value: &mut Option<u32>, new: &u32| value.replace(*new));
    /// let write = async { map.insert(1, 7).await.map(|put| put.output) };
    /// let previous = calls.call(7, write).await?;
    /// # Ok(()) }
    /// ```
    pub async fn call<E>(
        &self,
        op: Op,
        call: impl Future<Output = Result<Output, E>>,
    ) -> Result<Output, E> {
        let (now, host) = current_time_and_host();
        let client = ClientId(host.unwrap_or(SCRIPT).0);
        let id = self.0.history.borrow_mut().call(client, op, now);
        let result = call.await;
        let mut history = self.0.history.borrow_mut();
        match &result {
            Ok(output) => history.returned(id, output.clone(), current_time_and_host().0),
            Err(_) => history.unknown(id),
        }
        result
    }

    /// Asserts that the calls recorded so far are linearizable.
    ///
    /// The calls are linearizable if they can be ordered so that each call takes effect between its
    /// invocation and its return, and all outputs match the specification.
    ///
    /// # Panics
    ///
    /// Panics with the conflicting calls if there is no such order. Also panics if the check does
    /// not finish within [`STEPS_MAX`](super::STEPS_MAX) steps.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti_sim::Simulation;
    /// # use smalti_sim::linearizability::Calls;
    /// # fn example(simulation: Simulation, calls: Calls<u64, u64, u64>) {
    /// // The hosts record their requests in clones of `calls`.
    /// simulation.run().unwrap();
    /// calls.assert_linearizable();
    /// # }
    /// ```
    #[track_caller]
    pub fn assert_linearizable(&self) {
        let checker = Checker::new(self.0.model.clone());
        checker
            .check(&self.0.history.borrow())
            .assert_linearizable();
    }
}

/// A [`Model`] defined by an initial state and a transition function.
struct FnModel<Op, Output, State> {
    initial: State,
    apply: fn(&mut State, &Op) -> Output,
}

impl<Op, Output, State: Clone> Clone for FnModel<Op, Output, State> {
    fn clone(&self) -> Self {
        Self {
            initial: self.initial.clone(),
            apply: self.apply,
        }
    }
}

impl<Op, Output, State> Model for FnModel<Op, Output, State>
where
    Op: Clone + Ord + Debug,
    Output: Clone + PartialEq + Debug,
    State: Clone + Ord + Debug,
{
    type Op = Op;
    type Output = Output;
    type State = State;
    type Key = ();

    fn key(&self, _: &Op) {}

    fn initial(&self, (): &()) -> State {
        self.initial.clone()
    }

    fn step(&self, state: &State, op: &Op, output: Option<&Output>) -> Option<State> {
        let mut state = state.clone();
        let expected = (self.apply)(&mut state, op);
        output
            .is_none_or(|output| *output == expected)
            .then_some(state)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::Simulation;

    /// Runs two hosts that add to a number in memory. If `is_stale` is set, the second host sees
    /// the initial value instead of the current one.
    #[expect(clippy::disallowed_methods, reason = "an application may do so")]
    fn run(is_stale: bool) -> Calls<u32, u32, u32> {
        let calls = Calls::new(0, |sum: &mut u32, number: &u32| {
            *sum += number;
            *sum
        });
        let sum = Rc::new(RefCell::new(0));
        let mut simulation = Simulation::new(1);
        for (name, wait, number) in [("a", 1, 5), ("b", 2, 0)] {
            let calls = calls.clone();
            let sum = sum.clone();
            simulation = simulation.host(name, move |_| {
                let calls = calls.clone();
                let sum = sum.clone();
                async move {
                    tokio::time::sleep(Duration::from_secs(wait)).await;
                    let add = async {
                        *sum.borrow_mut() += number;
                        Ok::<_, String>(if is_stale && number == 0 {
                            0
                        } else {
                            *sum.borrow()
                        })
                    };
                    calls.call(number, add).await?;
                    let lost = async { Err::<u32, _>("outcome unknown") };
                    assert!(calls.call(7, lost).await.is_err());
                    Ok(())
                }
            });
        }
        simulation.run().unwrap();
        calls
    }

    #[test]
    fn linearizable_calls_pass() {
        run(false).assert_linearizable();
    }

    #[test]
    #[should_panic(expected = "not linearizable")]
    fn stale_output_is_detected() {
        run(true).assert_linearizable();
    }
}
