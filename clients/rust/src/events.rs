//! Streams cluster events from the API as server-sent events (SSE), and reconnects if the
//! connection breaks.
//!
//! One Raft log entry can produce several events, but a stream can resume only at the start of a
//! log entry. After a reconnect, the server may therefore repeat some events. This module drops the
//! duplicates, so the caller sees each event exactly once.

use std::io::{BufRead, BufReader, Read};
use std::thread;
use std::time::Duration;

use novacron_api::event::EventView;
use novacron_api::{Problem, ProblemCode};
use novacron_protocol::LogIndex;
use serde_json::Value;

use crate::client::{Client, ResponseStream};
use crate::error::{ClientError, EndpointError};
use crate::request::ApiRequest;

/// Maximum line length accepted in the event stream; far above an event's size of under 4 KiB.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// Delay before reconnecting to an event stream that closed without delivering any event.
const REOPEN_PAUSE: Duration = Duration::from_millis(500);

/// Position in the event stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventCursor {
    /// Raft log index up to which all events have been received.
    after: LogIndex,
    /// The latest event received, as its Raft log index and its position within that log entry.
    last: (LogIndex, u32),
}

impl EventCursor {
    /// Returns the position after all events of the log entry `index`.
    pub fn after(index: LogIndex) -> Self {
        Self { after: index, last: (index, u32::MAX) }
    }

    /// Records that `event` was received. Returns false if the event had been received before.
    fn advance(&mut self, event: &EventView) -> bool {
        let key = (event.index, event.ordinal);
        let is_new = key > self.last;
        self.last = self.last.max(key);
        is_new
    }
}

/// Calls `each` for every event after `cursor`, until the cluster becomes unreachable. `filter` is
/// appended to the query string, for example `&audit=true`.
///
/// # Errors
/// The first error of `each`, or of a request that retries have not helped.
pub fn follow<E: From<ClientError>>(
    client: &Client,
    filter: &str,
    mut cursor: EventCursor,
    mut each: impl FnMut(&Value, &EventView) -> Result<(), E>,
) -> Result<(), E> {
    loop {
        let before = cursor;
        let path = format!("/events?after={}{filter}", cursor.after);
        let call = ApiRequest::get(&path).accept("text/event-stream");
        match client.open(&call) {
            Ok(stream) => {
                let endpoint = stream.endpoint.clone();
                let end = read_stream(stream, &mut cursor, &mut each)?;
                let fault = EndpointError::of_io(&endpoint, &end);
                (client.notify)(&format!(
                    "the stream ended ({fault}); resuming after {}",
                    cursor.after
                ));
            }
            Err(ClientError::Rejected(problem)) if problem.is(ProblemCode::EventsExpired) => {
                cursor = skip(client, problem, cursor)?;
            }
            Err(error) => return Err(error.into()),
        }
        if cursor == before {
            thread::sleep(REOPEN_PAUSE);
        }
    }
}

/// Skips events that the cluster no longer retains, and notifies the user.
fn skip(
    client: &Client,
    problem: Box<Problem>,
    cursor: EventCursor,
) -> Result<EventCursor, ClientError> {
    let index = problem.resume_after.filter(|index| *index > cursor.after);
    let index = index.ok_or(ClientError::Rejected(problem))?;
    (client.notify)(&format!(
        "events {} to {index} are no longer retained; skipping them",
        cursor.after.next()
    ));
    Ok(EventCursor::after(index))
}

/// Passes new server-sent events to `each` until the connection ends, and returns the I/O error
/// that ended it.
fn read_stream<E: From<ClientError>>(
    ResponseStream { endpoint, reader }: ResponseStream,
    cursor: &mut EventCursor,
    each: &mut impl FnMut(&Value, &EventView) -> Result<(), E>,
) -> Result<std::io::Error, E> {
    let mut lines = LineReader { reader: BufReader::new(reader) };
    let mut block = SseEvent::default();
    loop {
        let line = match lines.next_line() {
            Ok(line) => line,
            Err(end) => return Ok(end),
        };
        if !line.is_empty() {
            block.field(&line);
            continue;
        }
        let SseEvent { id, data } = std::mem::take(&mut block);
        if let Some(data) = data {
            let malformed = |error| ClientError::Malformed {
                endpoint: endpoint.clone(),
                detail: format!("cannot read an event: {error}"),
            };
            let value: Value = serde_json::from_str(&data).map_err(malformed)?;
            let view: EventView = serde::Deserialize::deserialize(&value).map_err(malformed)?;
            if cursor.advance(&view) {
                each(&value, &view)?;
            }
        }
        if let Some(index) = id {
            cursor.after = cursor.after.max(index);
        }
    }
}

/// Line reader with a limit on the line length.
struct LineReader<R> {
    reader: BufReader<R>,
}

impl<R: Read> LineReader<R> {
    /// Reads a line without its terminator. Discards an incomplete last line.
    fn next_line(&mut self) -> std::io::Result<String> {
        let mut line = Vec::new();
        (&mut self.reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
        if line.pop() != Some(b'\n') {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        if line.last() == Some(&b'\r') {
            line.pop();
        }
        String::from_utf8(line).map_err(|_| std::io::ErrorKind::InvalidData.into())
    }
}

/// The fields of one server-sent event (WHATWG HTML section 9.2.6).
#[derive(Default)]
struct SseEvent {
    id: Option<LogIndex>,
    data: Option<String>,
}

impl SseEvent {
    fn field(&mut self, line: &str) {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match name {
            "id" => self.id = value.parse().ok(),
            "data" => match &mut self.data {
                Some(data) => {
                    data.push('\n');
                    data.push_str(value);
                }
                None => self.data = Some(value.to_owned()),
            },
            // Ignore other SSE lines: the `event` field only repeats the event kind found in
            // `data`, and comment lines are keep-alives.
            _ => {}
        }
    }
}
