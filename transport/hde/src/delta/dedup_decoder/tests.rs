//! Tests of page deduplication with valid and malicious streams.

use std::cell::RefCell;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::delta::tests::noise;
use crate::delta::{BaseSignature, ChunkIndex, Chunking, Deduplicator, PageFinder, StreamSegment};

/// Builds a QEMU RAM stream with a header before each page and short records for zero pages.
fn memory(pages: &[u8]) -> Vec<u8> {
    let mut stream = b"QEVM and the stream's preamble".to_vec();
    for (at, page) in pages.chunks(PAGE_BYTES).enumerate() {
        let address = (at * 2 * PAGE_BYTES) as u64;
        stream.extend_from_slice(&(address | 0x28).to_be_bytes());
        stream.extend_from_slice(page);
        stream.extend_from_slice(&((address + PAGE_BYTES as u64) | 0x22).to_be_bytes());
        stream.push(0);
    }
    stream
}

/// Builds NBD requests that write `blocks`, `len` bytes at a time. The request IDs count up from
/// `cookie`.
fn disk(blocks: &[u8], len: usize, cookie: u64) -> Vec<u8> {
    let mut stream = Vec::new();
    for (at, blocks) in blocks.chunks(len).enumerate() {
        stream.extend_from_slice(&[0x25, 0x60, 0x95, 0x13, 0, 0, 0, 1]);
        stream.extend_from_slice(&(cookie + at as u64).to_be_bytes());
        stream.extend_from_slice(&((at * len) as u64).to_be_bytes());
        stream.extend_from_slice(&(blocks.len() as u32).to_be_bytes());
        stream.extend_from_slice(blocks);
    }
    stream
}

/// Returns the concatenated guest pages of a migration `stream`, parsed `part` bytes at a time.
fn pages_of(stream: &[u8], part: usize) -> Bytes {
    let (mut finder, mut cache) = (PageFinder::default(), Vec::new());
    for content in stream.chunks(part) {
        finder.push(content, |part| {
            if let StreamSegment::Page(page) = part {
                cache.extend_from_slice(page);
            }
        });
    }
    cache.into()
}

fn deduplicator(cache: &Bytes) -> Deduplicator {
    let signature =
        BaseSignature::of(cache.clone(), Chunking::Fixed(PAGE_BYTES as u32), 7).encode();
    Deduplicator::new(Arc::new(ChunkIndex::new(BaseSignature::decode(&signature).unwrap())))
}

fn deduplicate(cache: &Bytes, stream: &[u8], part: usize) -> Bytes {
    let (mut deduplicator, mut out) = (deduplicator(cache), Vec::new());
    for content in stream.chunks(part) {
        out.extend_from_slice(&deduplicator.push(content));
    }
    out.extend_from_slice(&deduplicator.flush());
    out.into()
}

fn restore_all(cache: &Bytes, deduplicated: Bytes) -> Result<Vec<u8>, DeltaError> {
    let (mut decoder, mut content) = (DedupDecoder::new(cache.clone()), Vec::new());
    decoder.push(deduplicated);
    while let Some(part) = decoder.poll()? {
        content.extend_from_slice(&part);
    }
    decoder.finish()?;
    Ok(content)
}

/// In-memory page cache for tests that appends every newly received page.
impl DeltaBase for &RefCell<Vec<u8>> {
    fn len(&self) -> u64 {
        self.borrow().len() as u64
    }

    fn read_at(&self, offset: u64, content: &mut [u8]) -> std::io::Result<()> {
        content.copy_from_slice(&self.borrow()[offset as usize..][..content.len()]);
        Ok(())
    }

    fn offer(&self, pages: &[u8]) {
        self.borrow_mut().extend_from_slice(pages);
    }
}

#[test]
fn pages_received_for_disk_are_deduplicated_in_memory() {
    let all = noise(1, 100 * PAGE_BYTES);
    let (old, new) = all.split_at(37 * PAGE_BYTES);
    let signature = BaseSignature::of(old.to_vec().into(), Chunking::Fixed(PAGE_BYTES as u32), 7);
    let (hasher, index) = (signature.hasher(), Arc::new(ChunkIndex::new(signature)));
    let base = RefCell::new(old.to_vec());
    let send = |stream: Vec<u8>| {
        let (mut deduplicator, mut decoder) =
            (Deduplicator::new(Arc::clone(&index)), DedupDecoder::new(&base));
        let mut deduplicated: Vec<u8> =
            stream.chunks(12_345).flat_map(|it| deduplicator.push(it)).collect();
        deduplicated.extend(deduplicator.flush());
        decoder.push(deduplicated.clone().into());
        assert!(std::iter::from_fn(|| decoder.poll().unwrap()).flatten().eq(stream));
        deduplicated.len()
    };
    assert!(send(disk(&all, 64 << 10, 5)) > new.len());
    assert!(*base.borrow() == all, "the base is extended by exactly the missing pages");
    index.extend(new.chunks(PAGE_BYTES).map(|page| hasher.hash(page)));
    assert!(send(memory(&all)) < PAGE_BYTES);
}

