//! Tests every cell of the book's schema evolution table.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::schema::{Schema, TypeInfo, decode_as, fit};
use smalti_base::{unique_id, wire};
use smalti_consensus::ApplyContext;

use super::tests::{read_by, set_voter, written};
use super::{CommandWriteError, CommandWriter};
use crate::groups::{Serialized, Snapshot as _, StateMachine};

/// A serialized type, before or after a change.
trait Item: Serialize + DeserializeOwned + Send + 'static {
    /// Returns a value that both versions can represent.
    fn plain() -> Self;
    /// Returns a value that uses the change.
    fn novel() -> Self;
}

/// A state machine whose commands are items.
struct Machine<T>(std::marker::PhantomData<fn() -> T>);

impl<T: Item> StateMachine for Machine<T> {
    type Command = T;
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    fn signature(&self) -> UniqueId {
        unique_id!("table")
    }
    fn apply(&mut self, _: T, _: ApplyContext) {}
    fn query(&self, (): ()) {}
    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }
    fn restore(&mut self, _: Serialized<()>) {}
}

/// Returns whether `R` can decode a value that `W` has encoded.
fn reads<W: Item, R: Item>(value: &W) -> bool {
    decode_as::<R>(&wire::encode(value).unwrap(), Schema::of::<W>()).is_ok()
}

/// Returns whether a node of version `W` can execute a command that a voter of version `R` must
/// decode.
fn executes<W: Item, R: Item>(value: &W) -> bool {
    let [own, theirs] = [
        CommandWriter::of::<Machine<W>>(),
        CommandWriter::of::<Machine<R>>(),
    ];
    set_voter(&own, &theirs);
    match written(&own, value) {
        Ok(written) => read_by::<Machine<R>>(&written),
        Err(CommandWriteError::IncompatibleVoter(..)) => false,
        Err(CommandWriteError::Unencodable(error)) => panic!("{error}"),
    }
}

/// Returns whether a node of version `W` can write a collection value that a voter of version `R`
/// must decode.
fn writes_to_collection<W: Item, R: Item>(value: &W) -> bool {
    let [own, theirs] = [TypeInfo::of::<W>(), TypeInfo::of::<R>()].map(CommandWriter::of_values);
    set_voter(&own, &theirs);
    let value_bytes = wire::encode(value).unwrap();
    let checked = own.check_values(
        Schema::of::<W>(),
        &[&value_bytes[..]].into_iter(),
        &std::iter::empty(),
    );
    assert!(checked.is_err() || reads::<W, R>(value));
    checked.is_ok()
}

/// Returns whether a node of version `R` can restore a snapshot of version `W`.
fn restores<W: Item, R: Item>(value: W) -> bool {
    Serialized::<R>::from_chunks(&Serialized(value).chunks(64)).is_ok()
}

/// Returns whether a consumer of `R` subscribes to a producer of `W` and decodes `value`.
fn consumes<W: Item, R: Item>(value: &W) -> bool {
    fit::<R>(Schema::of::<W>()).is_readable && reads::<W, R>(value)
}

fn streams<Old: Item, New: Item>() -> &'static str {
    let new_reads = consumes::<Old, New>(&Old::plain());
    let old_reads = [New::plain(), New::novel()].map(|value| consumes::<New, Old>(&value));
    match (new_reads, old_reads) {
        (true, [true, true]) => "compatible",
        (true, [true, false]) => "old consumers skip new values",
        (true, [false, _]) => "upgrade consumers first",
        (false, [true, _]) => "upgrade producers first",
        (false, _) => "incompatible",
    }
}

fn commands<Old: Item, New: Item>() -> &'static str {
    let of_old = executes::<Old, New>(&Old::plain());
    let of_new = [New::plain(), New::novel()].map(|value| executes::<New, Old>(&value));
    // A new node must decode the commands that are already in the log.
    let joins = reads::<Old, New>(&Old::plain());
    match (of_old, of_new) {
        _ if !joins => "incompatible",
        (true, [true, true]) => "compatible",
        (true, [true, false]) => "new values after upgrade",
        (true, [false, _]) => "only old nodes write",
        (false, _) => "rejected during upgrade",
    }
}

fn collections<Old: Item, New: Item>() -> &'static str {
    let of_old = writes_to_collection::<Old, New>(&Old::plain());
    let of_new = [New::plain(), New::novel()].map(|value| writes_to_collection::<New, Old>(&value));
    // A new node must decode the values that are already in the collection.
    let opens = reads::<Old, New>(&Old::plain());
    match (of_old, of_new) {
        _ if !opens => "incompatible",
        (true, [true, true]) => "compatible",
        (true, [true, false]) => "new values after upgrade",
        (true, [false, _]) => "only old nodes write",
        (false, _) => "rejected during upgrade",
    }
}

fn state<Old: Item, New: Item>() -> &'static str {
    let back = [New::plain(), New::novel()].map(restores::<New, Old>);
    match (restores::<Old, New>(Old::plain()), back) {
        (true, [true, true]) => "compatible",
        (true, [true, false]) => "no rollback after new values",
        (true, [false, _]) => "no rollback",
        (false, _) => "incompatible",
    }
}

