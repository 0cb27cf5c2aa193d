//! Lock poisoning.

use std::sync::{LockResult, PoisonError};

/// Acquires a lock even if a previous holder panicked.
///
/// Smalti's critical sections leave their data consistent wherever they can panic. Propagating the
/// poison would only turn a panic in one task into panics in every task that shares the lock.
pub trait IgnorePoison<T> {
    /// Returns the guard, whether or not the lock is poisoned.
    fn ignore_poison(self) -> T;
}

impl<T> IgnorePoison<T> for LockResult<T> {
    fn ignore_poison(self) -> T {
        self.unwrap_or_else(PoisonError::into_inner)
    }
}
