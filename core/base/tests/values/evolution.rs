//! Checks the book's table of type changes.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_base::value::{decode, is_lossless};

use crate::encoded;

/// Returns the cell that describes how `R` decodes `value`.
fn cell<R: Serialize + DeserializeOwned>(value: &impl Serialize) -> &'static str {
    let bytes = encoded(value);
    match decode::<R>(&bytes) {
        Ok(decoded) if is_lossless(&bytes, &decoded) => "complete",
        Ok(_) => "partial",
        Err(_) => "error",
    }
}

/// Defines one row per change: the old and the new type, a value that both can represent, and a
/// value that uses the change.
macro_rules! changes {
    ($($module:ident $change:literal: $old:item = $old_value:expr;
        $new:item = $plain:expr, $novel:expr;)*) => {
        $(mod $module {
            pub(super) mod old {
                use super::super::*;
                #[derive(Serialize, Deserialize)]
                $old
                pub(crate) fn value() -> T { $old_value }
            }
            pub(super) mod new {
                use super::super::*;
                #[derive(Serialize, Deserialize)]
                $new
                pub(crate) fn plain() -> T { $plain }
                pub(crate) fn novel() -> T { $novel }
            }
        })*

        fn rows() -> Vec<[&'static str; 4]> {
            vec![$([
                $change,
                cell::<$module::new::T>(&$module::old::value()),
                cell::<$module::old::T>(&$module::new::plain()),
                cell::<$module::old::T>(&$module::new::novel()),
            ]),*]
        }
    };
}

changes! {
    add_option "add a field of type `Option`":
        pub(crate) struct T { a: u8 } = T { a: 1 };
        pub(crate) struct T { a: u8, b: Option<u8> } = T { a: 1, b: None }, T { a: 1, b: Some(2) };
    add_default "add a field with `#[serde(default)]`":
        pub(crate) struct T { a: u8 } = T { a: 1 };
        pub(crate) struct T { a: u8, #[serde(default)] b: u8 } = T { a: 1, b: 0 }, T { a: 1, b: 2 };
    add_needed "add a field without a default":
        pub(crate) struct T { a: u8 } = T { a: 1 };
        pub(crate) struct T { a: u8, b: u8 } = T { a: 1, b: 0 }, T { a: 1, b: 2 };
    remove_default "remove a field that had `#[serde(default)]`":
        pub(crate) struct T { a: u8, #[serde(default)] b: u8 } = T { a: 1, b: 0 };
        pub(crate) struct T { a: u8 } = T { a: 1 }, T { a: 1 };
    remove "remove a field that had no default":
        pub(crate) struct T { a: u8, b: u8 } = T { a: 1, b: 0 };
        pub(crate) struct T { a: u8 } = T { a: 1 }, T { a: 1 };
    rename "rename a field":
        pub(crate) struct T { a: u8 } = T { a: 1 };
        pub(crate) struct T { b: u8 } = T { b: 1 }, T { b: 1 };
    rename_alias "rename a field, with `#[serde(alias = \"..\")]`":
        pub(crate) struct T { a: u8 } = T { a: 1 };
        pub(crate) struct T { #[serde(alias = "a")] b: u8 } = T { b: 1 }, T { b: 1 };
    rename_in_code "rename a field in the code only, with `#[serde(rename = \"..\")]`":
        pub(crate) struct T { a: u8 } = T { a: 1 };
        pub(crate) struct T { #[serde(rename = "a")] b: u8 } = T { b: 1 }, T { b: 1 };
    reorder "reorder fields or variants":
        pub(crate) struct T { a: u8, b: Result<u8, bool> } = T { a: 1, b: Ok(2) };
        pub(crate) struct T { b: Result<u8, bool>, a: u8 } = T { a: 1, b: Ok(2) }, T { a: 1, b: Err(true) };
    widen "widen a number":
        pub(crate) struct T { a: u8 } = T { a: 1 };
        pub(crate) struct T { a: u64 } = T { a: 1 }, T { a: 1_000 };
    retype "change a type":
        pub(crate) struct T { a: u8 } = T { a: 1 };
        pub(crate) struct T { a: String } = T { a: "1".to_owned() }, T { a: String::new() };
    wrap "make a field optional":
        pub(crate) struct T { a: u8 } = T { a: 1 };
        pub(crate) struct T { a: Option<u8> } = T { a: Some(1) }, T { a: None };
    require "make an optional field required, if it is never missing or `None`":
        pub(crate) struct T { a: Option<u8> } = T { a: Some(1) };
        pub(crate) struct T { a: u8 } = T { a: 1 }, T { a: 2 };
    variant "add a variant":
        pub(crate) enum T { A } = T::A;
        pub(crate) enum T { B(u8), A } = T::A, T::B(1);
    variant_other "add a unit variant, if the old type has `#[serde(other)]`":
        pub(crate) enum T { A, #[serde(other)] Other } = T::A;
        pub(crate) enum T { A, B, #[serde(other)] Other } = T::A, T::B;
    variant_other_newtype "add a newtype variant, even if the old type has `#[serde(other)]`":
        pub(crate) enum T { A, #[serde(other)] Other } = T::A;
        pub(crate) enum T { A, B(u8), #[serde(other)] Other } = T::A, T::B(1);
    variant_other_fields "add a variant with fields, even if the old type has `#[serde(other)]`":
        pub(crate) enum T { A, #[serde(other)] Other } = T::A;
        pub(crate) enum T { A, B { b: u8 }, #[serde(other)] Other } = T::A, T::B { b: 1 };
    variant_removed "remove an unused variant":
        pub(crate) enum T { A, B(u8) } = T::A;
        pub(crate) enum T { A } = T::A, T::A;
}

#[test]
fn schema_evolution_table_matches_behavior() {
    let documented: Vec<Vec<&str>> = include_str!("../../../../docs/src/types.md")
        .lines()
        .skip_while(|line| !line.starts_with("| Change |"))
        .skip(2)
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    assert_eq!(documented, rows());
}
