//! The conformance suite of storage backends. Every case gets the same pool as two hosts see it.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use novacron_agent::backend::directory::DirectoryBackend;
use novacron_agent::backend::{CachedImage, PoolKey, StorageBackend};
use novacron_agent::disk::DiskLocation;
use novacron_protocol::storage::image::{FileRole, ImageFile};
use novacron_protocol::storage::pool::{DesiredPassphrase, DesiredPool, PoolSecret};
use novacron_protocol::{ByteCount, Digest};
use novacron_tests::lab::process;

pub(crate) type Hosts<'a> = [&'a dyn StorageBackend; 2];

const MIB: ByteCount = ByteCount::mib(1);

pub(crate) fn run_suite(hosts: Hosts<'_>) -> Result<()> {
    let local = tempfile::tempdir()?;
    records_are_visible_at_once(hosts).context("records")?;
    disks_grow_and_are_never_replaced(hosts).context("create and grow")?;
    clones_are_independent(hosts, local.path()).context("thin clones")?;
    snapshots_revert(hosts).context("snapshots")?;
    copies_replace_a_disk_atomically(hosts, local.path()).context("copies")?;
    one_host_wins_a_volume(hosts).context("volumes")?;
    writer_is_seen_by_the_other_host(hosts).context("locks")?;
    let space = hosts[0].space()?;
    ensure!(ByteCount::ZERO < space.free && space.free <= space.capacity, "{space:?}");
    Ok(())
}

/// Returns `pool` with a passphrase.
pub(crate) fn encrypted(pool: DesiredPool) -> DesiredPool {
    let text = PoolSecret("a-passphrase-of-32-characters-or-more".to_owned());
    DesiredPool { passphrase: Some(DesiredPassphrase::Plain(text)), ..pool }
}

fn key(folder: &str) -> PoolKey {
    PoolKey::new(folder, "disk.qcow2")
}

fn qemu_io(disk: &DiskLocation) -> Command {
    let (image, mut command) = (disk.qemu_image(), Command::new("qemu-io"));
    image.add_to(command.args(["-f", image.format.as_str()]));
    command
}

/// Runs `qemu-io` commands that are separated by semicolons. `read -P` verifies a byte pattern.
fn io(host: &dyn StorageBackend, key: &PoolKey, commands: &str) -> Result<()> {
    ensure!(host.exists(key)?, "{key:?} is missing");
    let commands = commands.split("; ").flat_map(|command| ["-c", command]);
    process::output(qemu_io(&host.locate(key)).args(commands)).map(drop)
}

/// Runs `work` for the hosts 0 and 1 at the same time.
fn race<T: Send>(work: impl Fn(usize) -> T + Sync) -> [T; 2] {
    thread::scope(|scope| {
        let other = scope.spawn(|| work(1));
        [work(0), other.join().expect("the other host does not panic")]
    })
}

fn records_are_visible_at_once([a, b]: Hosts<'_>) -> Result<()> {
    let (key, large) = (PoolKey::new("records", "state"), vec![7; 600_000]);
    for content in [None, Some(large.as_slice()), Some(b"short"), None, Some(b"again")] {
        a.write_record(&key, content)?;
        ensure!(b.read_record(&key)?.as_deref() == content);
    }
    b.remove_folder("records")?;
    ensure!(a.read_record(&key)?.is_none());
    Ok(())
}

fn disks_grow_and_are_never_replaced([a, b]: Hosts<'_>) -> Result<()> {
    // LVM rounds sizes up to whole extents.
    let (disk, [one, two, three]) = (key("grown"), [4, 8, 12].map(ByteCount::mib));
    // An NFS client caches this answer.
    assert_eq!((b.size(&disk)?, b.list("grown")?), (None, vec![]));
    a.create(&disk, None, one)?;
    assert_eq!((b.size(&disk)?, b.list("grown")?), (Some(one), vec![disk.file.clone()]));
    io(a, &disk, "read -P 0 0 4M; write -P 1 0 4k")?;
    let _ = b.create(&disk, None, one);
    b.grow(&disk, three)?;
    b.grow(&disk, two)?;
    assert_eq!(a.size(&disk)?, Some(three));
    io(a, &disk, "read -P 1 0 4k; read -P 0 8M 4M")?;
    a.remove(&disk)?;
    b.remove(&disk)?;
    ensure!(b.grow(&disk, one).is_err() && !b.exists(&disk)?);
    Ok(())
}

