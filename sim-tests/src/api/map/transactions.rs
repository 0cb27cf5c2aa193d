//! The transactions of the map, and their oracles.
//!
//! A step runs up to three transactions together, because the steps of different nodes rarely
//! overlap in the same keys.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use smalti::collections::{Map, Transaction, WriteError, Writer};
use smalti::groups::CommandError;
use smalti::{Error, ErrorKind};
use smalti_sim::sleep;

use super::calls::MapValue;
use super::model::{ACCOUNTS, KeyOperation, MapRow, PAIR, SEATS, TAKEN_SEATS_MAX};
use super::selections::SelectedRows;
use crate::api::actions::{Argument, MapCall};
use crate::api::handles::AppHandle;
use crate::api::journal::{CallIndex, CallRecord, Journal, Method};
use crate::api::process::AppProcess;

pub(in crate::api) const TRANSACTION_REPEATED: &str = "a transaction was repeated after a conflict";
const ABORT_MESSAGE: &str = "the body has aborted its transaction";
/// The largest number of queries of one attempt. A body has up to three reads, and a client may
/// repeat each but the first.
const QUERIES_MAX: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum TransactionBody {
    /// Moves one unit between two accounts, and writes the pair without reading it.
    Payment,
    /// Writes like a payment, and then fails.
    AbortedPayment,
    /// Reads the accounts and the pair with a pause, and writes nothing.
    Audit,
    /// Replaces a key that the other writes also use.
    Replacement,
    /// Takes a free seat, or releases one if the limit is reached.
    Booking,
}

impl TransactionBody {
    /// Returns the transactions that a step runs together.
    pub(in crate::api) fn all_of(call: MapCall, argument: Argument) -> &'static [Self] {
        use TransactionBody::{AbortedPayment, Audit, Booking, Payment, Replacement};
        if call == MapCall::TransactRange {
            return &[Booking; 3][..=usize::from(argument.variant())];
        }
        argument.choose::<&[Self], 5>([
            &[Payment],
            &[Payment, Payment],
            &[Audit, Payment],
            &[Audit, Payment, AbortedPayment],
            &[Replacement, Replacement],
        ])
    }

    /// Returns whether a step opens a client if it has selected a member. Only a client validates
    /// its earlier reads, and few steps would otherwise run an audit on one.
    pub(in crate::api) fn requires_client(call: MapCall, argument: Argument) -> bool {
        call == MapCall::Transact
            && argument.key() == 1
            && Self::all_of(call, argument).contains(&Self::Audit)
    }
}

/// The errors that only a transaction returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransactionFailure {
    Aborted,
    Contended,
    RulesTooOld,
}

