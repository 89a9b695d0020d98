//! Round-trip and corruption tests for backup files.

use std::io::{Cursor, Read as _, Write as _};

use novacron_protocol::api::UtcTime;
use novacron_protocol::api::cluster::ClusterCounts;
use novacron_protocol::{ByteCount, Digest, LogIndex, Timestamp};
use proptest::prelude::*;

use super::*;

const AT: UtcTime = UtcTime(Timestamp(1_763_713_201_000));

/// Returns a key with minimal scrypt cost, to keep tests fast.
fn key(secret: &str) -> BackupKey {
    BackupKey { secret: secret.into(), work: 1 }
}

fn about(blobs: u64) -> BackupManifest {
    BackupManifest {
        format: FORMAT,
        release: "0.1.0".to_owned(),
        cluster: "0192ab00-0000-7000-8000-000000000001".parse().unwrap(),
        name: "lab".parse().unwrap(),
        taken_at: AT,
        first_index: LogIndex(7),
        last_index: LogIndex(9),
        counts: ClusterCounts { vms: 3, ..ClusterCounts::default() },
        images: ImageInclusion::Included,
        blobs,
        blob_bytes: ByteCount(0),
    }
}

fn push(archive: &mut Vec<u8>, part: ArchiveEntry, content: &[u8]) {
    let size = content.len() as u64;
    archive.extend(part.begin(size, AT));
    archive.extend(content);
    archive.extend(ArchiveEntry::end(size));
}

fn archive_of(about: &BackupManifest, blobs: &[(Digest, &[u8])]) -> Vec<u8> {
    let mut archive = Vec::new();
    push(&mut archive, ArchiveEntry::About, &serde_json::to_vec(about).unwrap());
    push(&mut archive, ArchiveEntry::Authority, b"certificate and key");
    push(&mut archive, ArchiveEntry::State, &[7; 512]);
    push(&mut archive, ArchiveEntry::Log, b"");
    let mut blobs = blobs.to_vec();
    blobs.sort();
    for (digest, content) in blobs {
        push(&mut archive, ArchiveEntry::Blob(digest), &zstd::encode_all(content, 1).unwrap());
    }
    archive.extend(ArchiveEntry::end_of_all());
    archive
}

fn small_archive() -> Vec<u8> {
    let blobs: [&[u8]; 2] = [b"kernel", b"initrd"];
    archive_of(&about(2), &blobs.map(|content| (Digest::of(content), content)))
}

fn encrypt(archive: &[u8], key: &BackupKey) -> Vec<u8> {
    let mut writer = BackupWriter::new(Vec::new(), key).unwrap();
    writer.write_all(archive).unwrap();
    writer.finish().unwrap()
}

fn verify(backup: &[u8], key: &BackupKey) -> Result<BackupManifest, BackupError> {
    check(open(backup, key)?, |_, _| {})
}

#[test]
fn backup_opens_only_with_its_key() {
    let backup = encrypt(&small_archive(), &key("right"));
    assert_eq!(verify(&backup, &key("right")).unwrap(), about(2));
    let wrong = verify(&backup, &key("wrong")).unwrap_err();
    assert!(matches!(wrong, BackupError::WrongKey), "{wrong}");
    let text = String::from_utf8_lossy(&backup);
    assert!(
        !text.contains("certificate") && !text.contains("about"),
        "the backup contains plaintext"
    );
}

#[test]
fn every_flipped_byte_is_found() {
    let backup = encrypt(&small_archive(), &key("k"));
    for at in 0..backup.len() {
        let mut flipped = backup.clone();
        flipped[at] ^= 1;
        assert!(verify(&flipped, &key("k")).is_err(), "byte {at} of {}", backup.len());
    }
}

#[test]
fn truncation_and_trailing_bytes_are_detected() {
    let backup = encrypt(&small_archive(), &key("k"));
    for len in 0..backup.len() {
        assert!(verify(&backup[..len], &key("k")).is_err(), "{len} of {} bytes", backup.len());
    }
    assert!(verify(&[&backup[..], b"x"].concat(), &key("k")).is_err());
}

