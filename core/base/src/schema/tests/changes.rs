//! Schema evolution tests. Each case is one change to a type, with the results of decoding in both
//! directions.
//!
//! The book has the corresponding table for streams, commands and collections.

use std::fmt::Debug;

use super::read;

fn to_text(read: Result<impl Debug, String>) -> String {
    read.map_or_else(|error| error, |value| format!("{value:?}"))
}

macro_rules! changes {
    ($(
        $name:ident {
            old { $($old:item)* } $old_value:expr, read by the new type: $by_new:expr;
            new { $($new:item)* } $new_value:expr, read by the old type: $by_old:expr;
        }
    )*) => {$(
        #[test]
        fn $name() {
            #[allow(unreachable_pub)]
            mod old {
                $(#[derive(Debug, serde::Serialize, serde::Deserialize)] $old)*
                pub(super) fn value() -> Order { $old_value }
            }
            #[allow(unreachable_pub)]
            mod new {
                $(#[derive(Debug, serde::Serialize, serde::Deserialize)] $new)*
                pub(super) fn value() -> Order { $new_value }
            }
            assert_eq!(to_text(read::<new::Order, _>(&old::value())), $by_new);
            assert_eq!(to_text(read::<old::Order, _>(&new::value())), $by_old);
        }
    )*};
}

changes! {
    field_added_with_default {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "Order { id: 7, count: 0 }";
        new { pub struct Order { id: u32, #[serde(default)] count: u32 } }
        Order { id: 7, count: 2 }, read by the old type: "Order { id: 7 }";
    }
    field_added_as_option {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "Order { id: 7, count: None }";
        new { pub struct Order { id: u32, count: Option<u32> } }
        Order { id: 7, count: Some(2) }, read by the old type: "Order { id: 7 }";
    }
    field_added_and_needed {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "`Order.count`: missing there, needed here";
        new { pub struct Order { id: u32, count: u32 } }
        Order { id: 7, count: 2 }, read by the old type: "Order { id: 7 }";
    }
    field_removed {
        old { pub struct Order { id: u32, count: u32 } }
        Order { id: 7, count: 2 }, read by the new type: "Order { id: 7 }";
        new { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the old type: "`Order.count`: missing there, needed here";
    }
    field_renamed {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "`Order.number`: missing there, needed here";
        new { pub struct Order { number: u32 } }
        Order { number: 7 }, read by the old type: "`Order.id`: missing there, needed here";
    }
    field_renamed_with_alias {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "Order { number: 7 }";
        new { pub struct Order { #[serde(alias = "id")] number: u32 } }
        Order { number: 7 }, read by the old type: "`Order.id`: missing there, needed here";
    }
    field_renamed_in_rust_alone {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "Order { number: 7 }";
        new { pub struct Order { #[serde(rename = "id")] number: u32 } }
        Order { number: 7 }, read by the old type: "Order { id: 7 }";
    }
    fields_reordered {
        old { pub struct Order { id: u32, count: u32 } }
        Order { id: 7, count: 2 }, read by the new type: "Order { count: 2, id: 7 }";
        new { pub struct Order { count: u32, id: u32 } }
        Order { id: 7, count: 2 }, read by the old type: "Order { id: 7, count: 2 }";
    }
    integer_widened {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "Order { id: 7 }";
        new { pub struct Order { id: u64 } }
        Order { id: 7 }, read by the old type: "Order { id: 7 }";
    }
    integer_too_large {
        old { pub struct Order { id: u64 } }
        Order { id: 300 }, read by the new type: "`Order.id`: invalid value: integer `300`, expected u8";
        new { pub struct Order { id: u8 } }
        Order { id: 7 }, read by the old type: "Order { id: 7 }";
    }
    integer_to_string {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "`Order.id`: u32 there, String here";
        new { pub struct Order { id: String } }
        Order { id: "7".to_owned() }, read by the old type: "`Order.id`: String there, u32 here";
    }
    wrapped_in_option {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "Order { id: Some(7) }";
        new { pub struct Order { id: Option<u32> } }
        Order { id: Some(7) }, read by the old type: "Order { id: 7 }";
    }
    option_unwrapped {
        old { pub struct Order { id: Option<u32> } }
        Order { id: None }, read by the new type: "`Order.id`: nothing there, u32 here";
        new { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the old type: "Order { id: Some(7) }";
    }
    variant_added {
        old { pub enum Order { Market } }
        Order::Market, read by the new type: "Market";
        new { pub enum Order { Limit { price: u32 }, Market } }
        Order::Limit { price: 5 }, read by the old type: "`Order::Limit`: a variant there, unknown here";
    }
    variant_added_where_others_are_known {
        old { pub enum Order { Market, #[serde(other)] Unknown } }
        Order::Market, read by the new type: "Market";
        new { pub enum Order { Market, Stop, #[serde(other)] Unknown } }
        Order::Stop, read by the old type: "Unknown";
    }
    variant_with_fields_added_where_others_are_known {
        old { pub enum Order { Market, #[serde(other)] Unknown } }
        Order::Market, read by the new type: "Market";
        new { pub enum Order { Market, Limit { price: u32 }, #[serde(other)] Unknown } }
        Order::Limit { price: 5 }, read by the old type: "`Order::Limit`: named fields there, () here";
    }
    variant_removed {
        old { pub enum Order { Market, Stop } }
        Order::Stop, read by the new type: "`Order::Stop`: a variant there, unknown here";
        new { pub enum Order { Market } }
        Order::Market, read by the old type: "Market";
    }
    variant_renamed_with_alias {
        old { pub enum Order { Stop } }
        Order::Stop, read by the new type: "Halt";
        new { pub enum Order { #[serde(alias = "Stop")] Halt } }
        Order::Halt, read by the old type: "`Order::Halt`: a variant there, unknown here";
    }
    variants_reordered {
        old { pub enum Order { Market, Limit(u32) } }
        Order::Limit(5), read by the new type: "Limit(5)";
        new { pub enum Order { Limit(u32), Market } }
        Order::Market, read by the old type: "Market";
    }
    newtype_around_a_value {
        old { pub struct Order { id: u32 } }
        Order { id: 7 }, read by the new type: "Order { id: Id(7) }";
        new { pub struct Order { id: Id } pub struct Id(u32); }
        Order { id: Id(7) }, read by the old type: "Order { id: 7 }";
    }
    struct_to_map {
        old { pub struct Order { counts: Counts } pub struct Counts { a: u32 } }
        Order { counts: Counts { a: 1 } }, read by the new type: "Order { counts: {\"a\": 1} }";
        new { pub struct Order { counts: std::collections::BTreeMap<String, u32> } }
        Order { counts: [("a".to_owned(), 1)].into() }, read by the old type: "Order { counts: Counts { a: 1 } }";
    }
    map_without_a_key_to_struct {
        old { pub struct Order { counts: std::collections::BTreeMap<String, u32> } }
        Order { counts: [].into() }, read by the new type: "`Order.counts.a`: missing there, needed here";
        new { pub struct Order { counts: Counts } pub struct Counts { a: u32 } }
        Order { counts: Counts { a: 1 } }, read by the old type: "Order { counts: {\"a\": 1} }";
    }
    sequence_to_array {
        old { pub struct Order { counts: Vec<u32> } }
        Order { counts: vec![1, 2] }, read by the new type: "Order { counts: [1, 2] }";
        new { pub struct Order { counts: [u32; 2] } }
        Order { counts: [1, 2] }, read by the old type: "Order { counts: [1, 2] }";
    }
    sequence_to_array_of_another_length {
        old { pub struct Order { counts: Vec<u32> } }
        Order { counts: vec![1, 2, 3] }, read by the new type: "`Order.counts`: a length of 3 there, less here";
        new { pub struct Order { counts: [u32; 2] } }
        Order { counts: [1, 2] }, read by the old type: "Order { counts: [1, 2] }";
    }
}
