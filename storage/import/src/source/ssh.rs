//! libvirt hosts and Proxmox VE nodes, through OpenSSH and a script that is sent with each request.
//!
//! Nothing is installed on the source, and its disks are only read. A pass sends the digest of each
//! block of the copy, and receives the blocks that differ. That works for every kind of storage, and
//! needs no snapshot: a pass beside the guest may read torn data, which the final pass corrects.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use novacron_protocol::import::source::{
    ImportSourceSpec, NoteKind, SOURCE_PAGE_VMS, SourcePage, SourceVm,
};
use novacron_protocol::{ByteCount, DialAddress};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{DiskCopy, Source, SourceError, SourceFirmware, SourceResult, describe, is_zero};
use crate::appliance::{EMPTY_UEFI_VARIABLES, proxmox};

const HELPER: &str = include_str!("ssh/helper.py");
const OPTIONS: &str = "BatchMode=yes IdentitiesOnly=yes IdentityAgent=none StrictHostKeyChecking=yes \
    GlobalKnownHostsFile=/dev/null UpdateHostKeys=no LogLevel=ERROR ConnectTimeout=15 \
    ServerAliveInterval=10 ServerAliveCountMax=3";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Time without a frame after which the source's storage counts as hung.
const SILENCE_MAX: Duration = Duration::from_secs(600);
const ABORT_POLL: Duration = Duration::from_secs(1);
/// Limit on an answer, and on the error output.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
/// The exit status of `ssh` itself, of a shell that lacks the program, and of the script if a retry may
/// succeed (`EX_TEMPFAIL`).
const SSH_FAILED: i32 = 255;
const NOT_FOUND: i32 = 127;
const TRY_AGAIN: i32 = 75;

/// A block has the first half of its SHA-256 digest, or only zeros if the block has.
const DIGEST_BYTES: usize = 16;
const BLOCK_BYTES_MIN: u64 = 64 << 10;
/// Keeps the digests of a disk within 64 MiB.
const BLOCKS_MAX: u64 = 1 << 22;
/// The kinds of the script's frames. Each has a big-endian `u64` with the number of a block.
const FRAME_ZERO: u8 = 0;
const FRAME_DATA: u8 = 1;
const FRAME_CHECKED_UP_TO: u8 = 2;

/// A domain of a libvirt host.
#[derive(Debug, Deserialize)]
pub struct LibvirtDomain {
    /// Its persistent definition, in which every disk that can be read is a file.
    pub xml: String,
    /// The virtual size in bytes of each such file, or why it is unusable.
    pub sizes: BTreeMap<String, Result<u64, String>>,
    /// The storage of each disk, by its target name.
    pub storages: BTreeMap<String, String>,
    /// Whether [`Source::firmware`] returns the state of its TPM.
    pub keeps_tpm: bool,
}

/// Gives a VM the hardware of a domain.
pub type DomainReader = fn(SourceVm, &LibvirtDomain) -> SourceVm;

/// The script's description of a VM.
#[derive(Deserialize)]
struct ListedVm {
    id: String,
    name: String,
    is_running: bool,
    blockers: Vec<String>,
    dropped: Vec<String>,
    keeps_nvram: bool,
    domain: Option<LibvirtDomain>,
    /// A configuration of Proxmox VE, and the storage of each disk.
    config: Option<(String, BTreeMap<String, String>)>,
}

pub(super) struct SshSource {
    spec: ImportSourceSpec,
    address: DialAddress,
    /// Has the files `key` and `known_hosts`.
    dir: TempDir,
    read_domain: DomainReader,
}

impl SshSource {
    pub(super) fn new(
        spec: &ImportSourceSpec,
        address: DialAddress,
        key: &str,
        secrets_dir: &Path,
        read_domain: DomainReader,
    ) -> io::Result<Self> {
        let private = fs::Permissions::from_mode(0o700);
        let dir = tempfile::Builder::new().permissions(private).tempdir_in(secrets_dir)?;
        for (name, text) in [("key", key), ("known_hosts", &spec.known_hosts)] {
            let path = dir.path().join(name);
            // OpenSSH refuses a key without its last line break.
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
            writeln!(file, "{}", text.trim())?;
        }
        Ok(Self { spec: spec.clone(), address, dir, read_domain })
    }

