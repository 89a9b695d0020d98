//! `novacron host image`: writes a cluster's settings into a copy of the host image.
//!
//! The kernel command lines in the image end with a placeholder of fixed size. Overwriting it needs no knowledge of
//! the partitions and file systems around it, and works for the iPXE script too.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use novacron_api::claim::UnclaimedHosts;
use novacron_protocol::DialAddress;
use novacron_protocol::wire::claim::ClusterContact;
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;

/// The placeholder is this, followed by [`PADDING`] underscores.
const MARKER: &str = "novacron.settings=";
const PADDING: usize = 1400;
const CHUNK_BYTES: u64 = 4 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct ImageArgs {
    /// novacron-host.img or network/boot.ipxe, from `make host-image`
    #[arg(required_unless_present = "print")]
    source: Option<PathBuf>,
    /// New file for the result
    #[arg(required_unless_present = "print")]
    target: Option<PathBuf>,
    /// Print the settings as kernel parameters instead, for another boot loader
    #[arg(long, conflicts_with = "source")]
    print: bool,
    /// Reach the members at this address instead of their own, until the claim (repeatable)
    #[arg(long = "member", value_name = "HOST:PORT", conflicts_with = "new_cluster")]
    members: Vec<DialAddress>,
    /// Let the machine start a cluster of its own
    #[arg(long)]
    new_cluster: bool,
    /// Reach the members and Debian's archive through this HTTP proxy; the image reveals its password
    #[arg(long, value_name = "URL", value_parser = proxy)]
    proxy: Option<String>,
    /// Install on the disk with this serial number or path [default: the smallest empty one]
    #[arg(long, value_parser = word)]
    disk: Option<String>,
    /// Erase a disk that holds data if there is no empty one; never an installed NovaCron
    #[arg(long)]
    overwrite: bool,
    /// Let root log in over SSH with this public key [default: no login]
    #[arg(long, value_name = "FILE")]
    ssh_key: Option<PathBuf>,
    /// Trust this minisign public key for `novacron upgrade start`
    #[arg(long, value_name = "FILE")]
    release_key: Option<PathBuf>,
    /// Add this parameter to the installed system's kernel command line (repeatable)
    #[arg(long, value_name = "PARAMETER", value_parser = word)]
    append: Vec<String>,
}

pub(super) fn run(invocation: &Invocation, args: &ImageArgs) -> CliResult {
    let settings = settings(invocation, args)?;
    let Some((source, target)) = args.source.as_ref().zip(args.target.as_ref()) else {
        return invocation
            .output
            .print(&json!({ "parameters": settings }), format!("{settings}\n"));
    };
    write_copy(source, target, &settings)?;
    let text = format!("wrote {}\n", target.display());
    invocation.output.print(&json!({ "file": target }), text)
}

fn settings(invocation: &Invocation, args: &ImageArgs) -> CliResult<String> {
    let mut settings = Vec::new();
    if !args.new_cluster {
        let text = invocation.client()?.get::<UnclaimedHosts>("/unclaimed-hosts")?.view.contact;
        let mut contact: ClusterContact = text
            .parse()
            .map_err(|_| CliError::new("the cluster's contact has an unknown format"))?;
        if !args.members.is_empty() {
            contact.members.clone_from(&args.members);
        }
        settings.push(format!("cluster={contact}"));
    }
    settings.extend(args.proxy.iter().map(|url| format!("proxy={url}")));
    settings.extend(args.disk.iter().map(|disk| format!("disk={disk}")));
    settings.extend(args.overwrite.then(|| "overwrite".to_owned()));
    if let Some(path) = &args.ssh_key {
        let is_key = |line: &str| ["ssh-", "ecdsa-", "sk-"].iter().any(|it| line.starts_with(it));
        settings
            .push(format!("ssh_key={}", STANDARD.encode(key_line(path, "SSH", is_key)? + "\n")));
    }
    if let Some(path) = &args.release_key {
        let is_key = |line: &str| line.starts_with("RW") && line.len() == 56;
        settings.push(format!("release_key={}", key_line(path, "minisign", is_key)?));
    }
    settings.extend(args.append.iter().map(|parameter| format!("append={parameter}")));
    Ok(Vec::from_iter(settings.iter().map(|it| format!("novacron.{it}"))).join(" "))
}

