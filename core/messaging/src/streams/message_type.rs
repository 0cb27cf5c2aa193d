//! The names with which the ends of a default stream compare their message types.

use serde::{Deserialize, Serialize};
use smalti_base::id::Digest;
use smalti_base::text::{DisplayText, escape_within};

use super::SubscriptionRefusal;
use crate::datum::{Datum, has_derived_id};

/// The number of bytes after which a name is abbreviated.
const NAME_LEN_MAX: usize = 256;

/// The crates whose module paths are omitted, because Rust releases move their types.
const STANDARD_CRATES: [&str; 3] = ["std", "core", "alloc"];

/// The full name of a message type, such as `Vec<shop::orders::Order>`.
///
/// Nodes of different releases compare these names, so their form is part of the wire format. A
/// peer's name is escaped and truncated when it is decoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageType(DisplayText);

impl MessageType {
    /// Returns the name that an end of the default stream of `D` must compare, or `None` if `D` has
    /// chosen its stream id.
    #[must_use]
    pub fn of_default_stream<D: Datum>() -> Option<Self> {
        has_derived_id::<D>().then(|| Self::new(std::any::type_name::<D>()))
    }

    /// Creates the name from a result of [`std::any::type_name`].
    pub(super) fn new(type_name: &str) -> Self {
        let name = strip_standard_paths(type_name);
        let shown = escape_within(&name, NAME_LEN_MAX);
        if shown == name {
            return Self(name.into());
        }
        // Safety: long names can differ only in the part that is omitted.
        let digest = Digest::of("name of a message type", &[name.as_bytes()]);
        Self(format!("{shown}#{digest}").into())
    }

    /// Checks that a producer of this type may serve a consumer of the type `consumed`.
    pub(super) fn admit(&self, consumed: &Self) -> Result<(), SubscriptionRefusal> {
        if self == consumed {
            return Ok(());
        }
        Err(SubscriptionRefusal::TypeDiffers {
            produced: self.0.clone(),
            consumed: consumed.0.clone(),
        })
    }
}

/// Replaces each path that starts with one of the [`STANDARD_CRATES`] with its last segment.
fn strip_standard_paths(name: &str) -> String {
    let ends_path = |char: char| char.is_ascii() && !char.is_alphanumeric() && !"_:".contains(char);
    let paths = name.split_inclusive(ends_path);
    let shortened = paths.map(
        |path| match (path.split_once("::"), path.rsplit_once("::")) {
            (Some((root, _)), Some((_, last))) if STANDARD_CRATES.contains(&root) => last,
            _ => path,
        },
    );
    shortened.collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use smalti_base::{text, wire};

    use super::*;
    use crate::datum::Raw;

    #[test]
    fn only_the_paths_of_the_standard_library_are_omitted() {
        for (full, compared) in [
            ("u64", "u64"),
            ("shop::core::Order", "shop::core::Order"),
            ("stdx::Order", "stdx::Order"),
            ("größe_std::Order", "größe_std::Order"),
            (
                "alloc::vec::Vec<(a::B, [core::option::Option<c::D>; 2])>",
                "Vec<(a::B, [Option<c::D>; 2])>",
            ),
            ("a::{{closure}}::core::B", "a::{{closure}}::core::B"),
            (
                "<a::B as core::ops::drop::Drop>::drop::C",
                "<a::B as Drop>::drop::C",
            ),
        ] {
            assert_eq!(MessageType::new(full).0, compared);
        }
    }

    /// A node refuses the nodes of earlier releases if one of these names changes.
    #[test]
    fn the_names_of_common_types_are_stable() {
        fn name<D: Datum>() -> DisplayText {
            MessageType::of_default_stream::<D>().unwrap().0
        }
        assert_eq!(name::<Raw>(), "smalti_messaging::datum::Raw");
        assert_eq!(
            name::<BTreeMap<String, Vec<u8>>>(),
            "BTreeMap<String, Vec<u8>>"
        );
    }

    #[test]
    fn long_names_are_abbreviated_and_remain_distinct() {
        let long = |last| MessageType::new(&format!("{}::{last}", "a".repeat(5_000)));
        assert_eq!(long("A").admit(&long("A")), Ok(()));
        assert!(long("A").admit(&long("B")).is_err());
        assert!(long("A").0.len() <= NAME_LEN_MAX + 65);
        let sent = wire::encode(&long("A")).unwrap();
        assert_eq!(wire::decode::<MessageType>(&sent).unwrap(), long("A"));
    }

    #[test]
    fn the_name_of_a_peer_is_escaped_and_bounded() {
        let sent = wire::encode(&"a\n\u{1b}".repeat(1_000)).unwrap();
        let received: MessageType = wire::decode(&sent).unwrap();
        assert!(received.0.len() <= text::LEN_MAX);
        let refusal = MessageType::new("a::B").admit(&received).unwrap_err();
        assert!(!refusal.to_string().contains(char::is_control));
    }
}