impl TransactionFailure {
    fn of(error: &Error) -> Option<Self> {
        let of_commit = error.downcast_ref::<WriteError<Map<u8, MapValue>>>();
        match (error.downcast_ref::<CommandError<()>>(), of_commit) {
            (Some(CommandError::Contended { .. }), _) => Some(Self::Contended),
            (_, Some(WriteError::RulesTooOld(_))) => Some(Self::RulesTooOld),
            _ => (error.to_string() == ABORT_MESSAGE).then_some(Self::Aborted),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TransactionRecord {
    call: CallIndex,
    failure: Option<TransactionFailure>,
}

/// One transaction of a step.
#[derive(Clone, Copy)]
struct PlannedTransaction {
    body: TransactionBody,
    argument: Argument,
    /// The position among the transactions of the step, which selects the keys to write.
    lane: usize,
}

/// An attempt that checks each read against the earlier ones, and records each write.
struct CheckedAttempt<'a> {
    process: &'a AppProcess,
    call: CallIndex,
    is_first: bool,
    transaction: Transaction<u8, MapValue>,
    rows: SelectedRows,
}

impl CheckedAttempt<'_> {
    /// Runs the body, and returns the rows that it has read.
    async fn run(mut self, plan: PlannedTransaction) -> Result<SelectedRows, Error> {
        let mut accounts = ACCOUNTS;
        accounts.rotate_left((usize::from(plan.argument.variant()) + plan.lane) % ACCOUNTS.len());
        match plan.body {
            TransactionBody::Payment => self.pay(accounts).await?,
            TransactionBody::AbortedPayment => {
                self.pay(accounts).await?;
                return Err(Error::new(ErrorKind::Application, ABORT_MESSAGE));
            }
            TransactionBody::Audit => self.audit(accounts).await?,
            TransactionBody::Replacement => self.replace(plan.argument.key()).await?,
            TransactionBody::Booking => self.book(plan).await?,
        }
        Ok(self.rows)
    }

    async fn pay(&mut self, [payer, payee, third]: [u8; 3]) -> Result<(), Error> {
        self.get_many(&[payer, payee, third]).await?;
        for (key, amount) in [(payer, -1), (payee, 1)] {
            let balance = self.rows.contents.get(&key).map_or(0, |row| row.balance) + amount;
            self.write(key, (balance != 0).then_some(balance));
        }
        for key in PAIR {
            self.write(key, Some(0));
        }
        Ok(())
    }

    /// Reads each of the two accounts that the payment of the next lane changes on one side of a
    /// pause, which is long enough for that payment to commit.
    async fn audit(&mut self, [third, payer, payee]: [u8; 3]) -> Result<(), Error> {
        self.get_many(&[payer, PAIR[0]]).await?;
        if self.is_first {
            sleep(pause(self.process.run.setup.round_trip())).await;
        }
        self.get_many(&[payee, third]).await?;
        self.get(PAIR[1]).await
    }

    async fn replace(&mut self, key: u8) -> Result<(), Error> {
        self.get(key).await?;
        let written = self.write(key, Some(0));
        if self.transaction.get(&key).await? != written {
            self.process
                .fail("a transaction does not read its own write");
        }
        Ok(())
    }

    /// Concurrent bookings take different seats, so only the count of the range conflicts.
    async fn book(&mut self, plan: PlannedTransaction) -> Result<(), Error> {
        let (transaction, limit) = (&self.transaction, TAKEN_SEATS_MAX);
        let checked = if plan.argument.key() == 0 {
            let taken = transaction.range(SEATS, limit).await?;
            self.rows.add_range(SEATS, limit, &taken)
        } else {
            let taken = transaction.range_rev(SEATS, limit).await?;
            self.rows.add_range(SEATS.rev(), limit, &taken)
        };
        self.report(checked);
        let is_full = self.rows.contents.len() >= limit;
        let seats = SEATS.filter(|seat| self.rows.contents.contains_key(seat) == is_full);
        let seat = seats.cycle().nth(plan.lane);
        self.write(
            seat.expect("a seat is free or taken"),
            (!is_full).then_some(0),
        );
        Ok(())
    }

    async fn get(&mut self, key: u8) -> Result<(), Error> {
        let value = self.transaction.get(&key).await?;
        let checked = self.rows.add_values(&[key], &[value]);
        self.report(checked);
        Ok(())
    }

    async fn get_many(&mut self, keys: &[u8]) -> Result<(), Error> {
        let values = self.transaction.get_many(keys.iter().copied()).await?;
        let checked = self.rows.add_values(keys, &values);
        self.report(checked);
        Ok(())
    }

    fn report(&self, checked: Result<(), &str>) {
        if let Err(violation) = checked {
            let rows = &self.rows;
            self.process.fail(format_args!(
                "in an attempt of a transaction, {violation}: {rows:?}"
            ));
        }
    }

    /// Inserts a value with `balance`, or removes the key. Returns the value.
    fn write(&self, key: u8, balance: Option<i64>) -> Option<MapValue> {
        let id = self.call.0 as u64;
        let operation = KeyOperation::Put(balance.map(|_| id));
        self.process.journal().map.access(self.call, key, operation);
        let value = balance.map(|balance| MapValue::of(MapRow { id, balance }));
        match value.clone() {
            Some(value) => self.transaction.insert(key, value),
            None => self.transaction.remove(key),
        }
        value
    }
}

/// Returns the time for which the first attempt of an audit pauses.
fn pause(round_trip: Duration) -> Duration {
    3 * round_trip
}

impl AppProcess {
    pub(super) async fn transact_together<A>(
        &self,
        handle: &AppHandle,
        map: &Writer<Map<u8, MapValue>, A>,
        call: MapCall,
        argument: Argument,
    ) -> Result<(), Error> {
        let bodies = TransactionBody::all_of(call, argument).iter().copied();
        let transactions = bodies.enumerate().map(|(lane, body)| {
            self.transact(
                handle,
                map,
                PlannedTransaction {
                    body,
                    argument,
                    lane,
                },
            )
        });
        join_all(transactions).await.into_iter().collect()
    }