#[test]
fn extension_is_bounded_and_needs_known_base_length() {
    let page = [1; PAGE_BYTES];
    let found_after = |others: usize, signature: BaseSignature| {
        let (hash, index) = (signature.hasher().hash(&page), ChunkIndex::new(signature));
        index.extend(std::iter::repeat_n(0, others).chain([hash]));
        index.find(&page, 0)
    };
    let one =
        || BaseSignature::of(vec![0; PAGE_BYTES].into(), Chunking::Fixed(PAGE_BYTES as u32), 7);
    assert_eq!(found_after(2, one()), Some(3 * PAGE_BYTES as u64));
    assert_eq!(found_after(crate::limits::EXTENSION_PAGES_MAX, one()), None);
    assert_eq!(found_after(2, BaseSignature::none()), None);
}

#[test]
fn unchanged_pages_are_deduplicated_despite_new_headers() {
    let before = noise(1, 1000 * PAGE_BYTES);
    let mut after = before.clone();
    for page in after.chunks_mut(PAGE_BYTES).step_by(10) {
        page[100] ^= 1;
    }
    for (first, second) in [
        (memory(&before), memory(&after)),
        (disk(&before, 64 << 10, 5), disk(&after, 1 << 20, 77_777)),
    ] {
        let cache = pages_of(&first, 12_345);
        assert_eq!(cache.len(), before.len());
        let deduplicated = deduplicate(&cache, &second, 54_321);
        let share = deduplicated.len() as f64 / second.len() as f64;
        assert!((0.1..0.11).contains(&share), "{share} of the stream is left");
        assert_eq!(restore_all(&cache, deduplicated).unwrap(), second);
    }
}

#[test]
fn flush_emits_incomplete_page() {
    let cache = Bytes::from(noise(2, 4 * PAGE_BYTES));
    let stream = memory(&cache);
    let mut deduplicator = deduplicator(&cache);
    let cut = stream.len() - 5000;
    let mut deduplicated = deduplicator.push(&stream[..cut]).to_vec();
    assert!(deduplicator.has_buffered());
    deduplicated.extend_from_slice(&deduplicator.flush());
    assert!(!deduplicator.has_buffered());
    assert_eq!(restore_all(&cache, deduplicated.clone().into()).unwrap(), &stream[..cut]);
    // Pages pushed after `flush` must still be deduplicated.
    let rest = deduplicator.push(&stream[cut..]);
    assert!(rest.len() < 2000, "{}", rest.len());
}

#[test]
fn wrong_pages_and_references_are_errors() {
    let cache = Bytes::from(noise(3, 9 * PAGE_BYTES));
    let stream = memory(&cache);
    let deduplicated = deduplicate(&cache, &stream, usize::MAX);
    let other = Bytes::from(noise(4, cache.len()));
    let damaged = restore_all(&other, deduplicated.clone());
    assert!(matches!(damaged, Err(DeltaError::Stream(StreamError::Corrupt))), "{damaged:?}");
    let unknown = restore_all(&cache.slice(PAGE_BYTES..), deduplicated.clone());
    assert!(matches!(unknown, Err(DeltaError::Stream(StreamError::UnknownContent))));
    let cut = restore_all(&cache, deduplicated.slice(..deduplicated.len() - 1));
    assert!(matches!(cut, Err(DeltaError::Stream(StreamError::Truncated))));
    let mut long = deduplicated.to_vec();
    long[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    let long = restore_all(&cache, long.into());
    assert!(matches!(long, Err(DeltaError::Stream(StreamError::BlockTooLong { .. }))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_stream_is_restored(
        seed in any::<u64>(),
        pages in 0_usize..20,
        edits in prop::collection::vec((any::<prop::sample::Index>(), 0_usize..50, 0_usize..5000), 0..4),
        parts in [1_usize..20_000, 1_usize..20_000],
    ) {
        let content = noise(seed, pages * PAGE_BYTES);
        let mut stream = [memory(&content), disk(&content, 9000, seed >> 1)].concat();
        let cache = pages_of(&stream, parts[0]);
        for (at, removed, added) in edits {
            let start = at.index(stream.len() + 1);
            let end = (start + removed).min(stream.len());
            stream.splice(start..end, noise(seed ^ start as u64, added));
        }
        let deduplicated = deduplicate(&cache, &stream, parts[1]);
        prop_assert_eq!(restore_all(&cache, deduplicated).unwrap(), stream);
    }

    #[test]
    fn arbitrary_bytes_are_rejected_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let cache = Bytes::from(vec![7; 2 * PAGE_BYTES]);
        if let Ok(content) = restore_all(&cache, bytes.into()) {
            prop_assert!(content.is_empty(), "random input passed the checksum");
        }
    }
}
