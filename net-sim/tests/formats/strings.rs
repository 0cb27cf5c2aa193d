//! Checks the types of the strings in all messages and records.

use std::collections::BTreeSet;

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_consensus::testing::{Format, FormatVisitor};
use smalti_core::admin::Inspection;
use smalti_core::testing::visit_formats;

use crate::sampler::{OpenFields, find_open_fields};

/// The identifiers and data that are plain strings. Code that prints one must escape it.
const PLAIN_STRINGS: &[&str] = &[
    "Call.metadata",
    "ClaimRequest.group",
    "Content.name",
    "Export.name",
    "GroupDescriptor.name",
    "LogOperation::Control",
    "LogQuery::Available",
    "LogQuery::BlockingKey",
    "LogQuery::DeadLetters",
    "LogQuery::NextSequence",
    "LogQuery::Status",
    "LogState.groups",
    "LogState.producers",
    "ProducerSequence.producer",
    "Record.name",
    "Release::Unreadable",
    "Release::Unreceived",
    "Statement.name",
    "Step::Compare.path",
    "StoredTable.last_ids",
    "ValueKind::Text",
    "log availability",
];

impl FormatVisitor for OpenFields {
    fn visit<T: Serialize + DeserializeOwned>(&mut self, _: Format, name: &str) {
        find_open_fields::<T>(name, self);
    }
}

#[test]
fn each_string_is_safe_to_print_or_is_listed() {
    let mut fields = OpenFields::default();
    visit_formats(&mut fields);
    assert_eq!(
        BTreeSet::from_iter(fields.strings.iter().map(String::as_str)),
        BTreeSet::from_iter(PLAIN_STRINGS.iter().copied()),
        "use `DisplayText` for a string that is only displayed, and `Name` for a name"
    );
}

#[test]
fn an_inspection_has_no_field_for_keys_or_values() {
    let mut fields = OpenFields::default();
    find_open_fields::<Inspection>("inspection", &mut fields);
    assert_eq!(fields, OpenFields::default());
}
