use super::operations::{CellOperation, OnceOperation};
use super::*;
use crate::collections::kinds::{Cell, Once};

#[derive(Clone, Debug, Default, PartialEq)]
struct CellModel(Option<u16>);

impl Model for CellModel {
    type Collection = Cell<u16>;

    fn apply(&mut self, operation: CellOperation<u16>) -> Result<Reply, OperationFailure> {
        Ok(match operation {
            CellOperation::Write(new) => reply(std::mem::replace(&mut self.0, new)),
            CellOperation::CompareExchange { expected, new } if self.0 == expected => {
                reply(Ok::<_, Option<u16>>(std::mem::replace(&mut self.0, new)))
            }
            CellOperation::CompareExchange { .. } => reply(Err::<Option<u16>, _>(self.0)),
        })
    }

    fn apply_change(&mut self, change: Option<u16>) {
        self.0 = change;
    }

    fn expected(&self) -> Cell<u16> {
        from_items(self.0.map(snapshot_item)).unwrap()
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
struct OnceModel(Option<u16>);

impl Model for OnceModel {
    type Collection = Once<u16>;

    fn apply(
        &mut self,
        OnceOperation::Write(value): OnceOperation<u16>,
    ) -> Result<Reply, OperationFailure> {
        Ok(reply(match self.0 {
            Some(winner) => Err(winner),
            None => {
                self.0 = Some(value);
                Ok(())
            }
        }))
    }

    fn apply_change(&mut self, change: u16) {
        assert_eq!(
            self.0.replace(change),
            None,
            "a `Once` should change only once"
        );
    }

    fn expected(&self) -> Once<u16> {
        from_items(self.0.map(snapshot_item)).unwrap()
    }
}

fn snapshot_item(value: u16) -> impl Encode {
    (AnyKey::UNIT, AnyValue::new(value), None::<()>)
}

fn cell_operations() -> BoxedStrategy<CellOperation<u16>> {
    let value = prop::option::of(0..3_u16);
    prop_oneof![
        value.clone().prop_map(CellOperation::Write),
        (value.clone(), value)
            .prop_map(|(expected, new)| CellOperation::CompareExchange { expected, new }),
    ]
    .boxed()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(32, 256)))]

    #[test]
    fn cell_matches_option_model(steps in steps::<CellModel>(cell_operations())) {
        check::<CellModel>(steps)?;
    }

    #[test]
    fn first_write_to_once_wins(steps in steps::<OnceModel>((0..9_u16).prop_map(OnceOperation::Write).boxed())) {
        check::<OnceModel>(steps)?;
    }
}

#[test]
fn reads_return_the_written_values() {
    let cell = CellModel(Some(7)).expected();
    let once = OnceModel(Some(7)).expected();
    assert_eq!((cell.read(), cell.is_empty()), (Some(&7), false));
    assert_eq!((once.read(), once.is_empty()), (Some(&7), false));
    assert!(Cell::<u16>::default().is_empty() && Once::<u16>::default().is_empty());
}

#[test]
fn once_rejects_the_other_operations_of_a_map() {
    let mut machine = MachineUnderTest::<Once<u16>>::default();
    machine.apply(Index(1), &command::<Once<u16>>(&[OnceOperation::Write(7)]));
    for write in [CellOperation::Write(Some(8)), CellOperation::Write(None)] {
        let outcome = machine.apply(Index(2), &command::<Cell<u16>>(&[write]));
        assert_eq!(outcome, Outcome::Malformed);
    }
    assert_eq!(machine.contents().read(), Some(&7));
    let expiry = Some((std::time::Duration::ZERO, std::time::Duration::ZERO));
    assert!(from_items::<Once<u16>>([(AnyKey::UNIT, AnyValue::new(7_u16), expiry)]).is_err());
}

#[test]
fn clearing_a_cell_requires_no_version() {
    let version = |new| {
        command::<Cell<u16>>(&[CellOperation::Write(new)])
            .command(3, None)
            .version
    };
    assert_eq!(version(Some(7)), 3);
    assert_eq!(version(None), 0);
}
