//! Wall-clock transfer over loopback TCP, with threads for compression, sending and decompression.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::{Bytes, BytesMut};
use novacron_hde::{EncoderOptions, IntegrityMode, LinkEstimate, StreamDecoder, StreamEncoder};

use super::pipeline::{TransferCost, cpu_seconds};

/// Maximum compressed blocks queued for the socket.
const BLOCKS_MAX: usize = 32;
/// Time the compressor sleeps while the send queue is full.
const PAUSE: Duration = Duration::from_micros(20);
const READ_BYTES: usize = 256 << 10;

/// Compresses `content` and sends it over loopback TCP. `bytes_per_s` is the bandwidth estimate
/// given to the encoder.
pub(crate) fn run(
    content: &Bytes,
    options: EncoderOptions,
    bytes_per_s: f64,
) -> Result<TransferCost> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let out = TcpStream::connect(listener.local_addr()?)?;
    out.set_nodelay(true)?;
    let (input, _) = listener.accept()?;
    let queued_bytes = &AtomicUsize::new(0);
    let (blocks_tx, blocks_rx) = mpsc::sync_channel(BLOCKS_MAX);
    let len = content.len() as u64;
    let began = Instant::now();
    thread::scope(|scope| {
        let writer = scope.spawn(move || write(out, &blocks_rx, queued_bytes));
        let reader = scope.spawn(move || read(input, len, began));
        let coder =
            scope.spawn(move || code(content, options, blocks_tx, bytes_per_s, queued_bytes));
        let (wire_bytes, coding) = coder.join().map_err(|_| anyhow!("the coder panicked"))??;
        let writing = writer.join().map_err(|_| anyhow!("the writer panicked"))??;
        let (seconds, reading) = reader.join().map_err(|_| anyhow!("the reader panicked"))??;
        Ok(TransferCost { seconds, wire_bytes, cpu_seconds: coding + writing + reading })
    })
}

fn code(
    content: &Bytes,
    options: EncoderOptions,
    blocks_tx: mpsc::SyncSender<[Bytes; 2]>,
    bytes_per_s: f64,
    queued_bytes: &AtomicUsize,
) -> Result<(u64, f64)> {
    let mut sender = StreamEncoder::new(IntegrityMode::ByDigest, options);
    let mut rest = content.clone();
    while !sender.is_ended() {
        let take = rest.len().min(sender.input_capacity());
        sender.push(rest.split_to(take)).context("cannot compress the input")?;
        if rest.is_empty() {
            sender.finish();
        }
        let link = LinkEstimate { bytes_per_s, queued_bytes: queued_bytes.load(Ordering::Relaxed) };
        let Some(job) = sender.poll_job(link) else {
            thread::sleep(PAUSE);
            continue;
        };
        let before = cpu_seconds();
        let coded = job.run();
        let took = Duration::from_secs_f64(cpu_seconds() - before);
        let block = sender.handle_encoded(coded, took);
        queued_bytes.fetch_add(wire_len(&block), Ordering::Relaxed);
        blocks_tx.send(block).context("the writer is gone")?;
    }
    Ok((sender.stats().wire_bytes, cpu_seconds()))
}

fn write(
    mut out: TcpStream,
    blocks_rx: &mpsc::Receiver<[Bytes; 2]>,
    queued_bytes: &AtomicUsize,
) -> Result<f64> {
    out.write_all(
        &StreamEncoder::new(IntegrityMode::ByDigest, EncoderOptions::default()).preamble(),
    )?;
    for block in blocks_rx {
        for part in &block {
            out.write_all(part)?;
        }
        queued_bytes.fetch_sub(wire_len(&block), Ordering::Relaxed);
    }
    Ok(cpu_seconds())
}

fn wire_len(block: &[Bytes; 2]) -> usize {
    block.iter().map(Bytes::len).sum()
}

fn read(mut input: TcpStream, len: u64, began: Instant) -> Result<(f64, f64)> {
    let mut receiver = StreamDecoder::new(len);
    let mut buffer = BytesMut::new();
    while !receiver.is_finished() {
        buffer.resize(READ_BYTES, 0);
        let read = input.read(&mut buffer)?;
        ensure!(read > 0, "the connection closed before the end of the compressed stream");
        receiver.push(buffer.split_to(read).freeze());
        while receiver.poll()?.is_some() {}
    }
    ensure!(receiver.finish()? == len, "received data differs from the input");
    Ok((began.elapsed().as_secs_f64(), cpu_seconds()))
}