fn clones_are_independent(hosts @ [a, b]: Hosts<'_>, cache: &Path) -> Result<()> {
    let (content, size) = (vec![7; 2 << 20], ByteCount::mib(2));
    let digest = Digest::of(&content);
    let image = ImageFile { role: FileRole::RawDisk, digest, size, virtual_size: size };
    let base: CachedImage = (image, cache.join("image"));
    fs::write(&base.1, content)?;
    let clones = ["vm", "vm1", "vm2"].map(key);
    for created in race(|at| hosts[at].create(&clones[at], Some(&base), ByteCount::mib(3))) {
        created?;
    }
    b.remove_unused_bases()?;
    // An encrypted directory keeps no images.
    if a.is_shared() && !(a.is_encrypted() && a.dir().is_some()) {
        // From now on, a clone can only come from the pool's one copy of the image.
        fs::remove_file(&base.1)?;
    }
    b.create(&clones[2], Some(&base), size)?;
    if let Some(file) = b.locate(&clones[2]).file() {
        ensure!(fs::metadata(file)?.len() < MIB.0, "the clone is not thin");
    }
    io(b, &clones[0], "read -P 7 0 2M; read -P 0 2M 1M; write -P 1 0 4k")?;
    a.remove_folder("vm")?;
    io(a, &clones[1], "read -P 7 0 2M; write -P 2 0 4k")?;

    a.flatten(&clones[1])?;
    b.flatten(&clones[1])?;
    a.rename(&clones[1], &key("kept"))?;
    clones.iter().try_for_each(|clone| b.remove_folder(&clone.folder))?;
    a.remove_unused_bases()?;
    let _ = fs::remove_file(&base.1);
    ensure!(b.create(&clones[0], Some(&base), size).is_err(), "the unused image remains");
    io(b, &key("kept"), "read -P 2 0 4k; read -P 7 1M 1M")
}

fn snapshots_revert([a, b]: Hosts<'_>) -> Result<()> {
    let disk = key("snapshots");
    a.create(&disk, None, MIB)?;
    io(a, &disk, "write -P 1 0 4k")?;
    a.locate(&disk).add_snapshot("first")?;
    io(b, &disk, "write -P 2 0 8k")?;
    b.locate(&disk).add_snapshot("second")?;
    b.locate(&disk).revert("first")?;
    io(a, &disk, "read -P 1 0 4k; read -P 0 4k 4k")?;
    a.locate(&disk).remove_snapshot("first")?;
    b.locate(&disk).remove_snapshot("first")?;
    ensure!(b.locate(&disk).revert("first").is_err());
    // A later snapshot survives a revert, and follows its disk to the trash and back.
    a.rename(&disk, &key("trashed"))?;
    b.rename(&key("trashed"), &disk)?;
    a.locate(&disk).revert("second")?;
    io(b, &disk, "read -P 2 0 8k")?;
    a.remove(&disk)?;
    a.create(&disk, None, MIB)?;
    ensure!(b.locate(&disk).revert("second").is_err(), "a new disk has an old snapshot");
    a.remove(&disk)?;
    ensure!(!b.exists(&disk)?);
    Ok(())
}

fn copies_replace_a_disk_atomically([a, b]: Hosts<'_>, dir: &Path) -> Result<()> {
    let (outside, disk) = (DirectoryBackend::local(dir.to_owned()), key("copies"));
    a.create(&disk, None, MIB)?;
    io(a, &disk, "write -P 1 0 4k")?;
    outside.import(&disk, &a.locate(&disk), None, &|| false)?;
    io(a, &disk, "write -P 2 0 1M")?;
    ensure!(b.import(&disk, &outside.locate(&disk), None, &|| true).is_err());
    io(a, &disk, "read -P 2 0 1M")?;
    b.import(&disk, &outside.locate(&disk), None, &|| false)?;
    assert_eq!(a.list("copies")?, [disk.file.as_str()]);
    io(a, &disk, "read -P 1 0 4k; read -P 0 4k 1020k")?;
    a.import(&key("twin"), &a.locate(&disk), None, &|| false)?;
    io(a, &disk, "write -P 3 0 4k")?;
    a.remove(&disk)?;
    io(b, &key("twin"), "read -P 1 0 4k")
}

fn one_host_wins_a_volume(hosts @ [a, b]: Hosts<'_>) -> Result<()> {
    let (volume, disks) = (PoolKey::new("volumes", "1.data.shop.qcow2"), ["x", "y"].map(key));
    a.create(&volume, None, MIB)?;
    io(b, &volume, "write -P 5 0 4k")?;
    assert_eq!(b.list("volumes")?, [volume.file.as_str()]);
    let won = race(|at| hosts[at].rename(&volume, &disks[at]).is_ok());
    ensure!(won[0] != won[1] && a.list("volumes")?.is_empty(), "{won:?}");
    let attached = &disks[usize::from(won[1])];
    a.create(&volume, None, MIB)?;
    ensure!(b.rename(&volume, attached).is_err(), "a disk was replaced");
    io(a, attached, "read -P 5 0 4k")
}

fn writer_is_seen_by_the_other_host([a, b]: Hosts<'_>) -> Result<()> {
    let disk = key("locked");
    a.create(&disk, None, MIB)?;
    let mut writer =
        qemu_io(&a.locate(&disk)).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut output = BufReader::new(writer.stdout.take().context("no stdout")?);
    writeln!(writer.stdin.as_mut().context("no stdin")?, "write 0 4k")?;
    output.read_line(&mut String::new())?;
    let was_open = b.is_open(&disk);
    // Waiting closes the writer's input, which ends it.
    ensure!(writer.wait()?.success());
    assert_eq!((was_open, b.is_open(&disk)), (true, false));
    Ok(())
}
