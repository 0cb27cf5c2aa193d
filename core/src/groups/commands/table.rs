//! The table of the book that says what becomes of a type that changes: each cell is found out here.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::schema::{Schema, TypeInfo, decode_as, fit};
use smalti_base::{unique_id, wire};
use smalti_consensus::ApplyContext;

use super::tests::{read_by, set_voter, written};
use super::{Incompatible, Writer};
use crate::groups::{Serialized, Snapshot as _, StateMachine};

/// A type that travels, before or after a change.
trait Item: Serialize + DeserializeOwned + Send + 'static {
    /// A value that says no more than the other version can.
    fn plain() -> Self;
    /// A value that uses what is new.
    fn novel() -> Self;
}

/// Executes items.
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

/// Whether `R` reads what `W` has written.
fn reads<W: Item, R: Item>(value: &W) -> bool {
    decode_as::<R>(&wire::encode(value).unwrap(), Schema::of::<W>()).is_ok()
}

/// Whether a node of version `W` executes a command while a voter of version `R` is there, and the voter reads it.
fn executes<W: Item, R: Item>(value: &W) -> bool {
    let [own, theirs] = [Writer::of::<Machine<W>>(), Writer::of::<Machine<R>>()];
    set_voter(&own, &theirs);
    match written(&own, value) {
        Ok(written) => read_by::<Machine<R>>(&written),
        Err(Incompatible::For(..)) => false,
        Err(Incompatible::Unencodable(error)) => panic!("{error}"),
    }
}

/// Whether a node of version `W` writes a value to a collection while a voter of version `R` is there, which reads it.
fn keeps<W: Item, R: Item>(value: &W) -> bool {
    let [own, theirs] = [TypeInfo::of::<W>(), TypeInfo::of::<R>()].map(Writer::of_values);
    set_voter(&own, &theirs);
    let value_bytes = wire::encode(value).unwrap();
    let judged = own.judge(
        Schema::of::<W>(),
        &[&value_bytes[..]].into_iter(),
        &std::iter::empty(),
    );
    assert!(judged.is_err() || reads::<W, R>(value));
    judged.is_ok()
}

/// Whether a node of version `R` restores the state of one of version `W`.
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
        (true, [true, true]) => "read by both versions",
        (true, [true, false]) => "read by both; old consumers miss new values",
        (true, [false, _]) => "new consumers read old messages",
        (false, [true, _]) => "old consumers read new messages",
        (false, _) => "neither reads the other",
    }
}

fn commands<Old: Item, New: Item>() -> &'static str {
    let of_old = executes::<Old, New>(&Old::plain());
    let of_new = [New::plain(), New::novel()].map(|value| executes::<New, Old>(&value));
    // What is in the log already.
    let joins = reads::<Old, New>(&Old::plain());
    match (of_old, of_new) {
        _ if !joins => "new nodes cannot join",
        (true, [true, true]) => "executed",
        (true, [true, false]) => "executed; new values once all voters know them",
        (true, [false, _]) => "refused on new nodes until all voters are new",
        (false, _) => "refused while there are voters of both versions",
    }
}

fn collections<Old: Item, New: Item>() -> &'static str {
    let of_old = keeps::<Old, New>(&Old::plain());
    let of_new = [New::plain(), New::novel()].map(|value| keeps::<New, Old>(&value));
    // What is in it already.
    let opens = reads::<Old, New>(&Old::plain());
    match (of_old, of_new) {
        _ if !opens => "new nodes cannot open it",
        (true, [true, true]) => "read by both versions",
        (true, [true, false]) => "read by both; new values once all voters know them",
        (true, [false, _]) => "written by old nodes until all voters are new",
        (false, _) => "refused while there are voters of both versions",
    }
}

fn state<Old: Item, New: Item>() -> &'static str {
    let back = [New::plain(), New::novel()].map(restores::<New, Old>);
    match (restores::<Old, New>(Old::plain()), back) {
        (true, [true, true]) => "read, also by old nodes",
        (true, [true, false]) => "read; no way back from new values",
        (true, [false, _]) => "read; no way back",
        (false, _) => "refused, and left as it is",
    }
}

/// A row for each change: the types before and after it, with a value that both can have, and one that uses what is new.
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
    rename_in_code "rename a field in the code alone, with `#[serde(rename = \"..\")]`":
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
    variant_removed "remove a variant that nobody has written":
        pub(in super::super) enum T { A, B(u8) } = T::A;
        pub(in super::super) enum T { A } = T::A, T::A;
}

#[test]
fn the_book_says_what_becomes_of_each_change() {
    let page = include_str!("../../../../docs/src/types.md");
    let header = "| change | streams | commands of groups | values of collections | stored state |";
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
