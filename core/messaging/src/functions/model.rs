//! Connects both ends of a shared stream, for the exhaustive test and the fuzzer.
//!
//! The model takes the place of the drivers, the transport and the tasks of the calls. It panics if
//! one of these rules is violated:
//!
//! 1. A call that is reported as not started never starts.
//! 2. Each call has exactly one outcome, and leaves no state behind.
//! 3. No call is written after its deadline, or after its handler's ticket has expired.
//! 4. No message starts a call twice.
//! 5. Without a fault, the outcome of a call is unknown only if its caller has withdrawn it.
//! 6. After `GOAWAY`, the stream ends as soon as its calls have ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use smalti_base::Machine;
use smalti_base::id::{Digest, FunctionId};
use smalti_base::time::{Duration, Instant};

use super::call::Failure;
use super::caller_stream::{CallerInput, CallerOutput, CallerStream, QueuedCall, SharedOutcome};
use super::handler_stream::{CallEvent, HandlerInput, HandlerOutput, HandlerStream};
use super::{Call, CallId, Message, Response};

/// The step of the clock, which is also the timeout of each call.
const TICK: Duration = Duration::from_secs(1);

/// One step of a [`StreamModel`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelStep {
    /// The application starts a call.
    Start,
    /// The stream opens.
    Open,
    /// The caller's driver writes a batch.
    Write,
    /// The handler reads a message.
    HandlerReads,
    /// The caller reads a message.
    CallerReads,
    /// The handler's task replies.
    Answer(CallId),
    /// The fetch of a call reaches the handler, and its first response returns.
    Fetch(CallId),
    /// The application polls a call that has been woken.
    Poll(CallId),
    /// The handler notices that the stream is lost.
    HandlerEnds,
    /// The handler's task finishes the validation of tickets.
    Validate(CallId),
    /// The handler's task produces a large reply.
    Move(CallId),
    /// The handler's task ends a call that has moved, for example at its deadline.
    Abort(CallId),
    /// The application drops a call.
    Withdraw(CallId),
    /// The application moves a call to another handler if it is still queued.
    TakeBack(CallId),
    /// The fetch of a call fails before it reaches the handler.
    FailFetch(CallId),
    /// The clock advances.
    Tick,
    /// The handler's ticket expires.
    Revoke,
    /// The connection is retired, because it is replaced or because a node has sent `GOAWAY`.
    GoAway,
    /// The handler resets the stream before it has read a message.
    Reject,
    /// The caller loses the stream. The handler can still read what was written.
    Lose,
    /// The handler receives the caller's first call again.
    Repeat,
}

impl ModelStep {
    /// Returns whether the step is not part of a plain, successful call.
    #[must_use]
    pub const fn is_deviation(self) -> bool {
        !matches!(
            self,
            Self::Start
                | Self::Open
                | Self::Write
                | Self::HandlerReads
                | Self::CallerReads
                | Self::Answer(_)
                | Self::Fetch(_)
                | Self::Poll(_)
                | Self::HandlerEnds
        )
    }
}

/// The caller's task of one call.
#[derive(Clone, Copy, Debug, Hash)]
struct WaitingCall {
    deadline: Instant,
    is_woken: bool,
}

