//! Loads JSON lines from standard input, for `smalti put` and `smalti append`.
//!
//! A load stores a prefix of its input, so the user can continue it at the line that has failed.

mod collection;
mod input;
mod log;
mod tally;

use std::io::{IsTerminal as _, stdin};
use std::pin::pin;

use smalti::groups::Gateway;

use self::collection::CollectionSink;
use self::input::{Fields, Input};
use self::log::LogSink;
use self::tally::Tally;
use super::write::{self, WriteArguments};
use super::{Line, failed, finish};
use crate::Failure;
use crate::observer::Observer;
use crate::progress::Progress;

/// The group that receives the lines.
trait Sink {
    /// The content of one line.
    type Item: Send + 'static;

    /// Returns the function that converts a line, or returns the reason why it does not fit.
    fn parser(&self) -> impl Fn(Fields) -> Result<Self::Item, String> + Send + 'static;

    /// Stores `items` in order, up to the first one that fails.
    async fn store(&mut self, items: Vec<Self::Item>) -> Result<(), PartlyStored<Failure>>;
}

/// The outcome of a batch that was not stored completely.
struct PartlyStored<E> {
    /// The number of items at the start of the batch that are stored.
    stored: usize,
    /// The number of following items that may be stored. No later item is.
    uncertain: usize,
    /// The error of the first item that is not known to be stored.
    error: E,
}

/// Loads the entries of a map, the items of a set, or the value of a cell.
pub(super) async fn put(name: &str, arguments: WriteArguments) -> Result<bool, Failure> {
    run(name, arguments, async |observer, gateway, tally| {
        let mut sink = CollectionSink::new(super::collection(observer, name, &gateway)?, name)?;
        copy(observer, &mut sink, tally).await?;
        Ok(tally.line().with("version", sink.version()))
    })
    .await
}

/// Loads the messages of a log. `key` applies to the lines that have no key.
pub(super) async fn append(
    name: &str,
    arguments: WriteArguments,
    key: Option<String>,
) -> Result<bool, Failure> {
    run(name, arguments, async |observer, gateway, tally| {
        let log = super::log::open(observer, name, &gateway)?;
        let mut sink = LogSink::new(key.map_or_else(|| log.clone(), |key| log.with_key(key)));
        let copied = copy(observer, &mut sink, tally).await;
        sink.close().await;
        copied.map(|()| tally.line().with("offset", sink.last_offset()))
    })
    .await
}

/// Runs `load` like any other write, and adds what it has stored to an error.
async fn run(
    name: &str,
    arguments: WriteArguments,
    load: impl AsyncFnOnce(&Observer, Gateway, &mut Tally) -> Result<Line, Failure>,
) -> Result<bool, Failure> {
    if stdin().is_terminal() {
        return Err(failed(
            "there is nothing to write; pass it as arguments, or redirect JSON lines to standard \
             input",
        ));
    }
    // The tally outlives the load, which a second signal cancels.
    let mut tally = Tally::default();
    let loaded = write::run(name, arguments, async |observer, gateway| {
        load(observer, gateway, &mut tally).await
    });
    match finish(loaded.await, false) {
        Err(failure @ (Failure::Impossible(_) | Failure::Interrupted | Failure::Output(_))) => {
            Err(failed(format_args!("{failure}\n{tally}")))
        }
        result => result,
    }
}

/// Stores the lines of standard input, until the first failure or signal.
async fn copy(observer: &Observer, sink: &mut impl Sink, tally: &mut Tally) -> Result<(), Failure> {
    // A signal takes effect between two batches, when the outcome of each line is known.
    let mut interruption = pin!(observer.defer_interruption()?);
    let mut input = Input::read(stdin(), sink.parser())?;
    let mut progress = Progress::new("lines stored");
    loop {
        let batch = smalti::select! {
            () = &mut interruption => return Err(Failure::Interrupted),
            batch = input.next_batch() => batch?,
        };
        let Some(batch) = batch else { break };
        tally.submit(batch.numbers);
        if let Err(partly) = sink.store(batch.items).await {
            tally.settle(partly.stored, partly.uncertain);
            let number = tally.next_line();
            return Err(failed(format_args!("line {number}: {}", partly.error)));
        }
        tally.settle_all();
        progress.update(tally.stored());
    }
    // An earlier command of the pipeline has probably failed, or a shell variable is empty.
    if tally.stored() == 0 {
        return Err(failed(
            "standard input is empty; pass JSON lines, or pass what to write as arguments",
        ));
    }
    Ok(())
}
