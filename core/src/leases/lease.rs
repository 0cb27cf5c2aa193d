//! A key that this node holds.

use std::fmt;
use std::marker::PhantomData;

use smalti_collections::sessions::SessionId;
use smalti_collections::{AnyValue, Value};

use super::driver::{ClaimGuard, LeaseGrant, LeaseState};
use crate::watch;
use smalti_base::Error;

/// A key that this node holds. Dropping the lease releases the key in the background.
///
/// If the node shuts down, the lease is [lost](Self::lost) and the key is then released.
///
/// A node that shuts down first lets its running calls finish. The release requires a quorum, so a
/// lease may have to expire if all nodes stop together.
///
/// # Examples
/// ```no_run
/// # use smalti::leases::Leases;
/// # async fn example(locks: Leases<String>) -> Result<(), Box<dyn std::error::Error>> {
/// # async fn write_next_page(token: u64) {}
/// let lease = locks.lock("report".to_owned()).await?;
/// while lease.is_held() {
///     write_next_page(lease.token()).await;
/// }
/// # Ok(()) }
/// ```
#[must_use = "the key is released when the lease is dropped"]
pub struct Lease<K, V = ()> {
    key: K,
    token: u64,
    session: SessionId,
    state: watch::Receiver<LeaseState>,
    claim: ClaimGuard,
    value: PhantomData<fn(V)>,
}

impl<K, V> Lease<K, V> {
    pub(super) fn new(key: K, grant: LeaseGrant, claim: ClaimGuard) -> Self {
        Self {
            key,
            token: grant.token,
            session: grant.session,
            state: grant.state,
            claim,
            value: PhantomData,
        }
    }

    /// Returns the key.
    pub const fn key(&self) -> &K {
        &self.key
    }

    /// Returns the fencing token, which is higher than that of every earlier holder of the key in
    /// the same [generation](crate::groups::Generation) of the group.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Lease;
    /// # async fn example(lease: Lease<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn store(row: &str, token: u64) {}
    /// // The storage system must reject tokens lower than the highest that it has seen.
    /// store("total=310", lease.token()).await;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// Returns whether the lease is valid, so that no other node holds the key at this moment.
    ///
    /// This method checks both the monotonic clock and the wall clock, so it is correct after the
    /// machine has been suspended. A lease can therefore be lost if the wall clock jumps forward by
    /// more than two thirds of the TTL. After a forced recovery or a split brain, a node in another
    /// [generation](crate::groups::Generation) of the group may hold the same key.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Lease;
    /// # async fn example(lease: Lease<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn run_next_job() {}
    /// while lease.is_held() {
    ///     run_next_job().await;
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn is_held(&self) -> bool {
        *self.state.borrow() == LeaseState::Held && self.claim.is_session_valid()
    }

    /// Replaces the value that the lease publishes. The token does not change.
    ///
    /// Returns `false` without effect if the lease has been lost or revoked.
    ///
    /// # Errors
    /// Fails if the value cannot be stored, or if the write is not committed in time. After a
    /// timeout, the value may have been replaced. The lease is still held after an error.
    ///
    /// # Cancel safety
    /// If the future is dropped, the value may still be replaced, but never that of a later holder.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Lease;
    /// # async fn example(lease: Lease<u32, String>) -> Result<(), Box<dyn std::error::Error>> {
    /// if !lease.set_value("draining".to_owned()).await? {
    ///     println!("the lease was lost");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn set_value(&self, value: V) -> Result<bool, Error>
    where
        V: Value,
    {
        let value = AnyValue::new(value);
        Ok(self.is_held() && self.claim.set_value(self.session, value).await?)
    }

    /// Waits until the lease is lost.
    ///
    /// A lease is lost if it is not renewed in time, if it is [revoked](super::Leases::revoke), or
    /// if the node shuts down.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Lease;
    /// # async fn example(lease: Lease<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn lead() {}
    /// tokio::select! {
    ///     () = lead() => {}
    ///     () = lease.lost() => println!("lost leadership"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn lost(&self) {
        // An error means that the node has stopped, so the lease is lost too.
        let _ = self
            .state
            .clone()
            .wait_for(|state| *state == LeaseState::Lost)
            .await;
    }

    /// Releases the key, and returns `false` if the lease had already been lost.
    ///
    /// This method waits until the group has applied the release. Without a quorum, it returns
    /// once the handle's previous command and the release have failed, each of which takes at most
    /// two command timeouts. The release is then retried in the background.
    ///
    /// # Cancel safety
    /// The key is released even if the future is dropped.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::leases::Lease;
    /// # async fn example(lease: Lease<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// if !lease.release().await {
    ///     println!("the lease was lost before the work finished");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn release(self) -> bool {
        let was_held = self.is_held();
        let Self {
            claim, mut state, ..
        } = self;
        drop(claim);
        let _ = state.wait_for(|state| *state != LeaseState::Held).await;
        was_held
    }
}

impl<K: fmt::Debug, V> fmt::Debug for Lease<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("key", &self.key)
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}
