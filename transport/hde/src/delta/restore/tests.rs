//! Streams of guests that were here before, and what hostile peers make of them.

use std::cell::RefCell;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::delta::tests::noise;
use crate::delta::{Abridger, Cut, Index, PageFinder, Part, Signature};

/// As QEMU sends memory: a header before each page, and a short record for each that is empty.
fn memory(pages: &[u8]) -> Vec<u8> {
    let mut stream = b"QEVM and what else comes first".to_vec();
    for (at, page) in pages.chunks(PAGE_BYTES).enumerate() {
        let address = (at * 2 * PAGE_BYTES) as u64;
        stream.extend_from_slice(&(address | 0x28).to_be_bytes());
        stream.extend_from_slice(page);
        stream.extend_from_slice(&((address + PAGE_BYTES as u64) | 0x22).to_be_bytes());
        stream.push(0);
    }
    stream
}

/// As QEMU sends a disk, in writes of `len` bytes that another `cookie` names each time.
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

/// The pages of a stream, as a host keeps them.
fn pages_of(stream: &[u8], part: usize) -> Bytes {
    let (mut finder, mut kept) = (PageFinder::default(), Vec::new());
    for content in stream.chunks(part) {
        finder.push(content, |part| {
            if let Part::Page(page) = part {
                kept.extend_from_slice(page);
            }
        });
    }
    kept.into()
}

fn abridger(kept: &Bytes) -> Abridger {
    let signature = Signature::of(kept.clone(), Cut::Fixed(PAGE_BYTES as u32), 7).encode();
    Abridger::new(Arc::new(Index::new(Signature::decode(&signature).unwrap())))
}

fn abridge(kept: &Bytes, stream: &[u8], part: usize) -> Bytes {
    let (mut abridger, mut out) = (abridger(kept), Vec::new());
    for content in stream.chunks(part) {
        out.extend_from_slice(&abridger.push(content));
    }
    out.extend_from_slice(&abridger.release());
    out.into()
}

fn restore_all(kept: &Bytes, abridged: Bytes) -> Result<Vec<u8>, DeltaError> {
    let (mut restorer, mut content) = (Restorer::new(kept.clone()), Vec::new());
    restorer.push(abridged);
    while let Some(part) = restorer.poll()? {
        content.extend_from_slice(&part);
    }
    restorer.finish()?;
    Ok(content)
}