    async fn transact<A>(
        &self,
        handle: &AppHandle,
        map: &Writer<Map<u8, MapValue>, A>,
        plan: PlannedTransaction,
    ) -> Result<(), Error> {
        let is_read_only = plan.body == TransactionBody::Audit;
        let method = if is_read_only {
            Method::Read
        } else {
            Method::Write
        };
        let running = self.begin(method, Some(handle.index()));
        let call = running.index;
        let position = {
            let transactions = &mut self.journal().map.transactions;
            transactions.push(TransactionRecord {
                call,
                failure: None,
            });
            transactions.len() - 1
        };
        let has_run = Cell::new(false);
        let body = |transaction| {
            let is_first = !has_run.replace(true);
            tracing::info!(body = ?plan.body, call = call.0, is_first, "attempt begins");
            if !is_first {
                let mut journal = self.journal();
                journal.map.forget_accesses(call);
                journal.coverage.reach(TRANSACTION_REPEATED);
            }
            let rows = SelectedRows::default();
            CheckedAttempt {
                process: self,
                call,
                is_first,
                transaction,
                rows,
            }
            .run(plan)
        };
        let result = map.transact(body).await;
        let failure = result.as_ref().err().and_then(TransactionFailure::of);
        self.journal().map.transactions[position].failure = failure;
        let done = running.end_at(result, |done| done.version)?;
        let Some(version) = done.version else {
            self.fail("a transaction has no version");
            return Ok(());
        };
        let rows = done.result;
        if is_read_only {
            self.record_read(call, Some(version), rows);
        } else {
            self.journal().map.saw_all(call, rows.keys, &rows.contents);
        }
        self.reach(handle, version);
        self.read_locally(handle);
        Ok(())
    }
}

impl Journal {
    fn transaction_of(&self, call: &CallRecord) -> Option<TransactionRecord> {
        let mut transactions = self.map.transactions.iter().copied();
        transactions.find(|it| self.call(it.call).period == call.period)
    }

    pub(in crate::api) fn is_transaction(&self, call: &CallRecord) -> bool {
        self.transaction_of(call).is_some()
    }

    /// Returns the limit on the duration of a transaction. Its last attempt begins within the
    /// command `timeout`, and each query and the commit of that attempt have their own limits.
    pub(in crate::api) fn transaction_limit(&self, timeout: Duration) -> Duration {
        timeout + pause(self.setup.round_trip()) + (QUERIES_MAX + 2) * timeout
    }

    /// Returns the failure of a transaction that has had no effect. Unless its body has aborted it,
    /// the transaction must have tried for the whole command timeout.
    fn failure_of(&self, call: &CallRecord) -> Option<TransactionFailure> {
        let failure = self.transaction_of(call)?.failure?;
        let timeout = self.setup.nodes[self.process(call.process).node].command_timeout();
        let has_tried = call.period.length() + self.propagation() >= timeout;
        (call.is_refused() && (has_tried || failure == TransactionFailure::Aborted))
            .then_some(failure)
    }

    /// Returns whether the body of a transaction, or a concurrent write, explains its failure.
    pub(in crate::api) fn explains_transaction_failure(&self, call: &CallRecord) -> bool {
        let has_rival = |method| self.effective_calls(method, call.period).next().is_some();
        match self.failure_of(call) {
            Some(TransactionFailure::Aborted) => true,
            Some(TransactionFailure::Contended) => {
                has_rival(Method::Write) || has_rival(Method::Removal)
            }
            Some(TransactionFailure::RulesTooOld) | None => false,
        }
    }

    /// Returns whether `call` is a transaction with a range whose group has not raised its release.
    pub(in crate::api) fn has_awaited_release(&self, call: &CallRecord) -> bool {
        self.failure_of(call) == Some(TransactionFailure::RulesTooOld)
    }
}
