//! The name under which a collection is opened.

use smalti_base::id::{Digest, StoreId};
use smalti_base::text::Name;

/// The name or the id of a collection, a log or a set of leases, which a builder accepts.
///
/// A name has at most 100 bytes, and opening fails with
/// [`InvalidInput`](crate::ErrorKind::InvalidInput) otherwise. [Hosts](crate::Network::host) find a
/// collection by its name, which a [`StoreId`] does not always [retain](StoreId::name). Pass a name
/// that is built at run time as a string.
///
/// A derived id has no name, and neither has one that a process converts after 65,536 other names.
/// No node hosts such a collection, so it is reported as under-replicated.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network, tenant: u32) -> Result<(), smalti::Error> {
/// use smalti::collections::Map;
///
/// let settings = Map::<String, String>::writer(&network, format!("tenant/{tenant}")).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct CollectionName {
    pub(crate) id: StoreId,
    /// `None` for an id whose name is unknown.
    pub(super) text: Option<Name>,
}

impl CollectionName {
    /// Converts a name that a peer has reported, which must not fill the table of names.
    ///
    /// # Panics
    /// Panics if `name` is too long for [`StoreId::named`].
    pub(crate) fn without_interning(name: &str) -> Self {
        Self {
            id: StoreId::named(name),
            text: Some(name.into()),
        }
    }
}

impl From<StoreId> for CollectionName {
    fn from(id: StoreId) -> Self {
        let text = id.name().map(Name::from);
        Self { id, text }
    }
}

impl From<Digest> for CollectionName {
    fn from(digest: Digest) -> Self {
        StoreId::from(digest).into()
    }
}

impl From<&str> for CollectionName {
    fn from(name: &str) -> Self {
        Self {
            id: name.into(),
            text: Some(name.into()),
        }
    }
}

impl From<String> for CollectionName {
    fn from(name: String) -> Self {
        name.as_str().into()
    }
}

impl From<&String> for CollectionName {
    fn from(name: &String) -> Self {
        name.as_str().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table of names belongs to the process, so a test must not fill it. It never retains a
    /// name of this length either.
    #[test]
    fn a_name_does_not_depend_on_the_table_of_names() {
        let text = "x".repeat(101);
        let name = CollectionName::from(&text);
        assert_eq!(name.id.name(), None);
        assert_eq!(name.text.as_deref(), Some(text.as_str()));
    }
}
