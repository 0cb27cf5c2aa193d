//! What is written for all kinds of collections alike.

/// Makes a kind of collection openable, in each role.
macro_rules! roles {
    ([$($generics:tt)*] $collection:ty) => {
        impl<$($generics)*> $collection {
            /// Opens the collection `id` to read and write it, as far as this node is concerned: its members find each
            /// other in the background. [`When::online`](crate::collections::When::online) tells.
            ///
            /// # Errors
            /// [`OpenError`](crate::collections::OpenError), for example where this node has it open already.
            pub async fn writer(
                network: &crate::Network,
                id: impl Into<smalti_base::id::StoreId>,
            ) -> Result<crate::collections::handle::Writer<Self>, crate::collections::error::OpenError> {
                use crate::collections::opened::Role;
                use crate::collections::opened::open;
                let opened = open::<Self>(network, id.into(), Default::default(), Role::Writer);
                Ok(crate::collections::handle::Writer::new(opened.await?))
            }

            /// [`writer`](Self::writer) with another configuration than the default one.
            ///
            /// # Errors
            /// [`OpenError`](crate::collections::OpenError).
            pub async fn writer_with_config(
                network: &crate::Network,
                id: impl Into<smalti_base::id::StoreId>,
                config: crate::collections::config::CollectionConfig,
            ) -> Result<crate::collections::handle::Writer<Self>, crate::collections::error::OpenError> {
                use crate::collections::opened::Role;
                use crate::collections::opened::open;
                let opened = open::<Self>(network, id.into(), config, Role::Writer);
                Ok(crate::collections::handle::Writer::new(opened.await?))
            }

            /// [`writer`](Self::writer), online: waits until this node has caught up.
            ///
            /// # Errors
            /// [`OpenError`](crate::collections::OpenError), for example where the collection has other keys.
            pub async fn online_writer(
                network: &crate::Network,
                id: impl Into<smalti_base::id::StoreId>,
            ) -> Result<crate::collections::handle::Writer<Self>, crate::collections::error::OpenError> {
                use crate::collections::opened::Role;
                use crate::collections::opened::open;
                let opened = open::<Self>(network, id.into(), Default::default(), Role::OnlineWriter);
                Ok(crate::collections::handle::Writer::new(opened.await?))
            }

            /// [`online_writer`](Self::online_writer) with another configuration than the default one.
            ///
            /// # Errors
            /// [`OpenError`](crate::collections::OpenError).
            pub async fn online_writer_with_config(
                network: &crate::Network,
                id: impl Into<smalti_base::id::StoreId>,
                config: crate::collections::config::CollectionConfig,
            ) -> Result<crate::collections::handle::Writer<Self>, crate::collections::error::OpenError> {
                use crate::collections::opened::Role;
                use crate::collections::opened::open;
                let opened = open::<Self>(network, id.into(), config, Role::OnlineWriter);
                Ok(crate::collections::handle::Writer::new(opened.await?))
            }

            /// Opens the collection `id` to read it: this node observes, and is never one of those who decide. Its
            /// members find each other in the background.
            ///
            /// # Errors
            /// [`OpenError`](crate::collections::OpenError), for example where this node has it open already.
            pub async fn reader(
                network: &crate::Network,
                id: impl Into<smalti_base::id::StoreId>,
            ) -> Result<crate::collections::handle::Reader<Self>, crate::collections::error::OpenError> {
                use crate::collections::opened::Role;
                use crate::collections::opened::open;
                let opened = open::<Self>(network, id.into(), Default::default(), Role::Reader);
                Ok(crate::collections::handle::Reader::new(opened.await?))
            }

            /// [`reader`](Self::reader) with another configuration than the default one.
            ///
            /// # Errors
            /// [`OpenError`](crate::collections::OpenError).
            pub async fn reader_with_config(
                network: &crate::Network,
                id: impl Into<smalti_base::id::StoreId>,
                config: crate::collections::config::CollectionConfig,
            ) -> Result<crate::collections::handle::Reader<Self>, crate::collections::error::OpenError> {
                use crate::collections::opened::Role;
                use crate::collections::opened::open;
                let opened = open::<Self>(network, id.into(), config, Role::Reader);
                Ok(crate::collections::handle::Reader::new(opened.await?))
            }

            /// [`reader`](Self::reader), online: waits until this node has caught up, which takes a writer.
            ///
            /// # Errors
            /// [`OpenError`](crate::collections::OpenError), for example where the collection has other keys.
            pub async fn online_reader(
                network: &crate::Network,
                id: impl Into<smalti_base::id::StoreId>,
            ) -> Result<crate::collections::handle::Reader<Self>, crate::collections::error::OpenError> {
                use crate::collections::opened::Role;
                use crate::collections::opened::open;
                let opened = open::<Self>(network, id.into(), Default::default(), Role::OnlineReader);
                Ok(crate::collections::handle::Reader::new(opened.await?))
            }

            /// [`online_reader`](Self::online_reader) with another configuration than the default one.
            ///
            /// # Errors
            /// [`OpenError`](crate::collections::OpenError).
            pub async fn online_reader_with_config(
                network: &crate::Network,
                id: impl Into<smalti_base::id::StoreId>,
                config: crate::collections::config::CollectionConfig,
            ) -> Result<crate::collections::handle::Reader<Self>, crate::collections::error::OpenError> {
                use crate::collections::opened::Role;
                use crate::collections::opened::open;
                let opened = open::<Self>(network, id.into(), config, Role::OnlineReader);
                Ok(crate::collections::handle::Reader::new(opened.await?))
            }
        }
    };
}