/// The handler's task of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum HandlerTask {
    Validating,
    Running,
    Moved,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum FetchState {
    Running,
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum DriverState {
    Opening,
    Idle,
    Writing,
    Ended,
}

/// The two ends of a shared stream, and the messages between them.
#[derive(Clone, Debug, Hash)]
pub struct StreamModel {
    now: Instant,
    /// The number of calls that the application has yet to start.
    calls_left: usize,
    has_ticket: bool,
    caller: CallerStream,
    driver: DriverState,
    waiting: BTreeMap<CallId, WaitingCall>,
    fetches: BTreeMap<CallId, FetchState>,
    /// The handler's end, until it notices that the stream is lost.
    handler: Option<HandlerStream>,
    is_retired: bool,
    /// Whether the stream or a fetch has failed.
    has_fault: bool,
    tasks: BTreeMap<CallId, HandlerTask>,
    to_handler: VecDeque<Message>,
    to_caller: VecDeque<Message>,
    started: BTreeSet<CallId>,
    not_started: BTreeSet<CallId>,
    /// Whether a forged message has been sent, after which the two ends may disagree.
    is_forged: bool,
}

/// Returns the header of a call with an empty request.
#[must_use]
pub fn header() -> Box<Call> {
    Box::new(Call {
        function: FunctionId::from_bytes([0; 32]),
        schema: Digest::from_bytes([0; 32]),
        len: 0,
        left: TICK,
        attempt: 0,
        tickets: None,
        may_wait: true,
        metadata: BTreeMap::new(),
    })
}

impl StreamModel {
    /// Creates a stream on which the application starts up to `calls` calls.
    #[must_use]
    pub fn new(calls: usize) -> Self {
        Self {
            now: Instant::ZERO,
            calls_left: calls,
            has_ticket: true,
            caller: CallerStream::new(Instant::ZERO),
            driver: DriverState::Opening,
            waiting: BTreeMap::new(),
            fetches: BTreeMap::new(),
            handler: Some(HandlerStream::default()),
            is_retired: false,
            has_fault: false,
            tasks: BTreeMap::new(),
            to_handler: VecDeque::new(),
            to_caller: VecDeque::new(),
            started: BTreeSet::new(),
            not_started: BTreeSet::new(),
            is_forged: false,
        }
    }

    /// Returns the steps that are possible now.
    #[must_use]
    pub fn steps(&self) -> Vec<ModelStep> {
        let is_alive = self.driver != DriverState::Ended;
        let has_handler = self.handler.is_some();
        let is_open = self.caller.is_open();
        let may_read = is_open && !self.to_caller.is_empty();
        let mut steps = Vec::new();
        let mut add = |step, is_possible: bool| steps.extend(is_possible.then_some(step));
        add(ModelStep::Start, self.calls_left > 0);
        add(ModelStep::Open, self.driver == DriverState::Opening);
        add(ModelStep::Write, self.driver == DriverState::Writing);
        add(ModelStep::HandlerReads, !self.to_handler.is_empty());
        add(ModelStep::CallerReads, may_read);
        add(ModelStep::HandlerEnds, has_handler && !is_alive);
        add(ModelStep::Tick, is_alive);
        add(ModelStep::Revoke, is_alive && self.has_ticket);
        add(ModelStep::GoAway, is_open && !self.is_retired);
        add(ModelStep::Reject, is_open && self.started.is_empty());
        add(ModelStep::Lose, is_alive);
        add(ModelStep::Repeat, has_handler && self.started.contains(&0));
        for (&id, call) in &self.waiting {
            add(ModelStep::Poll(id), call.is_woken);
            add(ModelStep::Withdraw(id), true);
            add(ModelStep::TakeBack(id), true);
        }
        for (&id, &task) in &self.tasks {
            add(ModelStep::Answer(id), task != HandlerTask::Moved);
            add(ModelStep::Validate(id), task == HandlerTask::Validating);
            add(ModelStep::Move(id), task != HandlerTask::Moved);
            add(ModelStep::Abort(id), task == HandlerTask::Moved);
        }
        for (&id, &fetch) in &self.fetches {
            add(ModelStep::Fetch(id), fetch == FetchState::Running);
            add(ModelStep::FailFetch(id), fetch == FetchState::Running);
        }
        steps
    }

    /// Runs one of the [possible steps](Self::steps), and checks the rules.
    pub fn run(&mut self, step: ModelStep) {
        match step {
            ModelStep::Start => self.start(),
            ModelStep::Open => {
                self.driver = DriverState::Idle;
                self.caller.handle(self.now, CallerInput::Opened);
            }
            ModelStep::Write => self.write(),
            ModelStep::HandlerReads => {
                let message = self.to_handler.pop_front().expect("a message");
                self.handle(HandlerInput::Received(message));
            }
            ModelStep::CallerReads => {
                let message = self.to_caller.pop_front().expect("a message");
                self.caller.handle(self.now, CallerInput::Received(message));
            }
            ModelStep::Answer(id) => self.answer(id, Response::Last),
            ModelStep::Abort(id) => {
                self.has_fault = true;
                self.answer(id, Response::Aborted);
            }
            ModelStep::Fetch(id) => self.fetch(id),
            ModelStep::Poll(id) => match self.caller.take_outcome(id) {
                Some(outcome) => {
                    let is_known = !matches!(outcome, SharedOutcome::Lost(_));
                    let is_excused = self.has_fault || self.is_forged;
                    assert!(
                        is_known || is_excused,
                        "an outcome is unknown without a fault"
                    );
                    self.conclude(id, &outcome);
                }
                None => self.waiting.get_mut(&id).expect("a call").is_woken = false,
            },
            ModelStep::HandlerEnds => self.drop_handler(),
            ModelStep::Validate(id) => {
                self.tasks.insert(id, HandlerTask::Running);
                self.handle(HandlerInput::Call(id, CallEvent::Validated));
            }
            ModelStep::Move(id) => {
                self.tasks.insert(id, HandlerTask::Moved);
                self.handle(HandlerInput::Call(id, CallEvent::Moved(id)));
            }
            ModelStep::Withdraw(id) => {
                let outcome = self.caller.withdraw(id);
                self.conclude(id, &outcome);
            }
            ModelStep::TakeBack(id) => {
                if self.caller.take_back(id) {
                    self.conclude(id, &SharedOutcome::NotStarted);
                }
            }
            ModelStep::FailFetch(id) => {
                self.has_fault = true;
                self.end_fetch(id, Err(Failure::Unknown));
            }
            ModelStep::Tick => {
                self.now += TICK;
                self.caller.handle_timeout(self.now);
            }
            ModelStep::Revoke => self.has_ticket = false,
            ModelStep::GoAway => {
                self.is_retired = true;
                self.caller.handle(self.now, CallerInput::GoAway);
            }
            ModelStep::Reject => {
                self.drop_handler();
                self.caller.handle(self.now, CallerInput::Rejected);
            }
            ModelStep::Lose => {
                self.has_fault = true;
                self.caller.handle(self.now, CallerInput::Lost);
            }
            ModelStep::Repeat => self.forge_for_handler(Message::Start {
                id: 0,
                call: header(),
                request: Bytes::new(),
            }),
        }
        self.run_caller_outputs();
        self.check();
    }

    /// Passes an arbitrary message to the handler.
    pub fn forge_for_handler(&mut self, message: Message) {
        self.is_forged = true;
        self.handle(HandlerInput::Received(message));
        self.run_caller_outputs();
    }

    /// Queues an arbitrary message for the caller.
    pub fn forge_for_caller(&mut self, message: Message) {
        self.is_forged = true;
        self.to_caller.push_back(message);
    }

    fn start(&mut self) {
        self.calls_left -= 1;
        let deadline = self.now + TICK;
        let call = QueuedCall {
            call: header(),
            request: Bytes::new(),
            deadline,
        };
        // A refused call would use another stream.
        if let Ok(started) = self.caller.start(call) {
            let is_woken = false;
            let earlier = self
                .waiting
                .insert(started.id, WaitingCall { deadline, is_woken });
            assert!(earlier.is_none(), "an id is in use");
        }
    }

    fn write(&mut self) {
        let mut batch = Vec::new();
        let has_ticket = self.has_ticket;
        self.caller.next_batch(self.now, |_| has_ticket, &mut batch);
        for message in &batch {
            if let Message::Start { id, .. } = message {
                let call = self.waiting.get(id).expect("a withdrawn call is written");
                assert!(self.now < call.deadline, "written after its deadline");
                assert!(has_ticket, "written without a ticket");
            }
        }
        if self.handler.is_some() {
            self.to_handler.extend(batch);
        }
        if !self.caller.has_batch() {
            self.driver = DriverState::Idle;
        }
    }

    fn answer(&mut self, id: CallId, response: Response) {
        let event = CallEvent::Answered(response, Bytes::new());
        self.handle(HandlerInput::Call(id, event));
    }

    fn fetch(&mut self, id: CallId) {
        if self.tasks.get(&id) != Some(&HandlerTask::Moved) {
            return self.end_fetch(id, Err(Failure::Unknown));
        }
        self.handle(HandlerInput::Call(id, CallEvent::Fetched));
        self.end_fetch(id, Ok(()));
    }

    fn end_fetch(&mut self, id: CallId, result: Result<(), Failure>) {
        self.fetches.insert(id, FetchState::Done);
        let input = CallerInput::FetchEnded(id, result);
        self.caller.handle(self.now, input);
    }

    fn conclude(&mut self, id: CallId, outcome: &SharedOutcome) {
        self.waiting.remove(&id);
        assert_eq!(self.caller.take_outcome(id), None, "a second outcome");
        match outcome {
            SharedOutcome::NotStarted => drop(self.not_started.insert(id)),
            SharedOutcome::Fetched => {
                let fetch = self.fetches.remove(&id);
                assert_eq!(fetch, Some(FetchState::Done), "no stream was fetched");
            }
            SharedOutcome::Answered(..) | SharedOutcome::Lost(_) => {}
        }
    }

    fn run_caller_outputs(&mut self) {
        while let Some(output) = self.caller.poll_output() {
            match output {
                CallerOutput::Wake(id) => {
                    self.waiting.get_mut(&id).expect("a call").is_woken = true;
                }
                CallerOutput::Write => self.driver = DriverState::Writing,
                CallerOutput::Fetch { id, .. } => {
                    let earlier = self.fetches.insert(id, FetchState::Running);
                    assert!(earlier.is_none(), "a call is fetched twice");
                }
                CallerOutput::EndFetch(id) => drop(self.fetches.remove(&id).expect("a fetch")),
                CallerOutput::Violation => assert!(self.is_forged, "the handler is blamed"),
                CallerOutput::End => {
                    self.driver = DriverState::Ended;
                    self.to_caller.clear();
                }
            }
        }
    }

    fn handle(&mut self, input: HandlerInput) {
        let Some(handler) = &mut self.handler else {
            return;
        };
        handler.handle(self.now, input);
        while let Some(output) = self.handler.as_mut().and_then(Machine::poll_output) {
            match output {
                HandlerOutput::Start(call) => {
                    assert!(self.started.insert(call.id), "a call starts twice");
                    self.tasks.insert(call.id, HandlerTask::Validating);
                }
                HandlerOutput::Release(id) => drop(self.tasks.remove(&id).expect("a task")),
                HandlerOutput::Send(_) if self.driver == DriverState::Ended => {}
                HandlerOutput::Send(message) => self.to_caller.push_back(message),
                HandlerOutput::Violation => {
                    assert!(self.is_forged, "the caller is blamed");
                    self.drop_handler();
                    self.caller.handle(self.now, CallerInput::Lost);
                }
            }
        }
        self.handler.iter().for_each(Machine::check_invariants);
    }

    fn drop_handler(&mut self) {
        self.handler = None;
        self.tasks.clear();
        self.to_handler.clear();
    }

    fn check(&self) {
        self.caller.check_invariants();
        if self.waiting.is_empty() {
            let is_clean = self.caller.is_empty() && self.fetches.is_empty();
            assert!(is_clean, "state remains at the caller");
        }
        assert!(
            self.is_forged || self.started.is_disjoint(&self.not_started),
            "a call that was reported as not started has started"
        );
    }

    /// Checks a state in which only [deviations](ModelStep::is_deviation) are possible.
    pub fn check_at_rest(&self) {
        if self.is_forged && self.driver != DriverState::Ended {
            return;
        }
        assert!(self.waiting.is_empty(), "a call has no outcome");
        let is_alive = self.driver != DriverState::Ended;
        assert!(!(self.is_retired && is_alive), "a retired stream remains");
        let is_clean = self.handler.as_ref().is_none_or(HandlerStream::is_empty);
        assert!(is_clean, "state remains at the handler");
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{DefaultHasher, Hash, Hasher};

    use smalti_base::{Mutant, MutantTest, assert_noticed};

    use super::*;

    /// Visits every order of the steps of `calls` calls, with at most `deviations` deviations.
    fn explore(calls: usize, deviations: u32) {
        // The most deviations that were left when each state was visited.
        let mut visited = BTreeMap::new();
        let mut stack = vec![(StreamModel::new(calls), deviations)];
        while let Some((model, left)) = stack.pop() {
            let steps = model.steps();
            if steps.iter().all(|step| step.is_deviation()) {
                model.check_at_rest();
            }
            for step in steps {
                let Some(left) = left.checked_sub(step.is_deviation().into()) else {
                    continue;
                };
                let mut next = model.clone();
                next.run(step);
                let mut hasher = DefaultHasher::new();
                next.hash(&mut hasher);
                let most = visited.entry(hasher.finish()).or_insert(None);
                if *most < Some(left) {
                    *most = Some(left);
                    stack.push((next, left));
                }
            }
        }
        println!("{calls} calls, {deviations} deviations: {}", visited.len());
    }

    #[test]
    fn all_orders_of_three_calls_are_safe() {
        explore(3, 2);
        explore(1, 8);
    }

    #[test]
    #[ignore = "slow; runs in the long tier"]
    fn all_orders_with_more_deviations_are_safe() {
        explore(3, 4);
    }

    #[test]
    fn the_search_detects_each_deliberate_bug() {
        const STARTED: &str = "reported as not started";
        let search: fn(()) = |()| explore(1, 2);
        let tests: [MutantTest<()>; 7] = [
            (Mutant::WithdrawnCallNotStarted, search, STARTED),
            (Mutant::UnansweredCallNotStarted, search, STARTED),
            (Mutant::GoAwayEndsCalls, search, "unknown without a fault"),
            (Mutant::FailedFetchNotCancelled, search, "state remains"),
            (Mutant::ExpiredCallWritten, search, "after its deadline"),
            (Mutant::CallWrittenWithoutTicket, search, "without a ticket"),
            (Mutant::CallIdReused, search, "starts twice"),
        ];
        assert_noticed(&tests, |mutant| Mutant::enable_on_thread(Some(mutant)));
    }
}
