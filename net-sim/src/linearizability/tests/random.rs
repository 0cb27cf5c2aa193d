//! Compares the checker with a brute-force search on small random histories.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// One operation of a random history.
#[derive(Clone, Debug)]
struct RandomOp<Op, Output> {
    client: u32,
    op: Op,
    called: u64,
    length: u64,
    /// The time at which the operation takes effect, relative to `called`. At most `length`.
    effect: u64,
    is_unknown: bool,
    /// An arbitrary output that replaces the correct one.
    forged_output: Option<Output>,
}

fn sample<Op: Clone + std::fmt::Debug, Output: Clone + std::fmt::Debug>(
    op: impl Strategy<Value = Op>,
    forged_output: impl Strategy<Value = Output>,
) -> impl Strategy<Value = RandomOp<Op, Output>> {
    let times = (0..8_u64, 0..6_u64, 0..6_u64);
    let forged_output = proptest::option::weighted(0.15, forged_output);
    (
        0..3_u32,
        op,
        times,
        proptest::bool::weighted(0.25),
        forged_output,
    )
        .prop_map(
            |(client, op, (called, length, effect), is_unknown, forged_output)| RandomOp {
                client,
                op,
                called,
                length,
                effect: effect.min(length),
                is_unknown,
                forged_output,
            },
        )
}

/// Builds the history of `draws`. Outputs are computed by `correct_output`, unless `forged_output`
/// overrides them.
fn history<M: Model>(
    model: &M,
    samples: &[RandomOp<M::Op, M::Output>],
    correct_output: impl Fn(&M::State, &M::Op) -> M::Output,
) -> HistoryOf<M> {
    let mut by_effect: Vec<_> = (0..samples.len()).collect();
    by_effect.sort_by_key(|&sample| samples[sample].called + samples[sample].effect);
    let mut state = model.initial(&model.key(&samples[0].op));
    let mut outputs = vec![None; samples.len()];
    for sample in by_effect {
        let op = &samples[sample].op;
        let forged_output = &samples[sample].forged_output;
        // Half of the operations with an unknown outcome never take effect.
        if samples[sample].is_unknown && samples[sample].length % 2 == 0 {
            continue;
        }
        let output = correct_output(&state, op);
        state = model
            .step(&state, op, Some(&output))
            .expect("the output is right");
        outputs[sample] = Some(forged_output.clone().unwrap_or(output));
    }
    let mut events = Vec::new();
    for (position, sample) in samples.iter().enumerate() {
        events.push((sample.called, position, false));
        if !sample.is_unknown {
            events.push((sample.called + sample.length, position, true));
        }
    }
    events.sort_unstable();
    let mut history = History::new();
    let mut ids = vec![None; samples.len()];
    for (time, position, is_return) in events {
        let sample = &samples[position];
        let time = SimTime::from_nanos(time);
        if is_return {
            let output = outputs[position].take().expect("it took effect");
            history.returned(ids[position].expect("it was called"), output, time);
        } else {
            ids[position] = Some(history.call(ClientId(sample.client), sample.op.clone(), time));
        }
    }
    history
}

/// Returns whether a linearization exists, by brute force. Operations that are not `known` may be
/// omitted.
fn brute_force<M: Model>(
    model: &M,
    operations: &[&OperationOf<M>],
    known: &[bool],
    taken: &mut Vec<usize>,
    state: &M::State,
) -> bool {
    let missing: Vec<_> = (0..operations.len())
        .filter(|op| !taken.contains(op))
        .collect();
    if missing.iter().all(|&op| !known[op]) {
        return true;
    }
    for &op in &missing {
        let precedes = |&other: &usize| known[other] && operations[other].precedes(operations[op]);
        if missing.iter().any(precedes) {
            continue;
        }
        let output = operations[op].output().filter(|_| known[op]);
        let Some(next) = model.step(state, operations[op].op(), output) else {
            continue;
        };
        taken.push(op);
        let found = brute_force(model, operations, known, taken, &next);
        taken.pop();
        if found {
            return true;
        }
    }
    false
}

/// Asserts that the checker agrees with brute force, and that any counterexample is valid and
/// minimal. Returns whether `history` is linearizable.
fn check_against_brute_force<M: Model>(
    model: &M,
    checker: &Checker<M>,
    history: &HistoryOf<M>,
) -> bool {
    let operations: Vec<_> = history.operations().collect();
    let initial = model.initial(&model.key(operations[0].op()));
    let has_order =
        |known: &[bool]| brute_force(model, &operations, known, &mut Vec::new(), &initial);
    let returned: Vec<_> = operations
        .iter()
        .map(|op| op.returned().is_some())
        .collect();
    let result = checker.check(history);
    let expected = has_order(&returned);
    assert_eq!(result.is_linearizable(), expected, "{result}");
    let CheckResult::NotLinearizable(example) = result else {
        assert!(
            expected,
            "a history this small should not exceed the budget"
        );
        return true;
    };
    assert!(example.is_minimal);
    let mut known: Vec<_> = operations
        .iter()
        .map(|operation| {
            let order = operation.call_order();
            example
                .conflict
                .iter()
                .any(|entry| entry.operation.call_order() == order)
        })
        .collect();
    assert_eq!(
        known.iter().filter(|known| **known).count(),
        example.conflict.len()
    );
    assert!(!has_order(&known), "{example}");
    for position in 0..known.len() {
        if known[position] {
            known[position] = false;
            assert!(
                has_order(&known),
                "operation {position} is not needed: {example}"
            );
            known[position] = true;
        }
    }
    false
}

