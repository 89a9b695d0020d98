//! Round-trip and corruption tests for backup files.

use std::io::Cursor;

use novacron_protocol::cluster::ClusterCounts;
use novacron_protocol::{ByteCount, Digest, LogIndex, Timestamp, UtcTime};
use proptest::prelude::*;

use super::*;
use crate::key::{KeyError, KeyPurpose};

const AT: UtcTime = UtcTime(Timestamp(1_763_713_201_000));

/// Returns a key with minimal scrypt cost, to keep tests fast.
fn key(secret: &str) -> BackupKey {
    BackupKey::scrypt(secret, 1)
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
    let key = key("k");
    let backup = encrypt(&small_archive(), &key);
    for at in 0..backup.len() {
        let mut flipped = backup.clone();
        flipped[at] ^= 1;
        assert!(verify(&flipped, &key).is_err(), "byte {at} of {}", backup.len());
    }
}

#[test]
fn truncation_and_trailing_bytes_are_detected() {
    let key = key("k");
    let backup = encrypt(&small_archive(), &key);
    for len in 0..backup.len() {
        assert!(verify(&backup[..len], &key).is_err(), "{len} of {} bytes", backup.len());
    }
    assert!(verify(&[&backup[..], b"x"].concat(), &key).is_err());
}

/// The content is incompressible, so that the backup spans several of `age`'s encrypted chunks.
#[test]
fn missing_reordered_and_repeated_chunks_are_detected() {
    let mut noise = vec![0; 200 << 10];
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"noise").finalize_xof().fill(&mut noise);
    let backup = encrypt(&archive_of(&about(1), &[(Digest::of(&noise), &noise)]), &key("k"));
    assert!(verify(&backup, &key("k")).is_ok());
    const CHUNK_BYTES: usize = (64 << 10) + 16;
    let first =
        backup.windows(4).position(|found| found == b"\n---").unwrap() + 4 + 1 + 43 + 1 + 16;
    let (head, chunks) = backup.split_at(first);
    let chunks: Vec<&[u8]> = chunks.chunks(CHUNK_BYTES).collect();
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
    let error = verify(&backup[..backup.len() / 2], &key("k")).unwrap_err();
    assert!(matches!(error, BackupError::Truncated { at: 65_536 }), "{error}");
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

/// The fixture was encrypted by age 1.1.1 with the passphrase `correct horse battery`.
#[test]
fn passphrase_file_from_age_program_decrypts() {
    const FILE: &[u8] = include_bytes!("tests/hello.age");
    let key = BackupKey::from_passphrase("correct horse battery").unwrap();
    let mut text = String::new();
    decrypt::DecryptingReader::new(FILE, &key).unwrap().read_to_string(&mut text).unwrap();
    assert_eq!(text, "hello\n");
}

#[test]
fn pre_release_backup_is_rejected() {
    const PRE_RELEASE_RECORD: &[u8] = &[0xAC; 16];
    for state in [PRE_RELEASE_RECORD, b""] {
        let mut archive = Vec::new();
        push(&mut archive, ArchiveEntry::About, &serde_json::to_vec(&about(0)).unwrap());
        push(&mut archive, ArchiveEntry::Authority, b"certificate and key");
        push(&mut archive, ArchiveEntry::State, state);
        push(&mut archive, ArchiveEntry::Log, PRE_RELEASE_RECORD);
        archive.extend(ArchiveEntry::end_of_all());
        let result = check(&archive[..], |_, _| {});
        assert!(matches!(result, Err(BackupError::PreRelease)), "{result:?}");
    }
}

#[test]
fn binary_key_file_is_rejected_with_a_hint() {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(&[0xFF; 32]).unwrap();
    let error = BackupKey::obtain(Some(file.path()), KeyPurpose::Encrypt).unwrap_err();
    assert!(error.to_string().contains("is not text; generate one"), "{error}");
}

#[test]
fn weak_keys_are_rejected() {
    assert!(matches!(BackupKey::from_passphrase("password"), Err(KeyError::Weak)));
    assert!(matches!(BackupKey::from_file_content("short\n"), Err(KeyError::WeakFile)));
}

