//! Tests of image downloads over real sessions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use novacron_agent::control::rpc::RpcHandler;
use novacron_agent::control::uplink::{self, Uplink};
use novacron_agent::disk::StorageError;
use novacron_agent::hypervisor::workers::HypervisorWorkers;
use novacron_agent::hypervisor::{Hypervisor, Simulated};
use novacron_agent::storage::copy::DiskCopier;
use novacron_agent::storage::images::ImageStore;
use novacron_agent::storage::layout::VmFiles;
use novacron_protocol::storage::image::{
    FileRole, ImageBoot, ImageChunk, ImageFile, ImageManifest, ManifestFile,
};
use novacron_protocol::{ByteCount, Digest, MemberId};
use novacron_transport::{Identity, IdentityStore, LinkEvent};

use crate::agent::{config, enrol};
use crate::member::Member;

#[tokio::test]
async fn image_download_needs_a_member_and_sends_only_deltas() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start();
    let config = config(dir.path(), "sim://");
    enrol(&config, &member).await;

    let content = noise(500_000);
    let boot = import(&member, &content);
    let identity = IdentityStore::new(Identity::load(&config.data_dir).unwrap());
    let members = novacron_agent::control::members::MembersFile::open(&config.data_dir).unwrap();
    let vms = VmFiles::open(&config.data_dir, config.vms_dir()).unwrap();
    let (queries_tx, _asks_rx) = tokio::sync::mpsc::channel(1);
    let hypervisor: Arc<dyn Hypervisor> =
        Arc::new(Simulated::open("sim://", dir.path(), Arc::new(|_| {})).unwrap());
    let images = Arc::new(ImageStore::open(config.images_dir()).unwrap());
    let copier = DiskCopier::new(&hypervisor, vms, Arc::clone(&images));
    let rpc_handler = RpcHandler::new(copier, HypervisorWorkers::new(&hypervisor), queries_tx);
    let (uplink, mut links_rx, _messages_rx) = Uplink::start(
        uplink::bind(&identity, 0, members.list()).unwrap(),
        &config.data_dir,
        rpc_handler,
    );
    uplink.set_members(members.list());
    let waiting = images.ensure(&boot, &uplink.blobs()).await;
    assert!(matches!(waiting, Err(StorageError::Unavailable(_))), "{waiting:?}");

    let _agent = member.accept(1).await;
    let up = links_rx.recv().await;
    assert!(matches!(up, Some(LinkEvent::Up(MemberId(1), _))), "{up:?}");
    images.ensure(&boot, &uplink.blobs()).await.unwrap();
    assert_eq!(std::fs::read(images.path(boot.files[0].digest)).unwrap(), content);

    // For a nearly identical image, only the changed block is transferred.
    let mut changed = content;
    changed[123_456] ^= 1;
    let boot = import(&member, &changed);
    let before = member.sent_bytes.load(Ordering::SeqCst);
    images.ensure(&boot, &uplink.blobs()).await.unwrap();
    assert_eq!(std::fs::read(images.path(boot.files[0].digest)).unwrap(), changed);
    let sent = member.sent_bytes.load(Ordering::SeqCst) - before;
    assert!(sent < 6_000, "a manifest, a block of 4 KiB and a few references: {sent} bytes");
}

/// Adds an image to the fake control-plane member. The image's only file is a kernel with the given
/// `content`.
fn import(member: &Member, content: &[u8]) -> ImageBoot {
    let chunk = ImageChunk { digest: Digest::of(content), len: content.len() as u32 };
    let size = ByteCount(content.len() as u64);
    let role = FileRole::Kernel;
    let file = ImageFile { role, digest: chunk.digest, size, virtual_size: ByteCount(0) };
    let manifest = ImageManifest {
        project: None,
        files: vec![ManifestFile { file, chunks: vec![chunk] }],
        cmdline: "console=ttyS0".to_owned(),
    };
    let (image, bytes) = manifest.to_blob().unwrap();
    for blob in [content, &bytes] {
        let stored = zstd::encode_all(blob, 3).unwrap();
        member.blobs.lock().unwrap().insert(Digest::of(blob), stored.into());
    }
    manifest.boot(image)
}

fn noise(len: usize) -> Vec<u8> {
    let mut content = vec![0; len];
    blake3::Hasher::new().finalize_xof().fill(&mut content);
    content
}
