//! Import sources, and the VMs that a host finds on them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::identity::project::DEFAULT_PROJECT;
use crate::identity::secret::Sealed;
use crate::site::DEFAULT_SITE;
use crate::vm::VmSpec;
use crate::{Bounded as _, ByteCount, DialAddress, Name, SpecError};

/// The number of VMs in one [`SourcePage`].
pub const SOURCE_PAGE_VMS: usize = 25;

/// The software that runs the VMs of a source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[derive(strum::Display, strum::EnumString)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum SourceKind {
    /// vCenter or ESXi, over HTTPS.
    #[default]
    Vsphere,
    /// A libvirt host with QEMU, over SSH.
    Libvirt,
    /// One node of Proxmox VE, over SSH.
    Proxmox,
}

/// The settings of an import source. An omitted field takes its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ImportSourceSpec {
    pub kind: SourceKind,
    /// `HOST` or `HOST:PORT`, as the hosts of `site` reach it.
    pub address: String,
    pub user: String,
    /// The secret with vSphere's password, or with an SSH private key.
    pub secret: Option<Name>,
    /// The project of `secret`.
    pub project: Name,
    /// The site that receives the VMs. Only its hosts get the secret.
    pub site: Name,
    /// The server's SSH host keys, as `ssh-keyscan` prints them.
    pub known_hosts: String,
    /// The SHA-256 fingerprint of vSphere's certificate, in hexadecimal with or without colons.
    pub fingerprint: String,
    /// PEM certificates that HTTPS trusts instead of the system's, if there is no `fingerprint`.
    pub ca_certificates: String,
    /// The libvirt connection on the source host.
    pub libvirt_uri: String,
    /// Whether SSH compresses the disks. That helps below about 100 Mbit/s.
    pub compress: bool,
}

impl Default for ImportSourceSpec {
    fn default() -> Self {
        Self {
            kind: SourceKind::default(),
            address: String::new(),
            user: "root".to_owned(),
            secret: None,
            project: DEFAULT_PROJECT.parse().expect("the default project has a valid name"),
            site: DEFAULT_SITE.parse().expect("the default site has a valid name"),
            known_hosts: String::new(),
            fingerprint: String::new(),
            ca_certificates: String::new(),
            libvirt_uri: "qemu:///system".to_owned(),
            compress: false,
        }
    }
}

impl ImportSourceSpec {
    /// Returns the address with its port, or `None` if it is invalid.
    pub fn endpoint(&self) -> Option<DialAddress> {
        let port = if self.kind == SourceKind::Vsphere { 443 } else { 22 };
        self.address.parse().or_else(|_| format!("{}:{port}", self.address).parse()).ok()
    }

    /// Returns `fingerprint` in lower case and without colons.
    pub fn pinned_fingerprint(&self) -> Option<String> {
        Some(self.fingerprint.replace(':', "").to_ascii_lowercase()).filter(|it| !it.is_empty())
    }

    /// Lists the invalid fields.
    pub fn errors(&self) -> Vec<SpecError> {
        let is_ssh = self.kind != SourceKind::Vsphere;
        let is_digest = |it: String| it.len() == 64 && it.chars().all(|c| c.is_ascii_hexdigit());
        let conflicts = [
            (self.endpoint().is_none(), "address", "must be HOST or HOST:PORT"),
            (self.secret.is_none(), "secret", "must name the secret with the password or SSH key"),
            (
                is_ssh && self.known_hosts.is_empty(),
                "known_hosts",
                "must hold the server's keys, from `ssh-keyscan HOST`",
            ),
            (
                !self.pinned_fingerprint().is_none_or(is_digest),
                "fingerprint",
                "must be a SHA-256 digest in hexadecimal",
            ),
        ];
        let conflicts = conflicts.into_iter().filter(|it| it.0);
        let mut errors = self.breaches();
        errors.extend(conflicts.map(|(_, field, message)| SpecError::new(field, message)));
        errors
    }
}

/// A source's password or private key. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("SourceSecret(..)")]
pub struct SourceSecret(pub String);

/// What a host needs to connect to a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceAccess {
    pub name: Name,
    pub spec: ImportSourceSpec,
    /// `None` until a member has decrypted `sealed`.
    pub secret: Option<SourceSecret>,
    /// The encrypted secret. It is never sent to a host.
    pub sealed: Option<Sealed>,
}

/// Asks a host for one page of a source's VMs, which are sorted by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceQuery {
    pub access: SourceAccess,
    /// Selects the VMs with one of these names or ids. Empty selects all.
    pub wanted: Vec<String>,
    /// The number of selected VMs to skip.
    pub offset: usize,
}

/// At most [`SOURCE_PAGE_VMS`] VMs of a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcePage {
    pub vms: Vec<SourceVm>,
    /// The number of selected VMs on all pages.
    pub total: usize,
}

crate::impl_tagged!(SourceQuery, SourcePage);

/// A VM on a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SourceVm {
    /// The source's id, such as `vm-42`, `100` or a UUID.
    pub id: String,
    pub name: String,
    pub is_running: bool,
    /// The equivalent VM, whose NICs have no networks yet. `null` if a note blocks the import.
    pub spec: Option<Box<VmSpec>>,
    /// In the order in which the guest finds them.
    pub disks: Vec<SourceVmDisk>,
    /// In the order of the spec's NICs.
    pub nics: Vec<SourceVmNic>,
    /// Every setting that the VM does not keep as it is.
    pub notes: Vec<ImportNote>,
}

/// A disk of a [`SourceVm`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SourceVmDisk {
    /// The disk's name in the spec.
    pub name: Name,
    /// The source's name for the disk, such as `scsi0:1`.
    pub device: String,
    pub size: ByteCount,
    /// The datastore, storage or directory that holds the disk.
    pub storage: String,
}

/// A NIC of a [`SourceVm`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SourceVmNic {
    /// The name of the port group, bridge or network.
    pub network: String,
    pub is_connected: bool,
}

/// A difference between a VM and its import.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImportNote {
    pub kind: NoteKind,
    pub text: String,
}

/// The effect of an [`ImportNote`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NoteKind {
    /// The VM cannot be imported.
    Blocked,
    Changed,
    Dropped,
}

impl fmt::Display for ImportNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = match self.kind {
            NoteKind::Blocked => "blocks the import",
            NoteKind::Changed => "changed",
            NoteKind::Dropped => "not imported",
        };
        write!(f, "{label}: {}", self.text)
    }
}

impl SourceVm {
    /// Adds a note. One that blocks the import removes the spec.
    pub fn note(&mut self, kind: NoteKind, text: impl Into<String>) {
        self.spec.take_if(|_| kind == NoteKind::Blocked);
        self.notes.push(ImportNote { kind, text: text.into() });
        self.notes.sort();
        self.notes.dedup();
    }

    /// Describes what blocks the import, if anything does.
    pub fn blockers(&self) -> Option<String> {
        let blockers = self.notes.iter().filter(|note| note.kind == NoteKind::Blocked);
        self.spec.is_none().then(|| Vec::from_iter(blockers.map(|it| it.text.as_str())).join("; "))
    }
}

/// Turns a name on a source, such as `Mail Server (old)`, into a valid one: `mail-server-old`.
pub fn name_like(text: &str) -> Option<Name> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    Vec::from_iter(words).join("-").to_ascii_lowercase().parse().ok()
}
