use std::collections::BTreeMap;

use proptest::prelude::*;
use smalti_base::wire;

use super::*;
use crate::datum::Raw;

#[derive(Serialize)]
struct Price(u64);

#[derive(Serialize)]
enum OrderState {
    Open,
    Filled { by: &'static str },
    Part(u32, f64),
    Held(Price),
}

#[derive(Serialize)]
struct Order {
    symbol: &'static str,
    price: Price,
    discount: Option<f32>,
    tags: Vec<&'static str>,
    state: OrderState,
    place: (i8, i8),
    limits: BTreeMap<&'static str, u16>,
    shelves: BTreeMap<u8, bool>,
    mark: char,
}

fn order(state: OrderState) -> Order {
    Order {
        symbol: "ACME",
        price: Price(100),
        discount: Some(0.5),
        tags: vec!["new", "urgent"],
        state,
        place: (-3, 4),
        limits: BTreeMap::from([("day", 7)]),
        shelves: BTreeMap::from([(2, true)]),
        mark: 'x',
    }
}

#[test]
fn comparisons_match_only_their_fields() {
    let field = Criteria::field;
    let table = [
        (field("symbol").is("ACME"), true),
        (field("symbol").is("ACM"), false),
        (field("symbol").starts_with("AC"), true),
        (field("symbol").above("ABC"), true),
        (field("symbol").is(100), false),
        (field("price").is(100u64), true),
        (field("price").above(99), true),
        (field("price").above(100), false),
        (field("price").below(100.5), true),
        (field("price").is(100.0), true),
        (field("discount").is(0.5), true),
        (field("discount").below(1), true),
        (field("discount").is(f64::NAN), false),
        (field("tags").is("urgent"), true),
        (field("tags").is("old"), false),
        (field("place.0").below(0), true),
        (field("place.1").below(0), false),
        (field("place.2").exists(), false),
        (field("limits.day").is(7), true),
        (field("limits.week").exists(), false),
        (field("shelves.2").is(true), true),
        (field("shelves.3").exists(), false),
        (field("mark").is("x"), true),
        (field("price.0").exists(), false),
        (field("unknown").exists(), false),
        (field("place").exists(), true),
        (field("").exists(), true),
        (field("state").is("Open"), true),
        (field("state.Open").exists(), true),
        (field("state.Filled").exists(), false),
    ];
    for (criteria, expected) in table {
        assert_eq!(
            criteria.selects(&order(OrderState::Open)),
            expected,
            "{criteria:?}"
        );
        assert_eq!((!criteria).selects(&order(OrderState::Open)), !expected);
    }
    let none = Order {
        discount: None,
        tags: Vec::new(),
        ..order(OrderState::Open)
    };
    for name in ["discount", "tags"] {
        assert!(
            field(name).exists().selects(&order(OrderState::Open)),
            "{name}"
        );
        assert!(!field(name).exists().selects(&none), "{name}");
    }
}

#[test]
fn variant_names_address_their_contents() {
    let field = Criteria::field;
    let by = field("state.Filled.by").is("desk");
    assert!(by.selects(&order(OrderState::Filled { by: "desk" })));
    assert!(!by.selects(&order(OrderState::Open)));
    assert!(
        field("state")
            .is("Filled")
            .selects(&order(OrderState::Filled { by: "desk" }))
    );
    let part = field("state.Part.1").above(0.5) & field("state.Part.0").is(3);
    assert!(part.selects(&order(OrderState::Part(3, 0.75))));
    assert!(!part.selects(&order(OrderState::Part(4, 0.75))));
    assert!(
        field("state.Held")
            .is(9)
            .selects(&order(OrderState::Held(Price(9))))
    );
}

#[test]
fn raw_bytes_are_compared_whole_and_opaque_messages_satisfy_no_comparison() {
    assert!(
        Criteria::field("")
            .starts_with("eu/")
            .matches(&Raw("eu/paris".into()))
    );
    assert!(
        !Criteria::field("")
            .starts_with("eu/")
            .matches(&Raw("us/nyc".into()))
    );
    assert!(
        !Criteria::field("x")
            .exists()
            .matches(&Raw("eu/paris".into()))
    );
    assert!((!Criteria::field("x").exists()).matches(&Raw("eu/paris".into())));
}

#[test]
fn oversized_criteria_are_rejected_by_both_sides() {
    let one = || Criteria::field("a").is(1);
    let many = |count: usize| (1..count).fold(one(), |criteria, _| criteria | one());
    // Each term adds a comparison, and each term except the first adds an operator.
    let longest = many(STEPS_MAX.div_ceil(2));
    assert_eq!(longest.check(), Ok(()));
    let sent = wire::encode(&longest).unwrap();
    assert_eq!(wire::decode::<Criteria>(&sent), Ok(longest));
    let too_many = many(STEPS_MAX);
    let error = too_many.check().unwrap_err().to_string();
    assert!(error.contains("127 comparisons"), "{error}");
    assert!(wire::decode::<Criteria>(&wire::encode(&too_many).unwrap()).is_err());
    let long = Criteria::field(&"x".repeat(CRITERIA_LEN_MAX)).exists();
    assert!(long.check().unwrap_err().to_string().contains("bytes"));
    for steps in [vec![], vec![Step::Not], vec![Step::And], {
        let mut steps = one().steps;
        steps.extend(one().steps);
        steps
    }] {
        assert!(wire::decode::<Criteria>(&wire::encode(&steps).unwrap()).is_err());
    }
}

/// Generates criteria over three flags, and the equivalent postfix program. In the program, 0 to 2
/// are the flags, 3 is AND, 4 is OR and 5 is NOT.
fn formulas() -> impl Strategy<Value = (Criteria, Vec<u8>)> {
    // The length leaves room for the operators that are appended at the end.
    prop::collection::vec(0..6u8, 1..STEPS_MAX / 2).prop_map(|program| {
        let mut stack = Vec::<Criteria>::new();
        let mut applied = Vec::new();
        for step in program {
            let enough = match step {
                0..=2 => true,
                3 | 4 => stack.len() >= 2,
                _ => !stack.is_empty(),
            };
            if !enough {
                continue;
            }
            applied.push(step);
            let criteria = match step {
                0..=2 => Criteria::field(&step.to_string()).is(true),
                5 => !stack.pop().unwrap(),
                _ => {
                    let right = stack.pop().unwrap();
                    let left = stack.pop().unwrap();
                    if step == 3 {
                        left & right
                    } else {
                        left | right
                    }
                }
            };
            stack.push(criteria);
        }
        while stack.len() > 1 {
            let right = stack.pop().unwrap();
            let left = stack.pop().unwrap();
            stack.push(left | right);
            applied.push(4);
        }
        let criteria = stack.pop().unwrap_or_else(|| Criteria::field("0").is(true));
        if applied.is_empty() {
            applied.push(0);
        }
        (criteria, applied)
    })
}

fn truth(flags: [bool; 3], program: &[u8]) -> bool {
    let mut stack: Vec<bool> = Vec::new();
    for &step in program {
        let value = match step {
            0..=2 => flags[usize::from(step)],
            5 => !stack.pop().unwrap(),
            _ => {
                let right: bool = stack.pop().unwrap();
                let left: bool = stack.pop().unwrap();
                if step == 3 {
                    left && right
                } else {
                    left || right
                }
            }
        };
        stack.push(value);
    }
    stack.pop().unwrap()
}

proptest! {
    #[test]
    fn operators_follow_boolean_logic((criteria, program) in formulas(), flags: [bool; 3]) {
        let message = (flags[0], flags[1], flags[2]);
        prop_assert_eq!(criteria.selects(&message), truth(flags, &program));
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(criteria) = wire::decode::<Criteria>(&bytes) {
            let _ = criteria.selects(&(true, "x", [1u8, 2]));
        }
    }
}