/// A base that takes all that it is offered.
impl Base for &RefCell<Vec<u8>> {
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
fn what_came_of_a_disk_is_only_named_in_memory() {
    let all = noise(1, 100 * PAGE_BYTES);
    let (old, new) = all.split_at(37 * PAGE_BYTES);
    let signature = Signature::of(old.to_vec().into(), Cut::Fixed(PAGE_BYTES as u32), 7);
    let (hasher, index) = (signature.hasher(), Arc::new(Index::new(signature)));
    let base = RefCell::new(old.to_vec());
    let send = |stream: Vec<u8>| {
        let (mut abridger, mut restorer) =
            (Abridger::new(Arc::clone(&index)), Restorer::new(&base));
        let mut abridged: Vec<u8> =
            stream.chunks(12_345).flat_map(|it| abridger.push(it)).collect();
        abridged.extend(abridger.release());
        restorer.push(abridged.clone().into());
        assert!(std::iter::from_fn(|| restorer.poll().unwrap()).flatten().eq(stream));
        abridged.len()
    };
    assert!(send(disk(&all, 64 << 10, 5)) > new.len());
    assert!(*base.borrow() == all, "it has gained what it lacked, and nothing else");
    index.supplement(new.chunks(PAGE_BYTES).map(|page| hasher.hash(page)));
    assert!(send(memory(&all)) < PAGE_BYTES);
}

#[test]
fn a_supplement_counts_up_to_its_bound_and_only_for_a_base_of_known_length() {
    let page = [1; PAGE_BYTES];
    let found_after = |others: usize, signature: Signature| {
        let (hash, index) = (signature.hasher().hash(&page), Index::new(signature));
        index.supplement(std::iter::repeat_n(0, others).chain([hash]));
        index.find(&page, 0)
    };
    let one = || Signature::of(vec![0; PAGE_BYTES].into(), Cut::Fixed(PAGE_BYTES as u32), 7);
    assert_eq!(found_after(2, one()), Some(3 * PAGE_BYTES as u64));
    assert_eq!(found_after(crate::limits::SUPPLEMENT_PAGES_MAX, one()), None);
    assert_eq!(found_after(2, Signature::none()), None);
}

#[test]
fn a_page_is_found_though_its_neighbours_and_all_headers_changed() {
    let before = noise(1, 1000 * PAGE_BYTES);
    let mut after = before.clone();
    for page in after.chunks_mut(PAGE_BYTES).step_by(10) {
        page[100] ^= 1;
    }
    for (first, second) in [
        (memory(&before), memory(&after)),
        (disk(&before, 64 << 10, 5), disk(&after, 1 << 20, 77_777)),
    ] {
        let kept = pages_of(&first, 12_345);
        assert_eq!(kept.len(), before.len());
        let abridged = abridge(&kept, &second, 54_321);
        let share = abridged.len() as f64 / second.len() as f64;
        assert!((0.1..0.11).contains(&share), "{share} of the stream is left");
        assert_eq!(restore_all(&kept, abridged).unwrap(), second);
    }
}

#[test]
fn what_is_kept_back_for_more_is_given_when_none_comes() {
    let kept = Bytes::from(noise(2, 4 * PAGE_BYTES));
    let stream = memory(&kept);
    let mut abridger = abridger(&kept);
    let cut = stream.len() - 5000;
    let mut abridged = abridger.push(&stream[..cut]).to_vec();
    assert!(abridger.holds());
    abridged.extend_from_slice(&abridger.release());
    assert!(!abridger.holds());
    assert_eq!(restore_all(&kept, abridged.clone().into()).unwrap(), &stream[..cut]);
    // And pages after it are found again.
    let rest = abridger.push(&stream[cut..]);
    assert!(rest.len() < 2000, "{}", rest.len());
}

#[test]
fn wrong_pages_and_wrong_names_are_errors() {
    let kept = Bytes::from(noise(3, 9 * PAGE_BYTES));
    let stream = memory(&kept);
    let abridged = abridge(&kept, &stream, usize::MAX);
    let other = Bytes::from(noise(4, kept.len()));
    let damaged = restore_all(&other, abridged.clone());
    assert!(matches!(damaged, Err(DeltaError::Stream(StreamError::Damaged))), "{damaged:?}");
    let unknown = restore_all(&kept.slice(PAGE_BYTES..), abridged.clone());
    assert!(matches!(unknown, Err(DeltaError::Stream(StreamError::UnknownContent))));
    let cut = restore_all(&kept, abridged.slice(..abridged.len() - 1));
    assert!(matches!(cut, Err(DeltaError::Stream(StreamError::Truncated))));
    let mut long = abridged.to_vec();
    long[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    let long = restore_all(&kept, long.into());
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
        let kept = pages_of(&stream, parts[0]);
        for (at, removed, added) in edits {
            let start = at.index(stream.len() + 1);
            let end = (start + removed).min(stream.len());
            stream.splice(start..end, noise(seed ^ start as u64, added));
        }
        let abridged = abridge(&kept, &stream, parts[1]);
        prop_assert_eq!(restore_all(&kept, abridged).unwrap(), stream);
    }

    #[test]
    fn any_bytes_are_content_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let kept = Bytes::from(vec![7; 2 * PAGE_BYTES]);
        if let Ok(content) = restore_all(&kept, bytes.into()) {
            prop_assert!(content.is_empty(), "a check that fits by chance");
        }
    }
}