/// Reads a public key, and so refuses a private one.
fn key_line(path: &Path, kind: &str, is_key: impl Fn(&str) -> bool) -> CliResult<String> {
    let text = fs::read_to_string(path).map_err(|error| CliError::unreadable(path, &error))?;
    let line = text.lines().find(|line| is_key(line)).map(str::to_owned);
    line.ok_or_else(|| CliError::new(format!("{} is no {kind} public key", path.display())))
}

/// Accepts what systemd-boot, iPXE, the kernel and the installer's configuration files all take literally.
fn word(text: &str) -> Result<String, String> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "%+,-./:=@[]_~".contains(it);
    match text.chars().find(|it| !is_plain(*it)) {
        None if !text.is_empty() => Ok(text.to_owned()),
        None => Err("must not be empty".to_owned()),
        Some(other) => Err(format!("must not contain {other:?}; in a URL, write it with %")),
    }
}

fn proxy(text: &str) -> Result<String, String> {
    text.strip_prefix("http://").ok_or("must start with http://")?;
    word(text)
}

fn write_copy(source: &Path, target: &Path, settings: &str) -> CliResult {
    let size = MARKER.len() + PADDING;
    if settings.len() > size {
        return Err(CliError::new(format!(
            "the settings need {} bytes, and only {size} fit",
            settings.len()
        ))
        .hint("use an Ed25519 key for SSH, or name fewer members with --member"));
    }
    let unreadable = |error| CliError::unreadable(source, &error);
    let mut image = File::open(source).map_err(unreadable)?;
    let offsets = find_placeholders(&image).map_err(unreadable)?;
    if offsets.is_empty() {
        return Err(CliError::new(format!(
            "{} is no host image, or has settings already",
            source.display()
        )));
    }
    let unwritable = |error| CliError::new(format!("cannot write {}: {error}", target.display()));
    // A slip must not overwrite a file, or a disk of this machine.
    let mut copy = File::create_new(target)
        .map_err(|error| unwritable(error).hint("name a file that does not exist yet"))?;
    let mut fill = || {
        image.rewind()?;
        io::copy(&mut image, &mut copy)?;
        for offset in &offsets {
            copy.seek(SeekFrom::Start(*offset))?;
            copy.write_all(format!("{settings:size$}").as_bytes())?;
        }
        copy.sync_all()
    };
    // A copy without its settings would start a cluster of its own.
    fill().inspect_err(|_| drop(fs::remove_file(target))).map_err(unwritable)
}

fn find_placeholders(image: &File) -> io::Result<Vec<u64>> {
    let placeholder = format!("{MARKER}{}", "_".repeat(PADDING));
    let (mut window, mut start, mut offsets) = (Vec::new(), 0, Vec::new());
    while image.take(CHUNK_BYTES).read_to_end(&mut window)? > 0 {
        offsets
            .extend(memchr::memmem::find_iter(&window, &placeholder).map(|at| start + at as u64));
        // The rest may hold the beginning of a placeholder, but not a whole one.
        let done = window.len().saturating_sub(placeholder.len() - 1);
        window.drain(..done);
        start += done as u64;
    }
    Ok(offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_placeholder_is_filled_and_nothing_else_changes() {
        let dir = tempfile::tempdir().unwrap();
        let [source, target, again] = ["a", "b", "c"].map(|name| dir.path().join(name));
        // The first placeholder spans two chunks.
        let image =
            |text: &str| format!("{}{text}\n{text}\nend", "x".repeat(CHUNK_BYTES as usize - 9));
        fs::write(&source, image(&format!("{MARKER}{}", "_".repeat(PADDING)))).unwrap();
        write_copy(&source, &target, "novacron.overwrite").unwrap();
        let expected = image(&format!("{:1418}", "novacron.overwrite"));
        assert!(fs::read_to_string(&target).unwrap() == expected);

        assert!(write_copy(&source, &target, "").is_err(), "the target exists");
        assert!(write_copy(&target, &again, "").is_err(), "it has settings already");
        assert!(write_copy(&source, &again, &"x".repeat(1419)).is_err());
        assert!(!again.exists());
    }

    #[test]
    fn a_setting_cannot_add_another() {
        assert!(proxy("http://shop:p%24ss@[2001:db8::1]:3128").is_ok());
        for text in ["a novacron.overwrite", "a\nb", "a\"", "${x}", ""] {
            assert!(word(text).is_err(), "{text}");
        }
    }
}
