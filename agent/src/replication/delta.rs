//! Delta encoding of a disk file against the replica host's previous copy.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use novacron_hde::delta::{
    BaseSignature, Chunking, DeltaBase, DeltaReceiver, DeltaSender, SignatureBuilder,
};
use novacron_hde::{EncoderOptions, IntegrityMode, LinkEstimate};
use novacron_protocol::{ByteCount, Digest};
use uuid::Uuid;

/// Size of each file read.
const PART_BYTES: usize = 1 << 20;
/// Memory limit of the compressor, kept modest because guests share the host.
const COMPRESSOR_BYTES: usize = 16 << 20;

/// Lower bound and initial value of the link speed estimate.
const BYTES_PER_S_MIN: f64 = 1e6;
const BYTES_PER_S_MAX: f64 = 1e10;
/// Factor by which the link speed estimate grows whenever the network accepts a block immediately.
const GROWTH: f64 = 1.25;
const UNBLOCKED_SEND_MAX: Duration = Duration::from_millis(1);

/// The previous version of a replicated file, from which delta decoding copies unchanged blocks.
#[derive(Debug)]
struct FileBase {
    file: File,
    len: u64,
}

impl DeltaBase for FileBase {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, offset: u64, content: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(content, offset)
    }
}

/// Computes the block hashes (signature) of the file at `path`. The sender uses them to
/// delta-encode the file's next version, whose size is `len`. The signature is empty if `path` is
/// `None`. Aborts with an error if `is_wanted` returns false.
pub(super) fn sign(
    path: Option<&Path>,
    len: ByteCount,
    is_wanted: impl Fn() -> bool,
) -> io::Result<Vec<u8>> {
    let Some(path) = path else { return Ok(BaseSignature::none().encode()) };
    let file = File::open(path)?;
    let len = len.0.max(file.metadata()?.len());
    let mut builder = SignatureBuilder::new(Chunking::disk(len), Uuid::new_v4().as_u64_pair().0);
    for_each_part(file, |part| {
        builder.push(part);
        check_wanted(is_wanted())
    })?;
    Ok(builder.finish().encode())
}

/// Length and digest of a file.
pub(super) fn measure(path: &Path) -> io::Result<(ByteCount, Digest)> {
    let (mut hasher, mut len) = (blake3::Hasher::new(), 0);
    for_each_part(File::open(path)?, |part| {
        hasher.update(&part);
        len += part.len() as u64;
        Ok(())
    })?;
    Ok((ByteCount(len), Digest(*hasher.finalize().as_bytes())))
}

/// Delta-encodes the file at `path` against `signature`, the block hashes of its previous version.
/// Passes the output to `put`, which blocks while the link is busy. `measured_rate` is the link's
/// speed in bytes per second. Returns the encoded size in bytes.
pub(super) fn encode(
    path: &Path,
    signature: BaseSignature,
    measured_rate: impl Fn() -> f64,
    mut put: impl FnMut(Bytes) -> io::Result<()>,
) -> io::Result<u64> {
    let mut bytes_per_s = measured_rate().max(BYTES_PER_S_MIN);
    let options =
        EncoderOptions { compressor_bytes_max: COMPRESSOR_BYTES, ..EncoderOptions::default() };
    let mut sender = DeltaSender::new(signature, IntegrityMode::ByDigest, options);
    let mut file = File::open(path)?;
    put(sender.preamble())?;
    while !sender.is_ended() {
        let wanted = sender.input_capacity().min(PART_BYTES);
        if wanted > 0 {
            match read_part(&mut file, wanted)? {
                part if part.is_empty() => sender.finish(),
                part => sender.push(part).map_err(io::Error::other)?,
            }
        }
        while let Some(job) = sender.poll_job(LinkEstimate { bytes_per_s, queued_bytes: 0 }) {
            let began = Instant::now();
            let coded = job.run();
            let parts = sender.handle_encoded(coded, began.elapsed());
            let began = Instant::now();
            parts.into_iter().try_for_each(&mut put)?;
            // If sending did not block, the link has spare capacity, so raise the speed estimate.
            bytes_per_s = match began.elapsed() < UNBLOCKED_SEND_MAX {
                true => (bytes_per_s * GROWTH).min(BYTES_PER_S_MAX),
                false => measured_rate().max(BYTES_PER_S_MIN),
            };
        }
    }
    Ok(sender.stats().wire_bytes)
}

