//! Two compression benchmarks. One sends only the changed parts of a disk image (delta transfer).
//! The other measures the overhead of trying to compress random data.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use novacron_hde::delta::{Chunking, DeltaReceiver, DeltaSender, SignatureBuilder};
use novacron_hde::{EncoderOptions, IntegrityMode, LinkEstimate, StreamEncoder};
use novacron_protocol::Digest;
use serde_json::json;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use super::pipeline::cpu_seconds;
use crate::harness::report::Report;

const BLOCK: usize = 4096;
const LINK: LinkEstimate = LinkEstimate { bytes_per_s: 62.5e6, queued_bytes: 0 };

/// Generates `len` incompressible bytes from `seed`.
pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut out = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut out);
    out
}

/// Sends a delta of a random (incompressible) image in which 1 % of the 4 KiB blocks changed.
pub(crate) fn delta(report: &mut Report, len: usize) -> Result<()> {
    let base = Bytes::from(noise(1, len));
    let mut changed = base.to_vec();
    let blocks = len / BLOCK;
    let picks = noise(2, 8 * blocks);
    // Change each block of the disk image independently with probability 1/100.
    let picked = picks
        .as_chunks()
        .0
        .iter()
        .enumerate()
        .filter(|(_, pick)| u64::from_le_bytes(**pick) % 100 == 0);
    let mut count = 0;
    for (at, _) in picked {
        changed[at * BLOCK..][..BLOCK].copy_from_slice(&noise(3 + at as u64, BLOCK));
        count += 1;
    }
    let changed = Bytes::from(changed);
    let digest = Digest::of(&changed);

    let mut seconds = (cpu_seconds(), 0.0, 0.0);
    let mut builder = SignatureBuilder::new(Chunking::disk(len as u64), 99);
    for start in (0..len).step_by(1 << 20) {
        builder.push(base.slice(start..len.min(start + (1 << 20))));
    }
    let up = builder.finish().encode();
    seconds.0 = cpu_seconds() - seconds.0;

    let began = cpu_seconds();
    let signature = novacron_hde::delta::BaseSignature::decode(&up)?;
    let mut sender =
        DeltaSender::new(signature, IntegrityMode::ByDigest, EncoderOptions::default());
    let mut down = vec![sender.preamble()];
    let mut rest = changed.clone();
    while !sender.is_ended() {
        let take = rest.len().min(sender.input_capacity()).min(1 << 20);
        sender.push(rest.split_to(take)).context("cannot compress the input")?;
        if rest.is_empty() {
            sender.finish();
        }
        while let Some(job) = sender.poll_job(LINK) {
            down.extend(sender.handle_encoded(job.run(), Duration::from_micros(1)));
        }
    }
    seconds.1 = cpu_seconds() - began;

    let down_bytes: usize = down.iter().map(Bytes::len).sum();
    let began = cpu_seconds();
    let mut receiver = DeltaReceiver::new(base, digest, len as u64);
    for bytes in down {
        receiver.push(bytes);
        while receiver.poll()?.is_some() {}
    }
    ensure!(receiver.finish()? == len as u64, "the received image has the wrong length");
    seconds.2 = cpu_seconds() - began;

    let case = json!({ "name": format!("delta {} MiB", len >> 20), "changed_blocks": count, "blocks": blocks });
    let mut section = report.section("novacron", case);
    let share = (up.len() + down_bytes) as f64 / len as f64 * 100.0;
    section.add("changed", count as f64 / blocks as f64 * 100.0, "%");
    section.add_with_goal("wire_both_ways", share, "%", 2.0);
    section.add("hashes_up", up.len() as f64, "bytes");
    section.add("stream_down", down_bytes as f64, "bytes");
    section.add("cpu_signature", seconds.0, "s");
    section.add("cpu_sender", seconds.1, "s");
    section.add("cpu_receiver", seconds.2, "s");
    Ok(())
}

/// Measures the CPU and size overhead of adaptive compression on incompressible data, relative to
/// plain socket writes.
pub(crate) fn pass_through(report: &mut Report, len: usize) -> Result<()> {
    let content = Bytes::from(noise(4, len));
    let plain = (0..3).map(|_| plain_send(&content)).collect::<Result<Vec<f64>>>()?;
    let plain = plain.into_iter().fold(f64::INFINITY, f64::min);
    let (mut added, mut wire) = (f64::INFINITY, 0);
    for _ in 0..3 {
        let (seconds, bytes) = code_only(&content)?;
        added = added.min(seconds);
        wire = bytes;
    }
    let mut section =
        report.section("novacron", json!({ "name": format!("noise {} MiB", len >> 20) }));
    section.add("cpu_plain_tcp_send", plain * 1e3, "ms");
    section.add("cpu_added", added * 1e3, "ms");
    section.add_with_goal("cpu_overhead", added / plain * 100.0, "%", 1.0);
    section.add_with_goal("bytes_overhead", (wire - len) as f64 / len as f64 * 100.0, "%", 0.1);
    Ok(())
}

fn code_only(content: &Bytes) -> Result<(f64, usize)> {
    let mut sender = StreamEncoder::new(IntegrityMode::ByDigest, EncoderOptions::default());
    let (mut rest, mut wire) = (content.clone(), 2);
    let began = cpu_seconds();
    while !sender.is_ended() {
        let take = rest.len().min(sender.input_capacity());
        sender.push(rest.split_to(take)).context("cannot compress the input")?;
        if rest.is_empty() {
            sender.finish();
        }
        let Some(job) = sender.poll_job(LINK) else { continue };
        let parts = sender.handle_encoded(job.run(), Duration::from_micros(1));
        wire += parts.iter().map(Bytes::len).sum::<usize>();
    }
    Ok((cpu_seconds() - began, wire))
}

/// Returns the CPU seconds needed to write `content` to a loopback socket in block-sized slices.
fn plain_send(content: &Bytes) -> Result<f64> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut out = TcpStream::connect(listener.local_addr()?)?;
    let (mut input, _) = listener.accept()?;
    let reader = thread::spawn(move || std::io::copy(&mut input, &mut std::io::sink()));
    let began = cpu_seconds();
    for slice in content.chunks(256 << 10) {
        out.write_all(slice)?;
    }
    let seconds = cpu_seconds() - began;
    drop(out);
    let read = reader.join().map_err(|_| anyhow::anyhow!("the reader panicked"))??;
    ensure!(read == content.len() as u64, "received data differs from the input");
    Ok(seconds)
}
