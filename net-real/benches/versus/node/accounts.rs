//! The transfers between the accounts in a Smalti map.

use smalti::collections::{Map, Writer};

use super::Handle;
use crate::Result;
use crate::accounts::{self, OPENING_BALANCE, Transfer};
use crate::workload::Request;

pub(super) type Accounts = Map<u64, i64>;

impl<A: Send + Sync + 'static> Handle for Writer<Accounts, A> {
    async fn execute(&self, request: Request) -> Result<()> {
        match request {
            Request::OpenAccount(account) => drop(self.insert(account, OPENING_BALANCE).await?),
            Request::Transfer(Transfer {
                payer,
                payee,
                amount,
            }) => {
                self.transact(async |transaction| {
                    let balances = transaction.get_many([payer, payee]).await?;
                    transaction.insert(payer, balances[0].unwrap_or(0) - amount);
                    transaction.insert(payee, balances[1].unwrap_or(0) + amount);
                    Ok(())
                })
                .await?;
            }
            Request::Audit => {
                let read =
                    self.transact(async |transaction| transaction.range(.., usize::MAX).await);
                accounts::audit(&Vec::from_iter(
                    read.await?.iter().map(|(_, balance)| *balance),
                ))?;
            }
            _ => return request.unsupported(),
        }
        Ok(())
    }
}