/// Rebuilds a replicated disk file from its previous version (`base`) and a delta, and writes it to
/// `output`. Each call to `next` supplies more of the delta.
///
/// Fails if the result does not match `len` and `digest`, or if `is_wanted` returns false. After a
/// failure, `output` must not be used.
pub(super) fn decode(
    base: Option<&Path>,
    (len, digest): (ByteCount, Digest),
    output: &mut File,
    mut next: impl FnMut() -> Option<Bytes>,
    is_wanted: impl Fn() -> bool,
) -> io::Result<()> {
    match base {
        Some(base) => {
            let file = File::open(base)?;
            let len_of_base = file.metadata()?.len();
            let base = FileBase { file, len: len_of_base };
            rebuild(DeltaReceiver::new(base, digest, len.0), output, &mut next, is_wanted)
        }
        None => {
            rebuild(DeltaReceiver::new(Bytes::new(), digest, len.0), output, &mut next, is_wanted)
        }
    }
}

fn rebuild(
    mut receiver: DeltaReceiver<impl DeltaBase>,
    output: &mut File,
    next: &mut impl FnMut() -> Option<Bytes>,
    is_wanted: impl Fn() -> bool,
) -> io::Result<()> {
    while let Some(bytes) = next() {
        receiver.push(bytes);
        while let Some(content) = receiver.poll().map_err(io::Error::other)? {
            // Check for cancellation after each output block, because a few bytes of delta can
            // expand to a whole disk.
            check_wanted(is_wanted())?;
            output.write_all(&content)?;
        }
    }
    receiver.finish().map(drop).map_err(io::Error::other)
}

fn check_wanted(is_wanted: bool) -> io::Result<()> {
    is_wanted.then_some(()).ok_or_else(|| io::Error::other("the transfer was cancelled"))
}

fn for_each_part(mut file: File, mut take: impl FnMut(Bytes) -> io::Result<()>) -> io::Result<()> {
    loop {
        let part = read_part(&mut file, PART_BYTES)?;
        if part.is_empty() {
            return Ok(());
        }
        take(part)?;
    }
}

/// Reads up to `max` bytes. The result is empty at end of file.
fn read_part(file: &mut File, max: usize) -> io::Result<Bytes> {
    let mut part = BytesMut::zeroed(max);
    let len = loop {
        match file.read(&mut part) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            read => break read?,
        }
    };
    part.truncate(len);
    Ok(part.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns incompressible pseudorandom bytes.
    fn noise(seed: u8, len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut out);
        out
    }

    #[test]
    fn delta_is_small_even_when_content_moved() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let before = noise(1, 6 << 20);
        // Insert 64 KiB into the file, which shifts all later data. A new copy of a qcow2 disk
        // changes in this way after the guest has allocated one more cluster.
        let after = [&before[..1 << 20], &noise(2, 64 << 10), &before[1 << 20..]].concat();
        std::fs::write(path("before"), &before).unwrap();
        std::fs::write(path("after"), &after).unwrap();
        let measured = measure(&path("after")).unwrap();
        for (base, bytes_max) in [(None, 7 << 20), (Some(path("before")), 80 << 10)] {
            let signature =
                BaseSignature::decode(&sign(base.as_deref(), measured.0, || true).unwrap())
                    .unwrap();
            let mut stream = std::collections::VecDeque::new();
            let sent = encode(
                &path("after"),
                signature,
                || 1e8,
                |bytes| {
                    stream.push_back(bytes);
                    Ok(())
                },
            );
            assert!(sent.unwrap() < bytes_max);
            let mut output = File::create(path("draft")).unwrap();
            let cut_off = stream.clone().into_iter().take(1).collect::<Vec<_>>();
            let mut cut_off = cut_off.into_iter();
            assert!(
                decode(base.as_deref(), measured, &mut output, || cut_off.next(), || true).is_err()
            );
            let mut output = File::create(path("draft")).unwrap();
            decode(base.as_deref(), measured, &mut output, || stream.pop_front(), || true).unwrap();
            assert_eq!(std::fs::read(path("draft")).unwrap(), after);
        }
    }
}
