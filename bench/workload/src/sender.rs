//! The benchmark client, which sends bulk data and commands over any transport.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::arguments::{SendArguments, Span};
use crate::bulk::Feed;
use crate::clock::now_us;
use crate::command::{self, COMMAND_EVERY};
use crate::event::Event;

/// The client side of a benchmarked connection. Clones share the connection.
pub trait Carrier: Clone + Send + Sync + 'static {
    type Outgoing: Outgoing;
    type Incoming: Incoming;

    /// Sends all bulk data from `feed` on a new stream.
    ///
    /// # Errors
    /// If the stream cannot be opened or written.
    fn bulk(&self, feed: Feed) -> impl Future<Output = Result<()>> + Send;

    /// Opens a bidirectional channel for the benchmark's latency probes and their responses.
    ///
    /// # Errors
    /// If the channel cannot be opened.
    fn messages(&self) -> impl Future<Output = Result<(Self::Outgoing, Self::Incoming)>> + Send;
}

/// Sends the benchmark client's latency probes to the server.
pub trait Outgoing: Send + 'static {
    /// Sends a message, waiting if the connection applies backpressure.
    ///
    /// # Errors
    /// If the connection fails.
    fn send(&mut self, message: Bytes) -> impl Future<Output = Result<()>> + Send;
}

/// Receives the benchmark server's responses to latency probes.
pub trait Incoming: Send + 'static {
    /// Receives the next message. Cancel-safe.
    ///
    /// # Errors
    /// If the connection fails or the channel is closed.
    fn recv(&mut self) -> impl Future<Output = Result<Bytes>> + Send;
}

/// Runs the workload described by `arguments`, starting now.
///
/// # Errors
/// If the connection fails or a response is malformed.
pub async fn run(carrier: impl Carrier, arguments: &SendArguments) -> Result<()> {
    let began = Instant::now();
    Event::Connected { at_us: now_us() }.emit();
    let mut tasks = JoinSet::new();
    if let Some(bulk) = arguments.bulk {
        for _ in 0..bulk.streams {
            let feed = Feed::new(arguments.flow, began + bulk.span.to);
            tasks.spawn(send_bulk(carrier.clone(), began, bulk.span, feed));
        }
    }
    if !arguments.commands.is_empty() {
        let (outgoing, incoming) = carrier.messages().await?;
        let (due_tx, due_rx) = mpsc::unbounded_channel();
        let (made_tx, made_rx) = mpsc::unbounded_channel();
        // `make_commands` sends each latency probe to `made_tx` before `due_tx`, so that
        // `emit_responses` knows of the probe before its response can arrive.
        tasks.spawn(make_commands(began, arguments.commands.clone(), [made_tx, due_tx]));
        tasks.spawn(send_commands(outgoing, due_rx));
        tasks.spawn(emit_responses(incoming, made_rx));
    }
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Event::Done { at_us: now_us() }.emit();
    Ok(())
}

/// Sends bulk data during the time range `span`, which is relative to `began`. Returns at the end
/// of that range, even if data is still in flight.
async fn send_bulk(carrier: impl Carrier, began: Instant, span: Span, feed: Feed) -> Result<()> {
    sleep_until(began + span.from).await;
    timeout_at(began + span.to, carrier.bulk(feed)).await.unwrap_or(Ok(()))
}

/// Generates a benchmark command every [`COMMAND_EVERY`] during `spans`. Each command is
/// timestamped before it is queued, so the measured latency includes the time in the queue.
async fn make_commands(
    began: Instant,
    spans: Vec<Span>,
    stamps_txs: [UnboundedSender<u64>; 2],
) -> Result<()> {
    for span in spans {
        let mut due = began + span.from;
        while due < began + span.to {
            sleep_until(due).await;
            let sent_us = now_us();
            for stamps_tx in &stamps_txs {
                // Sending fails only if the task that reads this channel has failed. That task
                // reports its own error.
                let _ = stamps_tx.send(sent_us);
            }
            due += COMMAND_EVERY;
        }
    }
    Ok(())
}

async fn send_commands(
    mut outgoing: impl Outgoing,
    mut due_rx: UnboundedReceiver<u64>,
) -> Result<()> {
    while let Some(sent_us) = due_rx.recv().await {
        outgoing.send(command::command(sent_us)).await?;
    }
    Ok(())
}

/// Prints the latency of each answered command. Stops when all commands are answered, or
/// [`TIMEOUT`] after the last one was generated.
async fn emit_responses(
    mut incoming: impl Incoming,
    mut made_rx: UnboundedReceiver<u64>,
) -> Result<()> {
    let mut open = BTreeSet::new();
    let mut last_made = None;
    while last_made.is_none() || !open.is_empty() {
        let deadline = last_made.unwrap_or_else(Instant::now) + TIMEOUT;
        tokio::select! {
            biased;
            made = made_rx.recv(), if last_made.is_none() => match made {
                Some(sent_us) => _ = open.insert(sent_us),
                None => last_made = Some(Instant::now()),
            },
            response = incoming.recv() => {
                let event = command::latency_event(&response?)?;
                if let Event::Command { sent_us, .. } = event {
                    open.remove(&sent_us);
                }
                event.emit();
            }
            () = sleep_until(deadline), if last_made.is_some() => break,
        }
    }
    open.into_iter().for_each(|sent_us| Event::Unanswered { sent_us }.emit());
    Ok(())
}

/// How long the benchmark client waits for outstanding responses after its last latency probe.
const TIMEOUT: Duration = Duration::from_secs(5);
