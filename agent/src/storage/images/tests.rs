//! Tests that image downloads are shared, resumable and verified.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt as _;
use novacron_protocol::ByteCount;

use super::*;

/// An in-memory blob source that counts fetches and can serve corrupt data.
#[derive(Default)]
struct FakeMembers {
    blobs: Mutex<HashMap<Digest, Bytes>>,
    fetches: AtomicUsize,
    /// Number of fetches to serve before simulating a network failure.
    cut_after: Option<usize>,
}

impl BlobSource for FakeMembers {
    async fn fetch(&self, digest: Digest, max: usize) -> StorageResult<Bytes> {
        let count = self.fetches.fetch_add(1, Ordering::SeqCst);
        if self.cut_after.is_some_and(|cut| count >= cut) {
            return Err(StorageError::Unavailable("the link is cut".to_owned()));
        }
        tokio::task::yield_now().await;
        let blob = self.blobs.lock().get(&digest).cloned();
        let blob = blob.ok_or_else(|| StorageError::Unavailable("not found".to_owned()))?;
        assert!(blob.len() <= max, "asked with too small a bound");
        Ok(blob)
    }
}

impl FakeMembers {
    fn put(&self, content: &[u8]) -> Digest {
        let digest = Digest::of(content);
        let stored = zstd::encode_all(content, 3).unwrap();
        self.blobs.lock().insert(digest, stored.into());
        digest
    }

    /// Imports files as an image.
    fn import(&self, files: &[(FileRole, &[u8])]) -> ImageBoot {
        let files = files.iter().map(|(role, content)| {
            let chunk = |content: &[u8]| ImageChunk {
                digest: self.put(content),
                len: content.len() as u32,
            };
            let chunks = content.chunks(CHUNK_BYTES as usize).map(chunk).collect();
            let size = ByteCount(content.len() as u64);
            let digest = Digest::of(content);
            let file = ImageFile { role: *role, digest, size, virtual_size: ByteCount(0) };
            ManifestFile { file, chunks }
        });
        let manifest = ImageManifest {
            project: None,
            files: files.collect(),
            cmdline: "console=ttyS0".to_owned(),
        };
        let (image, bytes) = manifest.to_blob().unwrap();
        self.put(&bytes);
        manifest.boot(image)
    }

    fn replace(&self, digest: Digest, stored: Vec<u8>) {
        self.blobs.lock().insert(digest, stored.into());
    }

    fn fetches(&self) -> usize {
        self.fetches.load(Ordering::SeqCst)
    }
}

fn disk_content() -> Vec<u8> {
    let mut content = vec![1; CHUNK_BYTES as usize];
    content.extend(vec![0; CHUNK_BYTES as usize]);
    content.extend(vec![3; CHUNK_BYTES as usize]);
    content.extend(b"the last chunk is shorter");
    content
}

fn store() -> (tempfile::TempDir, ImageStore) {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(dir.path().join("images")).unwrap();
    (dir, store)
}

#[tokio::test]
async fn image_is_fetched_once_and_matches_import() {
    let (_dir, store) = store();
    let members = FakeMembers::default();
    let content = disk_content();
    let boot = members.import(&[(FileRole::RawDisk, &content), (FileRole::Kernel, b"kernel")]);
    store.ensure(&boot, &members).await.unwrap();
    assert_eq!(fs::read(store.path(boot.files[0].digest)).unwrap(), content);
    assert_eq!(fs::read(store.path(boot.files[1].digest)).unwrap(), b"kernel");
    let fetches = members.fetches();
    store.ensure(&boot, &members).await.unwrap();
    assert_eq!(members.fetches(), fetches, "cached files are not fetched again");
    assert!(store.download_lock.lock().is_empty());
}

#[tokio::test]
async fn vms_that_need_the_same_image_share_one_fetch() {
    let (_dir, store) = store();
    let members = FakeMembers::default();
    let boot = members.import(&[(FileRole::RawDisk, &disk_content())]);
    let (one, two) = tokio::join!(store.ensure(&boot, &members), store.ensure(&boot, &members));
    assert_eq!((one, two), (Ok(()), Ok(())));
    assert_eq!(members.fetches(), 1 + 4, "a manifest and four chunks");
}

#[tokio::test]
async fn interrupted_download_resumes() {
    let (dir, store) = store();
    let mut members = FakeMembers { cut_after: Some(3), ..FakeMembers::default() };
    let boot = members.import(&[(FileRole::RawDisk, &disk_content())]);
    let cut = store.ensure(&boot, &members).await;
    assert!(matches!(cut, Err(StorageError::Unavailable(_))), "{cut:?}");
    members.cut_after = None;
    members.fetches = AtomicUsize::new(0);
    // The download also resumes across an agent restart.
    let store = ImageStore::open(dir.path().join("images")).unwrap();
    store.ensure(&boot, &members).await.unwrap();
    assert!(members.fetches() < 1 + 4, "{} fetches", members.fetches());
    assert_eq!(fs::read(store.path(boot.files[0].digest)).unwrap(), disk_content());
}

#[tokio::test]
async fn corrupt_partial_file_is_refetched_from_first_bad_chunk() {
    let (_dir, store) = store();
    let members = FakeMembers::default();
    let boot = members.import(&[(FileRole::RawDisk, &disk_content())]);
    let digest = boot.files[0].digest;
    let mut partial = disk_content();
    partial[CHUNK_BYTES as usize + 5] = 9;
    fs::write(store.dir.join(PARTIAL).join(digest.to_string()), partial).unwrap();
    store.ensure(&boot, &members).await.unwrap();
    assert_eq!(fs::read(store.path(digest)).unwrap(), disk_content());
    assert_eq!(members.fetches(), 1 + 3);
}