    fn command(&self, action: &str, arguments: &Value) -> Command {
        let ImportSourceSpec { kind, user, libvirt_uri, compress, .. } = &self.spec;
        let ip = self.address.literal().map(|address| address.ip().to_string());
        let host = ip.as_deref().or(self.address.dns_name()).unwrap_or_default();
        let mut ssh = Command::new("prlimit");
        ssh.args([&format!("--fsize={OUTPUT_BYTES_MAX}"), "ssh"]);
        ssh.args(["-F", "none", "-T", "-p", &self.address.port().to_string(), "-l", user]);
        ssh.args(OPTIONS.split_whitespace().map(|option| format!("-o{option}")));
        ssh.arg(format!("-oUserKnownHostsFile={}", self.dir.path().join("known_hosts").display()));
        ssh.arg("-i").arg(self.dir.path().join("key")).args(compress.then_some("-C"));
        let request = json!([kind, libvirt_uri, action, arguments]).to_string();
        let quote = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        ssh.args(["--", host, "python3", "-c", &quote(HELPER), &quote(&request)]);
        ssh
    }

    fn request<T: DeserializeOwned>(&self, action: &str, arguments: &Value) -> SourceResult<T> {
        let waiting = Duration::from_secs(arguments["timeout_s"].as_u64().unwrap_or_default());
        let mut command = self.command(action, arguments);
        let output = novacron_process::run(&mut command, &[], REQUEST_TIMEOUT + waiting);
        let output = output.map_err(spawn_error)?;
        self.check(output.status, &String::from_utf8_lossy(&output.stderr))?;
        serde_json::from_slice(&output.stdout).map_err(|error| self.garbled(error))
    }

    fn check(&self, status: ExitStatus, errors: &str) -> SourceResult {
        let (address, user) = (&self.address, &self.spec.user);
        let cause = errors.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default().trim();
        Err(match status.code() {
            Some(0) => return Ok(()),
            Some(SSH_FAILED) if errors.contains("Host key verification failed") => {
                SourceError::Refused(format!(
                    "the SSH host key of {address} is not among the source's `known_hosts`"
                ))
            }
            Some(SSH_FAILED) if errors.contains("Permission denied") => {
                SourceError::Refused(format!(
                    "{address} refuses the SSH key for user {user}; it must be authorized, and have no \
                 passphrase"
                ))
            }
            Some(SSH_FAILED) | None => {
                SourceError::Unavailable(format!("cannot reach {address}: {cause}"))
            }
            Some(TRY_AGAIN) => SourceError::Unavailable(cause.to_owned()),
            Some(NOT_FOUND) if cause.starts_with("prlimit") => {
                SourceError::Refused("the host needs the package openssh-client".to_owned())
            }
            Some(NOT_FOUND) => SourceError::Refused(format!("{address} needs python3")),
            Some(_) => SourceError::Refused(cause.to_owned()),
        })
    }

    fn garbled(&self, error: impl std::fmt::Display) -> SourceError {
        let address = &self.address;
        SourceError::Refused(format!(
            "cannot read the answer of {address}: {error}; its shell must print nothing"
        ))
    }

    fn describe(&self, listed: ListedVm) -> SourceVm {
        let mut vm = describe::blank(listed.id, listed.name, listed.is_running);
        if let Some(domain) = &listed.domain {
            vm = (self.read_domain)(vm, domain);
        }
        if let Some((text, storages)) = &listed.config {
            vm = describe::with_hardware(vm, proxmox::parse(text), |disk| {
                (storages.get(&disk.device).cloned().unwrap_or_default(), disk.size)
            });
        }
        vm.notes.retain(|note| !(listed.keeps_nvram && note.text == EMPTY_UEFI_VARIABLES));
        listed.blockers.into_iter().for_each(|text| vm.note(NoteKind::Blocked, text));
        listed.dropped.into_iter().for_each(|text| vm.note(NoteKind::Dropped, text));
        vm
    }
}