/// Defines one row per change: the old and the new type, a value that both can represent, and a
/// value that uses the change.
macro_rules! changes {
    ($($module:ident $change:literal: $old:item = $old_plain:expr; $new:item = $new_plain:expr, $new_novel:expr;)*) => {
        $(mod $module {
            pub(super) mod old {
                use super::super::*;
                #[derive(Serialize, Deserialize)]
                $old
                impl Item for T {
                    fn plain() -> Self { $old_plain }
                    fn novel() -> Self { $old_plain }
                }
            }
            pub(super) mod new {
                use super::super::*;
                #[derive(Serialize, Deserialize)]
                $new
                impl Item for T {
                    fn plain() -> Self { $new_plain }
                    fn novel() -> Self { $new_novel }
                }
            }
        })*

        fn rows() -> Vec<[&'static str; 5]> {
            vec![$([
                $change,
                streams::<$module::old::T, $module::new::T>(),
                commands::<$module::old::T, $module::new::T>(),
                collections::<$module::old::T, $module::new::T>(),
                state::<$module::old::T, $module::new::T>(),
            ]),*]
        }
    };
}

changes! {
    add_option "add a field of type `Option`":
        pub(in super::super) struct T { a: u8 } = T { a: 1 };
        pub(in super::super) struct T { a: u8, b: Option<u8> } = T { a: 1, b: None }, T { a: 1, b: Some(2) };
    add_default "add a field with `#[serde(default)]`":
        pub(in super::super) struct T { a: u8 } = T { a: 1 };
        pub(in super::super) struct T { a: u8, #[serde(default)] b: u8 } = T { a: 1, b: 0 }, T { a: 1, b: 2 };
    add_needed "add a field without a default":
        pub(in super::super) struct T { a: u8 } = T { a: 1 };
        pub(in super::super) struct T { a: u8, b: u8 } = T { a: 1, b: 0 }, T { a: 1, b: 2 };
    remove_default "remove a field that had `#[serde(default)]`":
        pub(in super::super) struct T { a: u8, #[serde(default)] b: u8 } = T { a: 1, b: 0 };
        pub(in super::super) struct T { a: u8 } = T { a: 1 }, T { a: 1 };
    remove "remove a field that had no default":
        pub(in super::super) struct T { a: u8, b: u8 } = T { a: 1, b: 0 };
        pub(in super::super) struct T { a: u8 } = T { a: 1 }, T { a: 1 };
    rename "rename a field":
        pub(in super::super) struct T { a: u8 } = T { a: 1 };
        pub(in super::super) struct T { b: u8 } = T { b: 1 }, T { b: 1 };
    rename_alias "rename a field, with `#[serde(alias = \"..\")]`":
        pub(in super::super) struct T { a: u8 } = T { a: 1 };
        pub(in super::super) struct T { #[serde(alias = "a")] b: u8 } = T { b: 1 }, T { b: 1 };
    rename_in_code "rename a field in the code only, with `#[serde(rename = \"..\")]`":
        pub(in super::super) struct T { a: u8 } = T { a: 1 };
        pub(in super::super) struct T { #[serde(rename = "a")] b: u8 } = T { b: 1 }, T { b: 1 };
    reorder "reorder fields or variants":
        pub(in super::super) struct T { a: u8, b: Result<u8, bool> } = T { a: 1, b: Ok(2) };
        pub(in super::super) struct T { b: Result<u8, bool>, a: u8 } = T { a: 1, b: Ok(2) }, T { a: 1, b: Err(true) };
    widen "widen a number":
        pub(in super::super) struct T { a: u8 } = T { a: 1 };
        pub(in super::super) struct T { a: u64 } = T { a: 1 }, T { a: 1_000 };
    retype "change a type":
        pub(in super::super) struct T { a: u8 } = T { a: 1 };
        pub(in super::super) struct T { a: String } = T { a: "1".to_owned() }, T { a: String::new() };
    wrap "make a field optional":
        pub(in super::super) struct T { a: u8 } = T { a: 1 };
        pub(in super::super) struct T { a: Option<u8> } = T { a: Some(1) }, T { a: None };
    require "make an optional field required, if it is never missing or `None`":
        pub(in super::super) struct T { a: Option<u8> } = T { a: Some(1) };
        pub(in super::super) struct T { a: u8 } = T { a: 1 }, T { a: 2 };
    variant "add a variant":
        pub(in super::super) enum T { A } = T::A;
        pub(in super::super) enum T { B(u8), A } = T::A, T::B(1);
    variant_other "add a unit variant, if the old type has `#[serde(other)]`":
        pub(in super::super) enum T { A, #[serde(other)] Other } = T::A;
        pub(in super::super) enum T { A, B, #[serde(other)] Other } = T::A, T::B;
    variant_other_newtype "add a newtype variant, even if the old type has `#[serde(other)]`":
        pub(in super::super) enum T { A, #[serde(other)] Other } = T::A;
        pub(in super::super) enum T { A, B(u8), #[serde(other)] Other } = T::A, T::B(1);
    variant_other_fields "add a variant with fields, even if the old type has `#[serde(other)]`":
        pub(in super::super) enum T { A, #[serde(other)] Other } = T::A;
        pub(in super::super) enum T { A, B { b: u8 }, #[serde(other)] Other } = T::A, T::B { b: 1 };
    variant_removed "remove an unused variant":
        pub(in super::super) enum T { A, B(u8) } = T::A;
        pub(in super::super) enum T { A } = T::A, T::A;
}

#[test]
fn schema_evolution_table_matches_behavior() {
    let page = include_str!("../../../../docs/src/types.md");
    let header = "| Change | Streams | Group commands | Collection values | Stored state |";
    let documented: Vec<Vec<&str>> = page
        .lines()
        .skip_while(|line| *line != header)
        .skip(2)
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    let tested = rows();
    for row in &documented {
        let result = tested.iter().find(|tested| tested[0] == row[0]);
        let result = result.unwrap_or_else(|| panic!("no test for the row {:?}", row[0]));
        assert_eq!(row, result);
    }
    for [change, ..] in tested {
        let is_documented = documented.iter().any(|row| row[0] == change);
        assert!(is_documented, "the book has no row {change:?}");
    }
}
