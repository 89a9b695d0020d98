//! Builds compression corpora from real guest memory, disk images, telemetry and XML.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use novacron_protocol::encoding::codec;
use novacron_tests::lab::guest::{self, Guest};
use novacron_tests::lab::process;

use super::qemu::Qemu;
use super::samples::{self, UsageRecord};
use crate::harness::progress;

/// A named input for the compression benchmark.
#[derive(Debug)]
pub(crate) struct Corpus {
    pub(crate) name: &'static str,
    pub(crate) content: Bytes,
}

/// Total size of the sample files that fill the test guest's memory and the test disk image. The
/// files are copied from this machine.
const FILES_BYTES: u64 = 120 << 20;
/// Number of telemetry batches in the test data, equal to three hours of one agent's output.
const SAMPLED: usize = 1_080;
const SAMPLED_EVERY: Duration = Duration::from_millis(20);
const PAGE_BYTES: usize = 4096;

/// Builds all inputs of the compression benchmark. `max` limits the size of the large ones, in
/// bytes.
pub(crate) fn make(cache: &Path, dir: &Path, max: usize) -> Result<Vec<Corpus>> {
    let tree = dir.join("files");
    copy_files(&tree).context("collect real files")?;
    progress("booting a guest and dumping its memory");
    let guest = Guest::obtain(cache)?;
    let memory = guest_memory(&guest, dir, &tree)?;
    progress("creating a disk image");
    let disk = disk_image(dir, &tree)?;
    progress("sampling two guests and this machine's processes");
    let of_guests = guest_samples(&guest, dir)?;
    let of_processes = samples::of_this_machine(SAMPLED, SAMPLED_EVERY);
    let of_full_host =
        |batches| encode(&samples::of_full_host(batches)).map(|content| middle(&content, max));
    let memory = middle(&memory, max);
    let disk = middle(&disk, max);
    let compressed = zstd::encode_all(&disk[..], 9).context("compress")?;
    let corpora = vec![
        Corpus { name: "guest memory", content: memory },
        Corpus { name: "qcow2 image", content: disk },
        // This input models a backlog of telemetry that is compressed and sent in one transfer.
        Corpus { name: "telemetry", content: of_full_host(&of_guests)? },
        Corpus { name: "libvirt xml", content: domains(max)? },
        Corpus { name: "compressed", content: compressed.into() },
        // The next three inputs test short transfers, which end before adaptive compression can
        // find the best codec. "idle telemetry" is mostly zeros, because most of the sampled
        // processes are idle kernel threads.
        Corpus { name: "idle telemetry", content: of_full_host(&of_processes)? },
        Corpus { name: "short telemetry", content: encode(&of_processes)? },
        Corpus { name: "short xml", content: xml()? },
    ];
    for corpus in &corpora {
        progress(&format!("{}: {} bytes", corpus.name, corpus.content.len()));
        ensure!(!corpus.content.is_empty(), "{} is empty", corpus.name);
    }
    Ok(corpora)
}

fn encode(batches: &[UsageRecord]) -> Result<Bytes> {
    let encoded: Result<Vec<Vec<u8>>, _> =
        batches.iter().map(|it| codec::encode(&(it.at, it.host, &it.vms))).collect();
    Ok(encoded?.concat().into())
}

/// Returns at most `max` bytes from the middle of `content`, because the start of a memory dump or
/// disk image is not representative.
fn middle(content: &Bytes, max: usize) -> Bytes {
    let start = (content.len().saturating_sub(max) / 2) & !4095;
    content.slice(start..content.len().min(start + max))
}

/// Copies up to about `FILES_BYTES` of this machine's programs, libraries and documents.
fn copy_files(tree: &Path) -> Result<()> {
    fs::create_dir_all(tree)?;
    let mut left = FILES_BYTES;
    for dir in ["/usr/bin", "/usr/lib/python3.11", "/usr/share/perl", "/usr/share/doc", "/usr/lib"]
    {
        let list = [dir, "-type", "f", "-size", "-4000k", "-size", "+0"];
        let Ok(found) = process::output(Command::new("find").args(list)) else { continue };
        let share = left / 2;
        let mut taken = 0;
        for (at, path) in found.lines().enumerate() {
            if taken > share {
                break;
            }
            let name = format!("{}-{at}", dir.replace('/', "_"));
            taken += fs::copy(path, tree.join(name)).unwrap_or(0);
        }
        left = left.saturating_sub(taken);
    }
    Ok(())
}

