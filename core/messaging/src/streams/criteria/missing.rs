//! Finds the fields that criteria compare but messages lack, which are usually misspelled.

use std::collections::{BTreeMap, BTreeSet};

use super::{Comparison, Criteria, STEPS_MAX, Step};
use crate::datum::Datum;

/// The fields that the criteria of one producer compare. Each field is checked only until a message
/// has it or it has been reported. At most [`STEPS_MAX`] fields are checked.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct MissingFields {
    known: BTreeSet<String>,
    /// The test for each field that no message has had, and whether a message has lacked it.
    unseen: BTreeMap<String, (Criteria, bool)>,
}

impl MissingFields {
    /// Adds the fields of `criteria`, except for those that it only tests for existence.
    pub fn add(&mut self, criteria: &Criteria) {
        for step in &criteria.steps {
            if let Step::Compare { path, comparison } = step
                && *comparison != Comparison::Exists
                && self.known.len() < STEPS_MAX
            {
                let name = path.join(".");
                if self.known.insert(name.clone()) {
                    let exists = Criteria::field(&name).exists();
                    self.unseen.insert(name, (exists, false));
                }
            }
        }
    }

    /// Checks a message, and returns whether it is the first to lack one of the fields.
    pub fn observe(&mut self, message: &impl Datum) -> bool {
        let mut is_first = false;
        self.unseen.retain(|_, (exists, was_lacking)| {
            let is_lacking = !exists.matches(message);
            is_first |= is_lacking && !std::mem::replace(was_lacking, true);
            is_lacking
        });
        is_first
    }

    /// Returns the fields that all messages have lacked so far.
    #[must_use]
    pub fn lacking(&self) -> Vec<String> {
        let lacking = self
            .unseen
            .iter()
            .filter(|(_, (_, was_lacking))| *was_lacking);
        lacking.map(|(name, _)| name.clone()).collect()
    }

    /// Stops checking a field, and returns whether no message has had it.
    pub fn remove(&mut self, name: &str) -> bool {
        self.unseen.remove(name).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_lacking_until_one_message_has_it() {
        let field = Criteria::field;
        let criteria = field("Ok").is(1) | field("Err").is(1) | field("Eror").is(1);
        let mut fields = MissingFields::default();
        fields.add(&(criteria.clone() & field("optional").exists()));
        assert!(fields.lacking().is_empty());
        assert!(fields.observe(&Ok::<u8, u8>(2)));
        assert_eq!(fields.lacking(), ["Eror", "Err"]);
        assert!(!fields.observe(&Err::<u8, u8>(2)));
        assert!(fields.remove("Eror") && !fields.remove("Err"));
        fields.add(&criteria);
        assert!(!fields.observe(&Ok::<u8, u8>(2)));
    }
}
