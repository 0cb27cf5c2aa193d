//! Reads JSON lines, and groups them into batches.

use std::io::{BufRead as _, BufReader, Read};
use std::sync::Arc;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use smalti::primitives::Bytes;
use smalti_base::text::escape_within;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::Failure;
use crate::data::failed;
use crate::data::json::{JsonError, from_json};
use crate::data::operand::{BYTE_ORDER_MARK, INPUT_LEN_MAX, as_text, is_blank};

/// The maximum number of lines in a batch.
const BATCH_LINES_MAX: usize = 4_096;

/// The maximum size of the lines of a batch in bytes, unless the batch has one line. The encoding
/// of a line is less than three times as long, so a batch fits into a command.
const BATCH_LEN_MAX: usize = 1 << 20;

/// The maximum length of an error that repeats the name of a field, in bytes.
const SHOWN_LEN_MAX: usize = 160;

const FORMAT: &str = "each line must be one object such as {\"key\":\"a\",\"value\":1} and end \
                      with LF or CRLF, as `jq -c` prints it";

/// The encoded fields of a line.
pub(super) struct Fields {
    pub(super) key: Option<Bytes>,
    pub(super) value: Option<Bytes>,
}

/// The JSON of the fields. Each one is converted separately, like an argument, because the tags and
/// the limits apply to a whole value.
///
/// Other fields are refused, because they may be misspelled, or change the meaning of the line,
/// like the `event` of `smalti watch`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonFields<'a> {
    #[serde(borrow, default, deserialize_with = "present")]
    key: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "present")]
    value: Option<&'a RawValue>,
    /// A log assigns its own offsets.
    #[serde(default, rename = "offset")]
    _offset: IgnoredAny,
}

/// Deserializes a field, also if it is `null`.
fn present<'de, D: Deserializer<'de>>(from: D) -> Result<Option<&'de RawValue>, D::Error> {
    Deserialize::deserialize(from).map(Some)
}

impl Fields {
    /// Parses a line. Returns `None` if it is blank.
    fn parse(line: &[u8]) -> Result<Option<Self>, String> {
        // Concatenated files have a byte order mark in the middle.
        let text = as_text(line)?.trim_start_matches(BYTE_ORDER_MARK);
        let text = text.trim_end_matches(is_blank);
        if text.is_empty() {
            return Ok(None);
        }
        let damaged = |error| format!("the line {}; {FORMAT}", JsonError::syntax(text, error));
        // serde would also accept an array of the fields, and repeat a string in its error.
        if !text.trim_start().starts_with('{') {
            serde_json::from_str::<IgnoredAny>(text).map_err(damaged)?;
            return Err(format!("the line is not an object; {FORMAT}"));
        }
        let fields: JsonFields<'_> = serde_json::from_str(text).map_err(|error| {
            if error.is_data() {
                let error = escape_within(&error.to_string(), SHOWN_LEN_MAX);
                format!("{error}; {FORMAT}")
            } else {
                damaged(error)
            }
        })?;
        let encode = |role: &str, json: Option<&RawValue>| {
            let encoded = json.map(|it| from_json(it.get())).transpose();
            encoded.map_err(|error| format!("the {role} {error}"))
        };
        Ok(Some(Self {
            key: encode("key", fields.key)?,
            value: encode("value", fields.value)?,
        }))
    }
}

/// The lines that are written together.
pub(super) struct Batch<T> {
    pub(super) items: Vec<T>,
    /// The line number of each item.
    pub(super) numbers: Vec<u64>,
}

/// A line that waits for its batch.
struct QueuedLine<T> {
    number: u64,
    item: Result<T, String>,
    /// The line's share of the size of a batch.
    _share: OwnedSemaphorePermit,
}

/// An input that a thread reads at most one batch ahead.
pub(super) struct Input<T> {
    lines: mpsc::UnboundedReceiver<QueuedLine<T>>,
    /// The error of the line that follows the last batch.
    failure: Option<Failure>,
}

impl<T: Send + 'static> Input<T> {
    /// Starts to read `source`, and converts its lines with `parse`.
    pub(super) fn read(
        source: impl Read + Send + 'static,
        parse: impl Fn(Fields) -> Result<T, String> + Send + 'static,
    ) -> Result<Self, Failure> {
        let (sender, lines) = mpsc::unbounded_channel();
        let runtime = Handle::current();
        // The runtime would wait for a blocking task, and thus for the next line, when it ends.
        std::thread::Builder::new()
            .spawn(move || read_lines(source, parse, &sender, &runtime))
            .map_err(Failure::Executor)?;
        let failure = None;
        Ok(Self { lines, failure })
    }

    /// Waits for a line, and returns it with those that have already followed it, so that a slow
    /// writer's lines are not delayed. Returns `None` at the end of the input. Cancel safe.
    pub(super) async fn next_batch(&mut self) -> Result<Option<Batch<T>>, Failure> {
        let mut lines = Vec::new();
        if self.failure.is_none() {
            self.lines.recv_many(&mut lines, BATCH_LINES_MAX).await;
        }
        let mut items = Vec::new();
        let mut numbers = Vec::new();
        for QueuedLine { number, item, .. } in lines {
            match item {
                Ok(item) => {
                    items.push(item);
                    numbers.push(number);
                }
                Err(reason) => {
                    // The parser sees only this line.
                    let reason = reason.replace(" at line 1 column ", " at column ");
                    self.failure = Some(failed(format_args!("line {number}: {reason}")));
                }
            }
        }
        if items.is_empty() {
            return self.failure.take().map_or(Ok(None), Err);
        }
        Ok(Some(Batch { items, numbers }))
    }
}

