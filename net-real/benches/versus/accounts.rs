//! The accounts of the phase `transfers`, whose keys are their numbers.

use std::hash::{DefaultHasher, Hasher};

use crate::Result;

pub(crate) const ACCOUNTS: u64 = 1_000;
pub(crate) const OPENING_BALANCE: i64 = 1_000;

/// A transfer between two different accounts. A balance may become negative.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) payer: u64,
    pub(crate) payee: u64,
    pub(crate) amount: i64,
}

impl Transfer {
    /// Returns a pseudo-random transfer, which is the same for all systems.
    pub(crate) fn of(number: u64) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(number);
        let hash = hasher.finish();
        let payer = hash % ACCOUNTS;
        let distance = 1 + hash / ACCOUNTS % (ACCOUNTS - 1);
        Self {
            payer,
            payee: (payer + distance) % ACCOUNTS,
            amount: 1 + i64::from((hash >> 56) as u8),
        }
    }
}

/// Checks that the transfers have changed the balances, but not their number or their sum.
pub(crate) fn audit(balances: &[i64]) -> Result<()> {
    let (count, sum) = (balances.len(), balances.iter().sum::<i64>());
    if count as u64 != ACCOUNTS || sum != ACCOUNTS as i64 * OPENING_BALANCE {
        return Err(format!("the audit has failed: {count} accounts hold {sum}").into());
    }
    if balances.iter().all(|balance| *balance == OPENING_BALANCE) {
        return Err("the audit has failed: no balance has changed".into());
    }
    Ok(())
}