/// Makes operations methods: of batches, to which they are added, and of writers, who commit them alone. After `as` there is the type that writers are given,
/// and the function of `handle` that makes it.
macro_rules! operations {
    ([$($generics:tt)*] $collection:ty {
        $(
            $(#[$doc:meta])*
            fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty as $given:ty, $give:ident = $operation:expr;
        )*
    }) => {
        impl<$($generics)*> crate::collections::kinds::Batch<$collection> {
            $(
                $(#[$doc])*
                pub fn $name(&mut self, $($argument: $type),*) -> crate::collections::kinds::Ticket<$result> {
                    self.push(&$operation)
                }
            )*
        }

        impl<$($generics)*> crate::collections::handle::Writer<$collection> {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                /// [`WriteError`](crate::collections::WriteError).
                pub async fn $name(&self, $($argument: $type),*) -> $given {
                    let mut batch = crate::collections::kinds::Batch::<$collection>::new();
                    let ticket = batch.$name($($argument),*);
                    let committed = self.opened().commit(batch.operations);
                    crate::collections::handle::$give(committed.await, &ticket)
                }
            )*
        }
    };
}

/// Makes [`operations`] that are always carried out.
macro_rules! writes {
    ([$($generics:tt)*] $collection:ty {
        $(
            $(#[$doc:meta])*
            fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty = $operation:expr;
        )*
    }) => {
        crate::collections::roles::operations!([$($generics)*] $collection {
            $(
                $(#[$doc])*
                fn $name($($argument: $type),*) -> $result
                    as crate::collections::handle::Written<$collection, $result>, only = $operation;
            )*
        });
    };
}

/// Makes [`operations`] that change something only where it is as the caller expects. The loser is told by an `Err` of its own, so that the
/// compiler warns a caller that looks at neither.
macro_rules! exchanges {
    ([$($generics:tt)*] $collection:ty {
        $(
            $(#[$doc:meta])*
            fn $name:ident($($argument:ident: $type:ty),*) -> Result<$won:ty, $lost:ty> = $operation:expr;
        )*
    }) => {
        crate::collections::roles::operations!([$($generics)*] $collection {
            $(
                $(#[$doc])*
                fn $name($($argument: $type),*) -> Result<$won, $lost>
                    as crate::collections::handle::Exchanged<$collection, $won, $lost>, exchanged = $operation;
            )*
        });
    };
}

pub(super) use exchanges;
pub(super) use operations;
pub(super) use roles;
pub(super) use writes;