/// Sends the lines of `source` that are not blank, up to the first one that has an error.
fn read_lines<T>(
    source: impl Read,
    parse: impl Fn(Fields) -> Result<T, String>,
    sender: &mpsc::UnboundedSender<QueuedLine<T>>,
    runtime: &Handle,
) {
    let mut source = BufReader::with_capacity(BATCH_LEN_MAX, source);
    let budget = Arc::new(Semaphore::new(BATCH_LEN_MAX));
    let mut line = Vec::new();
    for number in 1.. {
        line.clear();
        let mut limited = source.by_ref().take(INPUT_LEN_MAX as u64 + 1);
        let fields = match limited.read_until(b'\n', &mut line) {
            Ok(0) => return,
            Ok(_) => Fields::parse(&line),
            Err(error) => Err(format!("failed to read standard input: {error}")),
        };
        let Some(fields) = fields.transpose() else {
            continue;
        };
        let item = fields.and_then(&parse);
        let is_last = item.is_err();
        let cost = line
            .len()
            .clamp(BATCH_LEN_MAX / BATCH_LINES_MAX, BATCH_LEN_MAX);
        let share = runtime.block_on(budget.clone().acquire_many_owned(cost as u32));
        let queued = QueuedLine {
            number,
            item,
            _share: share.expect("the semaphore is never closed"),
        };
        if sender.send(queued).is_err() || is_last {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::json::to_json;

    /// Returns the number and the JSON of the value of each line, and then the error.
    async fn values(source: impl Read + Send + 'static) -> Vec<String> {
        let parse = |fields: Fields| Ok(to_json(&fields.value.unwrap()));
        let mut input = Input::read(source, parse).unwrap();
        let mut values = Vec::new();
        while let Some(batch) = input.next_batch().await.transpose() {
            match batch {
                Ok(Batch { items, numbers }) => {
                    let lines = numbers.iter().zip(items);
                    values.extend(lines.map(|(number, value)| format!("{number} {value}")));
                }
                Err(failure) => values.push(failure.to_string()),
            }
        }
        values
    }

    #[tokio::test]
    async fn lines_have_the_same_values_however_they_are_saved() {
        for text in [
            "{\"value\":1}\n\n{\"value\":null}\n",
            "\u{feff}{\"value\":1}\r\n \t\r\n\u{feff}{\"value\":null}",
            " { \"offset\": 7, \"value\": 1 } \n\u{a0}\n{\"value\":null,\"key\":2}\n\n\n",
        ] {
            assert_eq!(values(text.as_bytes()).await, ["1 1", "3 null"]);
        }
    }

    #[test]
    fn a_line_can_have_every_value_that_is_printed() {
        let deepest = "[".repeat(127) + &"]".repeat(127);
        for json in [&deepest, r#"{"$msgpack":"1AEC"}"#, r#"{"$bytes":"YWJj"}"#] {
            let line = format!(r#"{{"key":{json},"value":{json}}}"#);
            let fields = Fields::parse(line.as_bytes()).unwrap().unwrap();
            assert_eq!(fields.key, fields.value);
            assert_eq!(to_json(&fields.value.unwrap()), json);
        }
    }

    #[tokio::test]
    async fn the_input_ends_at_a_damaged_line_with_its_cause() {
        for (line, cause) in [
            (&br#"{"value":1,}"#[..], "trailing comma at column 12"),
            (br#"{"value":"ab"#, "EOF while parsing"),
            (b"{", "jq -c"),
            (b"[1,2]", "not an object"),
            (b"# comment", "no comments"),
            (b"{\"value\":1}\r{\"value\":2}", "LF or CRLF"),
            (br#"{"vaule":1}"#, "unknown field `vaule`"),
            (br#"{"event":"remove","key":1}"#, "unknown field `event`"),
            (br#"{"value":1,"value":2}"#, "duplicate field"),
            (br#"{"value":18446744073709551616}"#, "the value has an"),
            (b"\xff\xfe{\0}\0", "UTF-16"),
            (b"\0{\0}\0", "UTF-16"),
            (b"{\"value\":\"caf\xe9\"}", "not UTF-8"),
        ] {
            let text = [b"{\"value\":0}\n", line, b"\n{\"value\":0}\n"].concat();
            let values = values(std::io::Cursor::new(text)).await;
            let [first, error] = &values[..] else {
                panic!("{values:?}");
            };
            assert_eq!(first, "1 0");
            assert!(error.starts_with("line 2: "), "{error}");
            assert!(error.contains(cause), "{error}");
        }
        assert!(values(std::io::repeat(b'y')).await[0].contains("maximum of 64 MiB"));
    }
}