#[tokio::test]
async fn hostile_blobs_are_thrown_away() {
    let bomb = zstd::encode_all(&*vec![0; 64 << 20], 3).unwrap();
    let other = zstd::encode_all(&b"something else"[..], 3).unwrap();
    for (name, stored) in
        [("bomb", bomb), ("other", other), ("junk", b"junk".to_vec()), ("empty", Vec::new())]
    {
        let (_dir, store) = store();
        let members = FakeMembers::default();
        let boot = members.import(&[(FileRole::Kernel, b"kernel")]);
        let digest = boot.files[0].digest;
        members.replace(digest, stored.clone());
        let refused = store.ensure(&boot, &members).await;
        assert!(matches!(refused, Err(StorageError::Unavailable(_))), "{name}: {refused:?}");
        assert!(!store.path(digest).exists());
        members.put(b"kernel");
        store.ensure(&boot, &members).await.expect("another member's copy is taken");

        members.replace(boot.image.0, stored);
        fs::remove_file(store.path(digest)).unwrap();
        assert!(store.ensure(&boot, &members).await.is_err(), "{name} as a manifest");
    }
}

#[tokio::test]
async fn a_manifest_that_contradicts_itself_or_the_boot_is_refused() {
    let (_dir, store) = store();
    let members = FakeMembers::default();
    let mut boot = members.import(&[(FileRole::Kernel, b"kernel")]);
    boot.files[0].size = ByteCount(7);
    assert!(matches!(store.ensure(&boot, &members).await, Err(StorageError::Refused(_))));

    let chunk = ImageChunk { digest: members.put(b"kernel"), len: 6 };
    let file = ImageFile {
        role: FileRole::Kernel,
        digest: Digest::of(b"not its chunks"),
        size: ByteCount(6),
        virtual_size: ByteCount(0),
    };
    let manifest = ImageManifest {
        project: None,
        files: vec![ManifestFile { file, chunks: vec![chunk] }],
        cmdline: String::new(),
    };
    let (image, bytes) = manifest.to_blob().unwrap();
    members.put(&bytes);
    let refused = store.ensure(&manifest.boot(image), &members).await;
    assert!(matches!(refused, Err(StorageError::Refused(_))), "{refused:?}");
}

#[tokio::test]
async fn a_qcow2_with_a_backing_file_never_becomes_an_image() {
    let (_dir, store) = store();
    let members = FakeMembers::default();
    let mut content = b"QFI\xfb\0\0\0\x03".to_vec();
    content.extend(512_u64.to_be_bytes());
    content.resize(1024, 0);
    let boot = members.import(&[(FileRole::Qcow2Disk, &content)]);
    let refused = store.ensure(&boot, &members).await;
    assert!(matches!(&refused, Err(StorageError::Refused(text)) if text.contains("backing")));
    assert!(!store.path(boot.files[0].digest).exists());
}

#[tokio::test]
async fn only_unused_files_are_collected() {
    let (_dir, store) = store();
    let members = FakeMembers::default();
    let boot = members.import(&[(FileRole::RawDisk, b"disk"), (FileRole::Kernel, b"kernel")]);
    store.ensure(&boot, &members).await.unwrap();
    fs::write(store.dir.join(PARTIAL).join(Digest::of(b"x").to_string()), b"").unwrap();
    fs::write(store.dir.join("not-ours"), b"").unwrap();
    assert_eq!(store.collect(&[boot.files[0].digest]).unwrap(), 2);
    assert!(store.path(boot.files[0].digest).exists());
    assert!(store.dir.join("not-ours").exists());
}

/// A cancelled image download must finish its pending writes before another download of the same
/// file starts.
#[test]
fn two_fetches_of_a_file_never_write_to_it_at_once() {
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
    let (_dir, store) = store();
    let members = FakeMembers::default();
    let boot = members.import(&[(FileRole::Kernel, b"kernel")]);
    let file = &boot.files[0];
    let chunks = vec![ImageChunk { digest: file.digest, len: 6 }];
    let wanted = ManifestFile { file: file.clone(), chunks };
    runtime.unwrap().block_on(async {
        let (release_tx, release_rx) = std::sync::mpsc::channel::<()>();
        let busy = blocking::run(move || release_rx.recv());
        let making = store.download_lock(file.digest).lock_owned().await;
        let mut made = Box::pin(store.download(boot.image, &wanted, &members, making));
        assert!((&mut made).now_or_never().is_none(), "the only thread is busy");
        drop(made);
        assert!(
            store.download_lock(file.digest).try_lock().is_err(),
            "the pending write still holds the lock"
        );
        drop(release_tx);
        let _ = busy.await;
        store.ensure(&boot, &members).await.unwrap();
        assert_eq!(fs::read(store.path(file.digest)).unwrap(), b"kernel");
    });
}

#[tokio::test]
async fn partial_download_that_ends_in_a_hole_is_served_to_peers() {
    let (_dir, store) = store();
    let members = FakeMembers { cut_after: Some(3), ..FakeMembers::default() };
    let boot = members.import(&[(FileRole::RawDisk, &disk_content())]);
    store.ensure(&boot, &members).await.unwrap_err();
    let zeros = store.compressed_chunk(boot.files[0].digest, 1, 0).await.unwrap();
    assert!(zstd::decode_all(&zeros[..]).unwrap() == vec![0; CHUNK_BYTES as usize]);
    store.compressed_chunk(boot.files[0].digest, 2, 0).await.unwrap_err();
}