impl Source for SshSource {
    fn list(&self, wanted: &[String], offset: usize) -> SourceResult<SourcePage> {
        let query = json!({ "wanted": wanted, "offset": offset, "limit": SOURCE_PAGE_VMS });
        let (mut listed, total): (Vec<ListedVm>, _) = self.request("list_vms", &query)?;
        listed.truncate(SOURCE_PAGE_VMS);
        Ok(SourcePage { vms: listed.into_iter().map(|vm| self.describe(vm)).collect(), total })
    }

    fn shut_down(&self, vm: &str, timeout: Duration) -> SourceResult<bool> {
        self.request("shut_down", &json!({ "vm": vm, "timeout_s": timeout.as_secs() }))
    }

    fn power_off(&self, vm: &str) -> SourceResult {
        self.request("power_off", &json!({ "vm": vm }))
    }

    fn start(&self, vm: &str) -> SourceResult {
        self.request("start", &json!({ "vm": vm }))
    }

    fn disable_autostart(&self, vm: &str) -> SourceResult {
        self.request("disable_autostart", &json!({ "vm": vm }))
    }

    fn firmware(&self, vm: &str) -> SourceResult<SourceFirmware> {
        let parts: [Option<String>; 2] = self.request("firmware", &json!({ "vm": vm }))?;
        let [nvram, tpm] = parts.map(|part| {
            part.map(|text| BASE64.decode(text)).transpose().map_err(|error| self.garbled(error))
        });
        Ok(SourceFirmware { nvram: nvram?, tpm: tpm? })
    }

    fn copy(&self, vm: &str, copy: &mut DiskCopy<'_>) -> SourceResult {
        let blocks = BlockLayout::of(copy.disk.size);
        if copy.progress.digests.is_empty() {
            copy.progress.digests = read_digests(copy, blocks)?;
        }
        // The guest may have run since a final pass was interrupted.
        let first = if copy.is_final { 0 } else { copy.progress.next_block };
        let (mut input, mut errors) =
            (tempfile::tempfile_in(copy.work_dir)?, tempfile::tempfile()?);
        input.write_all(&copy.progress.digests[first as usize * DIGEST_BYTES..])?;
        input.rewind()?;
        let arguments = json!({
            "vm": vm, "device": copy.disk.device, "size": blocks.size, "block": blocks.block_bytes,
            "first": first, "is_final": copy.is_final,
        });
        let mut ssh = self.command("copy", &arguments);
        // Unlike a pipe, a socket has a timeout.
        let (frames, output) = UnixStream::pair()?;
        frames.set_read_timeout(Some(ABORT_POLL))?;
        let spawned =
            ssh.stdin(input).stdout(OwnedFd::from(output)).stderr(errors.try_clone()?).spawn();
        drop(ssh);
        let mut child = spawned.map_err(spawn_error)?;
        let received = receive(BufReader::with_capacity(1 << 20, frames), copy, blocks);
        if received.is_err() {
            let _ = child.kill();
        }
        let status = child.wait()?;
        let committed = copy.target.commit(copy.progress);
        if committed.is_err() || matches!(received, Err(SourceError::Local(_))) {
            copy.progress.digests.clear();
        }
        let is_complete = received?;
        committed?;
        let mut text = Vec::new();
        errors.rewind().and_then(|()| errors.take(1 << 20).read_to_end(&mut text))?;
        self.check(status, &String::from_utf8_lossy(&text))?;
        copy.progress.next_block = 0;
        if is_complete { Ok(()) } else { Err(self.garbled("the disk's data ends early")) }
    }
}

fn spawn_error(error: io::Error) -> SourceError {
    SourceError::Unavailable(error.to_string().replace("prlimit", "ssh"))
}