/// Uses incompressible content, so that the backup has several chunks.
#[test]
fn chunks_that_are_missing_moved_or_repeated_are_found_and_named() {
    let mut noise = vec![0; 200 << 10];
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"noise").finalize_xof().fill(&mut noise);
    let backup = encrypt(&archive_of(&about(1), &[(Digest::of(&noise), &noise)]), &key("k"));
    assert!(verify(&backup, &key("k")).is_ok());
    const SEALED: usize = (64 << 10) + 16;
    let first =
        backup.windows(4).position(|found| found == b"\n---").unwrap() + 4 + 1 + 43 + 1 + 16;
    let (head, chunks) = backup.split_at(first);
    let chunks: Vec<&[u8]> = chunks.chunks(SEALED).collect();
    let with = |order: &[usize]| {
        let body: Vec<u8> = order.iter().flat_map(|at| chunks[*at]).copied().collect();
        verify(&[head, &body].concat(), &key("k"))
    };
    assert!(with(&[0, 1, 2, 3]).is_ok() && chunks.len() == 4);
    for order in [&[1, 0, 2, 3][..], &[0, 0, 2, 3], &[0, 2, 3], &[0, 1, 1, 2, 3]] {
        let error = with(order).unwrap_err();
        assert!(matches!(error, BackupError::Damaged { .. }), "{order:?}: {error}");
    }
    for order in [&[0, 1, 2][..], &[0]] {
        let error = with(order).unwrap_err();
        assert!(matches!(error, BackupError::Truncated { .. }), "{order:?}: {error}");
    }
}

#[test]
fn incomplete_or_inconsistent_archive_is_rejected() {
    let content: &[u8] = b"kernel";
    let blob = (Digest::of(content), content);
    let too_new = BackupManifest { format: FORMAT + 1, ..about(0) };
    let error = check(&archive_of(&too_new, &[])[..], |_, _| {}).unwrap_err();
    assert!(error.to_string().contains("newer release"), "{error}");
    for (archive, why) in [
        (archive_of(&about(2), &[blob]), "1 of 2 blobs"),
        (archive_of(&about(0), &[blob]), "1 of 0 blobs"),
        (archive_of(&about(1), &[(Digest::of(b"other"), content)]), "does not match"),
        (archive_of(&about(2), &[blob, blob]), "comes after"),
        (b"#!/bin/sh\n".repeat(100), "tar header"),
    ] {
        let error = check(&archive[..], |_, _| {}).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
}

/// Made by age 1.1.1 with the passphrase `correct horse battery`.
#[test]
fn a_file_of_the_age_tool_opens() {
    const FILE: &[u8] = include_bytes!("tests/hello.age");
    let key = BackupKey::from_passphrase("correct horse battery").unwrap();
    let mut text = String::new();
    sealed::Opener::new(FILE, &key).unwrap().read_to_string(&mut text).unwrap();
    assert_eq!(text, "hello\n");
}

#[test]
fn file_is_renamed_only_when_complete() {
    let dir = tempfile::tempdir().unwrap();
    let wanted = dir.path().join("lab.backup");
    let names = || std::fs::read_dir(dir.path()).unwrap().count();
    let (draft, mut file) = PartialFile::create(&wanted).unwrap();
    file.write_all(b"half").unwrap();
    assert!(!wanted.exists() && names() == 1);
    drop(draft);
    assert_eq!(names(), 0, "an abandoned file is removed");
    let (draft, file) = PartialFile::create(&wanted).unwrap();
    draft.persist(&file).unwrap();
    assert!(wanted.exists() && names() == 1);
}

#[test]
fn a_weak_key_is_refused() {
    assert!(BackupKey::from_passphrase("password").is_err());
    assert!(BackupKey::from_file_content(b"short\n").is_err());
    let key = BackupKey::from_file_content(&[b"x".repeat(44), b"\n".to_vec()].concat()).unwrap();
    assert_eq!(key.secret.len(), 44, "the trailing newline is trimmed");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Lengths around those of chunks, written in pieces of any length.
    #[test]
    fn content_of_any_length_comes_out_as_it_went_in(
        chunks in 0..3_usize, more in -2..3_i64, piece in 1..100_000_usize,
    ) {
        let len = usize::try_from((chunks as i64 * (64 << 10) + more).max(0)).unwrap();
        let content: Vec<u8> = (0..len).map(|at| (at / 251) as u8).collect();
        let mut sealer = sealed::Sealer::new(Vec::new(), &key("k")).unwrap();
        for piece in content.chunks(piece) {
            sealer.write_all(piece).unwrap();
        }
        let sealed = sealer.finish().unwrap();
        let mut opened = Vec::new();
        sealed::Opener::new(&sealed[..], &key("k")).unwrap().read_to_end(&mut opened).unwrap();
        prop_assert!(opened == content);
    }

    #[test]
    fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..2_000)) {
        let _ = check(Cursor::new(&bytes), |_, _| {});
        let _ = open(&bytes[..], &key("k")).is_ok();
        let text = [b"age-encryption.org/v1\n-> scrypt ", &bytes[..]].concat();
        prop_assert!(open(&text[..], &key("k")).is_err());
    }
}