#[test]
fn trailing_newline_is_not_part_of_secret() {
    let secret = "x".repeat(44);
    let from_file = BackupKey::from_file_content(&format!("{secret}\n")).unwrap();
    verify(&encrypt(&small_archive(), &from_file), &key(&secret)).unwrap();
}

#[test]
fn unusable_public_key_is_never_used_as_passphrase() {
    for prefix in ["age1", "# age1", "Public key: age1", "ssh-ed25519 "] {
        let result = BackupKey::from_file_content(&format!("{prefix}{}", "q".repeat(58)));
        assert!(matches!(result, Err(KeyError::Invalid(_))), "{prefix}: {result:?}");
    }
}

#[test]
fn post_quantum_public_key_encrypts_for_its_identity() {
    use age::secrecy::ExposeSecret as _;
    let identity = age::pq::Identity::generate();
    let public = BackupKey::from_file_content(&identity.to_public().to_string()).unwrap();
    let private = BackupKey::from_file_content(identity.to_string().expose_secret()).unwrap();
    verify(&encrypt(&small_archive(), &public), &private).unwrap();
}

/// Runs a shell command in `dir` and returns its standard output.
fn shell(dir: &std::path::Path, command: &str) -> Vec<u8> {
    let output = std::process::Command::new("sh").args(["-ec", command]).current_dir(dir).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    output.stdout
}

#[test]
fn age_and_tar_programs_open_backup_for_each_public_key() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    shell(dir, "for k in a b c; do age-keygen -o $k; done");
    shell(dir, "(echo '# operators'; age-keygen -y a; age-keygen -y b) > public");
    let obtain = |name, purpose| BackupKey::obtain(Some(&dir.join(name)), purpose);
    let backup = encrypt(&small_archive(), &obtain("public", KeyPurpose::Encrypt).unwrap());
    std::fs::write(dir.join("backup"), &backup).unwrap();

    for name in ["a", "b"] {
        let compressed = shell(dir, &format!("age -d -i {name} backup"));
        std::fs::write(dir.join("tar"), zstd::decode_all(&compressed[..]).unwrap()).unwrap();
        assert_eq!(shell(dir, "tar xOf tar authority.pem"), b"certificate and key");
        verify(&backup, &obtain(name, KeyPurpose::Decrypt).unwrap()).unwrap();
    }
    let other = verify(&backup, &obtain("c", KeyPurpose::Decrypt).unwrap());
    assert!(matches!(other, Err(BackupError::WrongKey)), "{other:?}");
    assert!(matches!(obtain("public", KeyPurpose::Decrypt), Err(KeyError::PublicKeyOnly)));
}

#[test]
fn age_program_opens_backup_with_passphrase() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("backup"), encrypt(&small_archive(), &key("secret"))).unwrap();
    // The `age` program reads passphrases only from a terminal. Run it under script(1), which
    // creates a pseudo-terminal.
    shell(dir.path(), "echo secret | script -qec 'age -d -o plain backup' /dev/null");
    let compressed = std::fs::read(dir.path().join("plain")).unwrap();
    assert_eq!(zstd::decode_all(&compressed[..]).unwrap(), small_archive());
}

#[test]
fn entries_may_exceed_8_gib() {
    let mut bytes = Vec::new();
    push(&mut bytes, ArchiveEntry::About, &serde_json::to_vec(&about(0)).unwrap());
    bytes.extend(ArchiveEntry::Authority.begin(9 << 30, AT));
    let mut archive = Archive::open(&bytes[..]).unwrap();
    archive.next_part().unwrap();
    assert_eq!(archive.left(), 9 << 30);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..2_000)) {
        let _ = check(Cursor::new(&bytes), |_, _| {});
        let _ = open(&bytes[..], &key("k")).is_ok();
        let text = [b"age-encryption.org/v1\n-> scrypt ", &bytes[..]].concat();
        prop_assert!(open(&text[..], &key("k")).is_err());
    }
}
