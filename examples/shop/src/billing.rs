//! A leader that issues consecutive invoice numbers, and stores them in an external database.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use smalti::Network;
use smalti::leases::Leases;
use tokio::time::sleep;

use crate::{Bug, RETRY_DELAY, durable};

/// The time that the leader needs to render an invoice.
const RENDERING: Duration = Duration::from_millis(500);

/// A stand-in for an external database that supports fencing tokens.
#[derive(Debug, Default)]
pub struct InvoiceDatabase(Mutex<Invoices>);

#[derive(Debug, Default)]
struct Invoices {
    numbers: Vec<u64>,
    highest_token: u64,
}

impl InvoiceDatabase {
    /// Returns the numbers of the stored invoices.
    #[must_use]
    pub fn numbers(&self) -> Vec<u64> {
        self.lock().numbers.clone()
    }

    /// Returns the next invoice number, and rejects lower tokens from now on.
    fn next_number(&self, token: Option<u64>) -> u64 {
        let mut invoices = self.lock();
        invoices.highest_token = invoices.highest_token.max(token.unwrap_or(0));
        invoices.numbers.len() as u64
    }

    /// Stores an invoice, unless its token is stale.
    fn store(&self, number: u64, token: Option<u64>) {
        let mut invoices = self.lock();
        if token.is_none_or(|token| token >= invoices.highest_token) {
            invoices.numbers.push(number);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Invoices> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) async fn start(
    network: &Network,
    database: Arc<InvoiceDatabase>,
    bug: Option<Bug>,
) -> Result<(), smalti::Error> {
    let leaders = Leases::<()>::builder(network, "billing")
        .with_config(durable())
        .online_writer()
        .await?;
    smalti::spawn(async move {
        loop {
            if let Ok(lease) = leaders.lock(()).await {
                let token = (bug != Some(Bug::MissingFencing)).then_some(lease.token());
                while lease.is_held() {
                    let number = database.next_number(token);
                    sleep(RENDERING).await;
                    database.store(number, token);
                }
            }
            sleep(RETRY_DELAY).await;
        }
    });
    Ok(())
}