/// The division of a disk into blocks, of which the last may be shorter.
#[derive(Debug, Clone, Copy)]
struct BlockLayout {
    size: u64,
    block_bytes: u64,
}

impl BlockLayout {
    fn of(ByteCount(size): ByteCount) -> Self {
        Self {
            size,
            block_bytes: size.div_ceil(BLOCKS_MAX).next_power_of_two().max(BLOCK_BYTES_MIN),
        }
    }

    fn count(self) -> u64 {
        self.size.div_ceil(self.block_bytes)
    }

    fn range(self, block: u64) -> std::ops::Range<u64> {
        block * self.block_bytes..self.size.min((block + 1) * self.block_bytes)
    }
}

fn set_digest(digests: &mut [u8], block: u64, data: &[u8]) {
    let slot = &mut digests[block as usize * DIGEST_BYTES..][..DIGEST_BYTES];
    match is_zero(data) {
        true => slot.fill(0),
        false => slot.copy_from_slice(&digest(&SHA256, data).as_ref()[..DIGEST_BYTES]),
    }
}

/// Computes the digests from what the copy really holds, so that a crash needs no record.
fn read_digests(copy: &DiskCopy<'_>, blocks: BlockLayout) -> SourceResult<Vec<u8>> {
    let mut digests = vec![0; blocks.count() as usize * DIGEST_BYTES];
    let (mut buffer, mut next) = (Vec::new(), 0);
    for extent in copy.target.data_extents(0..blocks.size)? {
        let end = extent.end.div_ceil(blocks.block_bytes);
        for block in (extent.start / blocks.block_bytes).max(next)..end {
            copy.advance(0, 1)?;
            let range = blocks.range(block);
            buffer.resize((range.end - range.start) as usize, 0);
            copy.target.read_at(range.start, &mut buffer)?;
            set_digest(&mut digests, block, &buffer);
        }
        next = end;
    }
    Ok(digests)
}

/// Fills `buffer`. Returns false if the stream ends first.
fn fill(frames: &mut impl Read, mut buffer: &mut [u8], copy: &DiskCopy<'_>) -> SourceResult<bool> {
    let mut heard_at = Instant::now();
    while !buffer.is_empty() {
        match frames.read(buffer) {
            Ok(0) => return Ok(false),
            Ok(len) => (buffer, heard_at) = (&mut buffer[len..], Instant::now()),
            Err(_) if heard_at.elapsed() > SILENCE_MAX => {
                return Err(SourceError::Unavailable("the source has stopped sending".to_owned()));
            }
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                copy.advance(0, 1)?;
            }
            Err(_) => return Ok(false),
        }
    }
    Ok(true)
}

/// Applies the script's frames. Returns whether they have covered the disk to its end.
fn receive(
    mut frames: impl Read,
    copy: &mut DiskCopy<'_>,
    blocks: BlockLayout,
) -> SourceResult<bool> {
    let (mut header, mut data) = ([0; 9], Vec::new());
    // The exit status tells why the output has ended.
    while fill(&mut frames, &mut header, copy)? {
        let [kind, number @ ..] = header;
        let block = u64::from_be_bytes(number);
        match kind {
            FRAME_CHECKED_UP_TO if block == blocks.count() => return Ok(true),
            FRAME_CHECKED_UP_TO if block < blocks.count() => copy.progress.next_block = block,
            FRAME_ZERO if block < blocks.count() => {
                copy.target.zero(blocks.range(block))?;
                set_digest(&mut copy.progress.digests, block, &[]);
            }
            FRAME_DATA if block < blocks.count() => {
                let range = blocks.range(block);
                data.resize((range.end - range.start) as usize, 0);
                if !fill(&mut frames, &mut data, copy)? {
                    break;
                }
                copy.target.write_at(range.start, &data)?;
                set_digest(&mut copy.progress.digests, block, &data);
            }
            _ => return Err(SourceError::Refused("the source sent invalid data".to_owned())),
        }
        copy.advance(block, blocks.count())?;
    }
    Ok(false)
}
