//! Macros that generate the constructors and write methods of all kinds of collections.

/// Adds the constructors to a kind of collection.
///
/// The literals are the type name, the type arguments and the collection id that the examples use.
macro_rules! roles {
    ([$($generics:tt)*] $collection:ty, $kind:literal, $types:literal, $id:literal) => {
        impl<$($generics)*> $collection {
            /// Returns a builder for the collection `id`. Use the builder to set a configuration,
            /// or to wait until this node has caught up.
            ///
            /// # Examples
            /// ```no_run
            /// # async fn example(network: smalti::Network)
            /// # -> Result<(), Box<dyn std::error::Error>> {
            #[doc = concat!("use smalti::collections::", $kind, ";")]
            ///
            #[doc = concat!(
                "let builder = ", $kind, "::<", $types, ">::builder(&network, \"", $id, "\");"
            )]
            #[doc = concat!("let ", $id, " = builder.online_writer().await?;")]
            /// # Ok(()) }
            /// ```
            pub fn builder(
                network: &crate::Network,
                id: impl Into<crate::collections::CollectionName>,
            ) -> crate::collections::CollectionBuilder<'_, Self> {
                crate::collections::CollectionBuilder::new(network, id.into())
            }

            /// Opens the collection `id` for reading and writing, with the default configuration.
            ///
            /// The contents may be incomplete until the writer is
            /// [online](crate::groups::GroupConditions::online).
            ///
            /// # Errors
            /// Fails if this node uses the collection with other types or settings, or has shut
            /// down.
            ///
            /// # Cancel safety
            /// If the future is dropped, the collection can be opened again immediately.
            ///
            /// # Examples
            /// ```no_run
            /// # async fn example(network: smalti::Network)
            /// # -> Result<(), Box<dyn std::error::Error>> {
            #[doc = concat!("use smalti::collections::", $kind, ";")]
            ///
            #[doc = concat!(
                "let ", $id, " = ", $kind, "::<", $types, ">::writer(&network, \"", $id,
                "\").await?;"
            )]
            #[doc = concat!($id, ".online().await?;")]
            /// # Ok(()) }
            /// ```
            pub async fn writer(
                network: &crate::Network,
                id: impl Into<crate::collections::CollectionName>,
            ) -> Result<crate::collections::Writer<Self>, crate::Error> {
                Self::builder(network, id).writer().await
            }

            /// Opens the collection `id` for reading, with the default configuration.
            ///
            /// The contents may be incomplete until the reader is
            /// [online](crate::groups::GroupConditions::online). A reader never votes.
            ///
            /// # Errors
            /// Fails if this node uses the collection with other types or settings, or has shut
            /// down.
            ///
            /// # Cancel safety
            /// If the future is dropped, the collection can be opened again immediately.
            ///
            /// # Examples
            /// ```no_run
            /// # async fn example(network: smalti::Network)
            /// # -> Result<(), Box<dyn std::error::Error>> {
            #[doc = concat!("use smalti::collections::", $kind, ";")]
            ///
            #[doc = concat!(
                "let ", $id, " = ", $kind, "::<", $types, ">::reader(&network, \"", $id,
                "\").await?;"
            )]
            #[doc = concat!($id, ".online().await?;")]
            /// # Ok(()) }
            /// ```
            pub async fn reader(
                network: &crate::Network,
                id: impl Into<crate::collections::CollectionName>,
            ) -> Result<crate::collections::Reader<Self>, crate::Error> {
                Self::builder(network, id).reader().await
            }
        }
    };
}

