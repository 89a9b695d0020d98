//! The ways in which libvirt sends a guest by itself.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Result;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Peer {
    /// Plain TCP with CUBIC: what a host has unless somebody changed it.
    Cubic,
    /// Plain TCP with BBR.
    Bbr,
    /// With CUBIC, and encrypted as NovaCron's guests always are: `virsh migrate --tls`.
    Tls,
}

impl Peer {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Cubic => "libvirt-cubic",
            Self::Bbr => "libvirt-bbr",
            Self::Tls => "libvirt-tls",
        }
    }

    /// How its connections are paced, by the kernel's name.
    pub(super) fn congestion(self) -> &'static str {
        match self {
            Self::Cubic | Self::Tls => "cubic",
            Self::Bbr => "bbr",
        }
    }
}

/// Writes to each of `dirs` what QEMU needs to speak TLS with the hosts at `addresses`, as client and as server.
pub(super) fn write_certificates(dirs: &[impl AsRef<Path>], addresses: &[Ipv4Addr]) -> Result<()> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "authority");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    let key = KeyPair::generate()?;
    let names: Vec<String> = addresses.iter().map(Ipv4Addr::to_string).collect();
    let certificate = CertificateParams::new(names)?.signed_by(&key, &authority)?;
    for dir in dirs.iter().map(AsRef::as_ref) {
        fs::write(dir.join("ca-cert.pem"), authority.pem())?;
        for side in ["client", "server"] {
            fs::write(dir.join(format!("{side}-cert.pem")), certificate.pem())?;
            fs::write(dir.join(format!("{side}-key.pem")), key.serialize_pem())?;
        }
    }
    Ok(())
}