/// Boots a test guest with the files of the directory `tree` loaded into RAM, and returns a dump of
/// the guest's memory.
fn guest_memory(guest: &Guest, dir: &Path, tree: &Path) -> Result<Bytes> {
    let initrd = dir.join("initrd");
    fs::copy(&guest.initrd, &initrd)?;
    // Append the files to the initrd as another cpio archive; the kernel unpacks concatenated
    // archives in sequence.
    let append = format!("find . -type f | cpio --quiet -o -H newc >> {}", initrd.display());
    process::output(Command::new("sh").args(["-c", &append]).current_dir(tree))?;
    let qemu = Qemu::boot(&Guest { initrd, ..guest.clone() }, "", &dir.join("full"))?;
    let memory = qemu.into_memory(&dir.join("memory"))?;
    // Remove duplicate pages from the memory dump: freed guest pages all hold the same pattern and
    // would inflate the compression ratio.
    let mut seen = HashSet::new();
    let distinct = memory.as_chunks::<PAGE_BYTES>().0.iter().filter(|page| seen.insert(*page));
    Ok(distinct.flatten().copied().collect())
}

/// Collects telemetry from one idle and one busy guest.
fn guest_samples(guest: &Guest, dir: &Path) -> Result<Vec<UsageRecord>> {
    let idle = Qemu::boot(guest, "", &dir.join("idle"))?;
    let at_work = Qemu::boot(guest, guest::AT_WORK, &dir.join("at-work"))?;
    let pids = [idle.pid()?, at_work.pid()?];
    Ok(samples::of_processes(|| pids.to_vec(), SAMPLED, SAMPLED_EVERY))
}

/// Builds a qcow2 image whose ext4 file system holds a copy of the directory `tree`.
fn disk_image(dir: &Path, tree: &Path) -> Result<Bytes> {
    let file = |name: &str| -> PathBuf { dir.join(name) };
    let (raw, qcow2) = (file("disk.raw"), file("disk.qcow2"));
    let mke2fs = if Path::new("/sbin/mke2fs").exists() { "/sbin/mke2fs" } else { "mke2fs" };
    process::output(
        Command::new(mke2fs).args(["-q", "-F", "-t", "ext4", "-d"]).arg(tree).arg(&raw).arg("256M"),
    )?;
    process::output(
        Command::new("qemu-img").args(["convert", "-O", "qcow2"]).arg(&raw).arg(&qcow2),
    )?;
    Ok(fs::read(&qcow2).context("read the disk image")?.into())
}

/// Concatenates XML output of libvirt's test driver, libvirt's schema files and its CPU map files.
fn xml() -> Result<Bytes> {
    let mut text = String::new();
    for words in [&["capabilities"][..], &["dumpxml", "test"], &["net-dumpxml", "default"]] {
        text.push_str(&ask_test_driver(words)?);
    }
    for dir in ["/usr/share/libvirt/schemas", "/usr/share/libvirt/cpu_map"] {
        let Ok(entries) = fs::read_dir(dir) else { continue };
        let mut paths: Vec<PathBuf> =
            entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
        paths.sort();
        for path in paths {
            text.push_str(&fs::read_to_string(path).unwrap_or_default());
        }
    }
    Ok(text.into_bytes().into())
}

/// Generates `len` bytes of domain XML from libvirt's test domain, varying name, UUID, disk and
/// MAC.
fn domains(len: usize) -> Result<Bytes> {
    let [domain, uuid] = ["dumpxml", "domuuid"].map(|verb| ask_test_driver(&[verb, "test"]));
    let (domain, uuid) = (domain?, uuid?);
    let of_its_own = |number: u32| {
        let id = samples::vm_id(number);
        let [.., a, b, c] = id.as_bytes();
        let domain = domain
            .replace("<name>test", &format!("<name>vm{number}"))
            .replace(uuid.trim(), &id.to_string())
            .replace("diskimage1", &format!("{id}/disk.qcow2"))
            .replace("aa:bb:cc:dd:ee:ff", &format!("52:54:00:{a:02x}:{b:02x}:{c:02x}"));
        domain.into_bytes()
    };
    Ok((0..).flat_map(of_its_own).take(len).collect())
}

fn ask_test_driver(words: &[&str]) -> Result<String> {
    let output = process::output(Command::new("virsh").args(["-c", "test:///default"]).args(words));
    output.context("ask libvirt's test driver")
}
