//! Transports of libvirt's native migration, against which NovaCron's migration is compared.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Result;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// TCP configuration for `virsh migrate`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum LibvirtTransport {
    /// Migrate over unencrypted TCP with CUBIC, the Linux default
    Cubic,
    /// Migrate over unencrypted TCP with BBR
    Bbr,
    /// Migrate with `virsh migrate --tls` and CUBIC, for comparison with NovaCron, which always
    /// encrypts
    Tls,
}

impl LibvirtTransport {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Cubic => "libvirt-cubic",
            Self::Bbr => "libvirt-bbr",
            Self::Tls => "libvirt-tls",
        }
    }

    /// Kernel name of the congestion control algorithm.
    pub(super) fn congestion(self) -> &'static str {
        match self {
            Self::Cubic | Self::Tls => "cubic",
            Self::Bbr => "bbr",
        }
    }
}

/// Writes QEMU's CA, client and server certificates for `addresses` into each of `dirs`.
pub(super) fn write_certificates(dirs: &[impl AsRef<Path>], addresses: &[Ipv4Addr]) -> Result<()> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "authority");
    let authority = CertifiedIssuer::self_signed(
        authority,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
    )?;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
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