/// Defines two methods for each operation. The `Batch` method adds the operation to a batch, and
/// the `Writer` method commits the operation on its own. Both methods share the doc comment, and
/// the `writer` and `batch` blocks contain their examples.
///
/// In each signature, `as` is followed by the return type of the `Writer` method, and then by the
/// function in the `handle` module that extracts the returned value.
macro_rules! operations {
    ([$($generics:tt)*] $collection:ty, [$($any:ident)?] $handle:ty {
        $(
            $(#[$doc:meta])*
            writer { $(#[$writer_example:meta])* }
            batch { $(#[$batch_example:meta])* }
            fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty
                $(as $layout:ty)? => $given:ty, $give:ident = $operation:expr;
        )*
    }) => {
        impl<$($generics)*> crate::collections::kinds::Batch<$collection> {
            $(
                $(#[$doc])*
                ///
                $(#[$batch_example])*
                pub fn $name(&mut self, $($argument: $type),*) -> crate::collections::kinds::ResultIndex<$result> {
                    self.push::<crate::collections::roles::layout!($result $(as $layout)?)>(&$operation)
                }
            )*
        }

        impl<$($generics)*, $($any)?> crate::collections::handle::Writer<$collection, $handle> {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                /// Fails under the same conditions as [`commit`](Self::commit). The write may have
                /// been applied unless the error [is a
                /// rejection](crate::collections::WriteError::may_have_applied).
                ///
                /// # Cancel safety
                /// If the future is dropped, the write may still be applied, at most once.
                ///
                $(#[$writer_example])*
                pub async fn $name(&self, $($argument: $type),*) -> $given {
                    let mut batch = crate::collections::kinds::Batch::<$collection>::new();
                    let result = batch.$name($($argument),*);
                    let committed = self.access.commit(stringify!($name), batch.operations);
                    crate::collections::handle::$give(committed.await, &result)
                }
            )*
        }
    };
}

/// Defines unconditional [`operations`]. With `members`, clients lack the methods.
macro_rules! writes {
    (members [$($generics:tt)*] $collection:ty { $($body:tt)* }) => {
        writes!([$($generics)*] $collection, [] crate::collections::Reader<$collection> { $($body)* });
    };
    ([$($generics:tt)*] $collection:ty { $($body:tt)* }) => {
        writes!([$($generics)*] $collection, [A] A { $($body)* });
    };
    ([$($generics:tt)*] $collection:ty, [$($any:ident)?] $handle:ty {
        $(
            $(#[$doc:meta])*
            writer { $(#[$writer_example:meta])* }
            batch { $(#[$batch_example:meta])* }
            fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty
                $(as $layout:ty)? = $operation:expr;
        )*
    }) => {
        crate::collections::roles::operations!([$($generics)*] $collection, [$($any)?] $handle {
            $(
                $(#[$doc])*
                writer { $(#[$writer_example])* }
                batch { $(#[$batch_example])* }
                fn $name($($argument: $type),*) -> $result $(as $layout)?
                    => crate::collections::handle::Written<$collection, $result>, only = $operation;
            )*
        });
    };
}

/// Defines conditional [`operations`]. A mismatch is reported as a nested `Err`, so that the
/// compiler warns a caller that ignores the result.
macro_rules! exchanges {
    ([$($generics:tt)*] $collection:ty {
        $(
            $(#[$doc:meta])*
            writer { $(#[$writer_example:meta])* }
            batch { $(#[$batch_example:meta])* }
            fn $name:ident($($argument:ident: $type:ty),*) -> Result<$won:ty, $lost:ty>
                $(as $layout:ty)? = $operation:expr;
        )*
    }) => {
        crate::collections::roles::operations!([$($generics)*] $collection, [A] A {
            $(
                $(#[$doc])*
                writer { $(#[$writer_example])* }
                batch { $(#[$batch_example])* }
                fn $name($($argument: $type),*) -> Result<$won, $lost> $(as $layout)?
                    => crate::collections::handle::Exchanged<$collection, $won, $lost>, exchanged = $operation;
            )*
        });
    };
}

/// Selects the layout of a reply. A result without elements is its own layout.
macro_rules! layout {
    ($result:ty) => {
        $result
    };
    ($result:ty as $layout:ty) => {
        $layout
    };
}

pub(super) use exchanges;
pub(super) use layout;
pub(super) use operations;
pub(super) use roles;
pub(super) use writes;