fn register_op() -> impl Strategy<Value = RegisterOp<u32>> {
    prop_oneof![
        3 => Just(RegisterOp::Read),
        3 => (1..4_u32).prop_map(RegisterOp::Write),
        2 => (0..4_u32, 1..4_u32).prop_map(|(from, to)| RegisterOp::CompareAndSwap(from, to)),
    ]
}

/// Generates outputs independently of the operation, so some have the wrong variant.
fn register_output() -> impl Strategy<Value = RegisterOutput<u32>> {
    prop_oneof![
        4 => (0..4_u32).prop_map(RegisterOutput::Value),
        1 => Just(RegisterOutput::Done),
        2 => any::<bool>().prop_map(RegisterOutput::Swapped),
    ]
}

fn correct_register_output(state: &u32, op: &RegisterOp<u32>) -> RegisterOutput<u32> {
    match op {
        RegisterOp::Read => RegisterOutput::Value(*state),
        RegisterOp::Write(_) => RegisterOutput::Done,
        RegisterOp::CompareAndSwap(expected, _) => RegisterOutput::Swapped(state == expected),
    }
}

/// Wraps a model and drops its optimization hints.
struct WithoutHints<M>(M);

impl<M: Model> Model for WithoutHints<M> {
    type Op = M::Op;
    type Output = M::Output;
    type State = M::State;
    type Key = M::Key;

    fn key(&self, op: &M::Op) -> M::Key {
        self.0.key(op)
    }

    fn initial(&self, key: &M::Key) -> M::State {
        self.0.initial(key)
    }

    fn step(&self, state: &M::State, op: &M::Op, output: Option<&M::Output>) -> Option<M::State> {
        self.0.step(state, op, output)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(200, 2_000)))]

    #[test]
    fn register_check_matches_brute_force(
        samples in vec(sample(register_op(), register_output()), 1..8),
    ) {
        let model = Register::new(0);
        let history = history(&model, &samples, correct_register_output);
        check_against_brute_force(&model, &Checker::new(model.clone()), &history);
    }

    #[test]
    fn check_without_hints_matches_brute_force(
        samples in vec(sample(register_op(), register_output()), 1..7),
    ) {
        let model = WithoutHints(Register::new(0));
        let history = history(&model, &samples, correct_register_output);
        check_against_brute_force(&model, &Checker::new(WithoutHints(Register::new(0))), &history);
    }

    #[test]
    fn counter_check_matches_brute_force(
        samples in vec(
            sample(
                prop_oneof![Just(CounterOp::Get), (-1..3_i64).prop_map(CounterOp::Add)],
                proptest::option::of(-1..4_i64),
            ),
            1..8,
        ),
    ) {
        let history = history(&Counter, &samples, |state, _| Some(*state));
        check_against_brute_force(&Counter, &Checker::new(Counter), &history);
    }

    #[test]
    fn queue_check_matches_brute_force(
        samples in vec(
            sample(
                prop_oneof![Just(QueueOp::Pop), (0..3_u32).prop_map(QueueOp::Push)],
                proptest::option::of(0..3_u32).prop_map(QueueOutput::Popped),
            ),
            1..7,
        ),
    ) {
        let model = Queue::new();
        let history = history(&model, &samples, |state, op| match op {
            QueueOp::Push(_) => QueueOutput::Done,
            QueueOp::Pop => QueueOutput::Popped(state.front().copied()),
        });
        check_against_brute_force(&model, &Checker::new(model.clone()), &history);
    }

    #[test]
    fn log_check_matches_brute_force(
        samples in vec(
            sample(
                prop_oneof![
                    2 => (0..3_u32).prop_map(LogOp::Append),
                    1 => (0..3_usize).prop_map(LogOp::Read),
                    1 => Just(LogOp::End),
                ],
                (0..4_usize).prop_map(LogOutput::Position),
            ),
            1..7,
        ),
    ) {
        let model = Log::new();
        let history = history(&model, &samples, |state, op| match op {
            LogOp::Append(_) | LogOp::End => LogOutput::Position(state.len()),
            LogOp::Read(position) => LogOutput::Entry(state.get(*position).copied()),
        });
        check_against_brute_force(&model, &Checker::new(model.clone()), &history);
    }
}

/// The comparison would be weak if nearly all histories had the same result.
#[test]
fn random_histories_cover_both_results() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    let mut runner = TestRunner::deterministic();
    let strategy = vec(sample(register_op(), register_output()), 1..8);
    let model = Register::new(0);
    let checker = Checker::new(model.clone());
    let mut counts = [0; 2];
    for _ in 0..1_000 {
        let samples = strategy.new_tree(&mut runner).expect("no filter").current();
        let is_good = check_against_brute_force(
            &model,
            &checker,
            &history(&model, &samples, correct_register_output),
        );
        counts[usize::from(is_good)] += 1;
    }
    assert!(counts.iter().all(|count| *count > 200), "{counts:?}");
}
