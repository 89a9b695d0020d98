//! Verifies certificates against a trust bundle, and stores bundles in PEM files.

use novacron_protocol::encoding::codec;
use novacron_protocol::federation::peer::PeerContact;
use novacron_protocol::identity::pki::{AUTHORITIES_MAX, TrustBundle};
use novacron_protocol::limits::{HELLO_BYTES_MAX, MEMBERS_MAX};
use novacron_protocol::{ClusterId, Digest};
use pem::Pem;
use rustls_pki_types::CertificateDer;

use crate::clock;
use crate::pki::certificate::{self, CertificateError, PeerCertificate, TlsRole};
use crate::pki::pem_file;

const LABEL: &str = "NOVACRON TRUST BUNDLE";
/// Maximum size of a CA certificate. Ours are about 550 bytes.
const CERTIFICATE_BYTES_MAX: usize = 1 << 10;

/// Returns the trusted root certificates as PEM, newest first.
pub fn roots_pem(trust: &TrustBundle) -> String {
    let roots: Vec<_> = trust.trusted_roots().map(|root| Pem::new("CERTIFICATE", root)).collect();
    pem::encode_many(&roots)
}

/// Returns the generation and root certificate of the CA that `certificate` names as its issuer.
/// Does not verify the signature.
pub(crate) fn issuer_of<'a>(
    trust: &'a TrustBundle,
    certificate: &PeerCertificate,
) -> Option<(u32, &'a [u8])> {
    let mut roots = trust.generations().map(|(generation, ca)| (generation, ca.root.as_slice()));
    roots.find(|(_, root)| {
        certificate::parse(root)
            .is_ok_and(|root| Digest::of(root.subject().as_raw()) == certificate.issuer)
    })
}

/// Verifies the certificate of a node of `cluster` against that cluster's trusted roots.
///
/// `cross_certificates` are used only for an unknown issuer, which this node meets if it missed a
/// rotation. The key of an old CA therefore cannot stand in for a known newer CA.
pub(crate) fn verify(
    trust: &TrustBundle,
    cluster: ClusterId,
    leaf: &CertificateDer<'_>,
    cross_certificates: &[CertificateDer<'_>],
    role: TlsRole,
) -> Result<PeerCertificate, CertificateError> {
    verify_at(trust, cluster, leaf, cross_certificates, role, clock::now())
}

/// Like [`verify`], as of the time `now`.
pub(crate) fn verify_at(
    trust: &TrustBundle,
    cluster: ClusterId,
    leaf: &CertificateDer<'_>,
    cross_certificates: &[CertificateDer<'_>],
    role: TlsRole,
    now: novacron_protocol::Timestamp,
) -> Result<PeerCertificate, CertificateError> {
    match issuer_of(trust, &PeerCertificate::from_der(leaf)?) {
        Some((issuer, _)) if trust.is_retired(issuer) => Err(CertificateError::Retired),
        Some((_, root)) => certificate::verify(leaf, &[], root, cluster, role, now),
        None => {
            let root = trust.root(trust.issuing_generation()).unwrap_or_default();
            certificate::verify(leaf, cross_certificates, root, cluster, role, now)
        }
    }
}

/// Validates what another cluster says about itself, before it is stored.
///
/// # Errors
/// If the bundle or the address list is empty or too large, or a trusted root is not a CA of
/// `cluster`.
pub fn check_contact(cluster: ClusterId, contact: &PeerContact) -> Result<(), CertificateError> {
    if !(1..=MEMBERS_MAX).contains(&contact.addresses.len()) {
        return Err(CertificateError::Malformed("invalid number of member addresses".into()));
    }
    validate(&contact.trust)?;
    contact.trust.trusted_roots().try_for_each(|root| match certificate::authority_cluster(root)? {
        named if named == cluster => Ok(()),
        named => Err(CertificateError::WrongCluster(named)),
    })
}

/// Verifies that a trusted or retired CA signed `der`, which may have expired. Returns the parsed
/// certificate and the CA's generation.
pub(super) fn verify_issuer(
    trust: &TrustBundle,
    der: &[u8],
) -> Result<(PeerCertificate, u32), CertificateError> {
    let info = PeerCertificate::from_der(der)?;
    let (generation, root) = issuer_of(trust, &info).ok_or(CertificateError::NotSigned)?;
    let cluster = certificate::authority_cluster(root)?;
    certificate::verify(&der.into(), &[], root, cluster, TlsRole::Client, info.not_before)?;
    Ok((info, generation))
}

/// Checks the size of a bundle, and that it has its trusted roots and they are CA certificates.
pub(super) fn validate(trust: &TrustBundle) -> Result<(), CertificateError> {
    let mut all = trust.authorities.iter().flat_map(|ca| ca.cross.iter().chain([&ca.root]));
    if trust.authorities.len() > AUTHORITIES_MAX
        || all.any(|der| der.len() > CERTIFICATE_BYTES_MAX)
        || trust.trusted_roots().count() != 1 + usize::from(trust.is_rotating())
    {
        return Err(CertificateError::Malformed(
            "the trust bundle is incomplete or too large".into(),
        ));
    }
    trust.trusted_roots().try_for_each(|root| certificate::authority_cluster(root).map(drop))
}

/// Returns the certificates that a node presents after its own, which CA generation `issuer` signed.
///
/// Joining nodes need the roots, because a join token holds only a fingerprint. Cross-certificates
/// come first, because some clients follow only the first certificate whose name matches.
pub(super) fn chain(trust: &TrustBundle, issuer: u32) -> Vec<CertificateDer<'static>> {
    let ancestors = trust.generations().filter(|(generation, _)| *generation <= issuer);
    let cross = ancestors.filter_map(|(_, ca)| ca.cross.as_deref());
    cross.chain(trust.trusted_roots()).map(|der| der.to_vec().into()).collect()
}

pub(super) fn to_section(trust: &TrustBundle) -> Pem {
    Pem::new(LABEL, codec::encode(trust).expect("a trust bundle always encodes"))
}

pub(super) fn from_sections(sections: &[Pem]) -> Result<TrustBundle, CertificateError> {
    pem_file::section(sections, LABEL, 0)
        .and_then(|bytes| codec::decode(bytes, HELLO_BYTES_MAX).ok())
        .ok_or_else(|| {
            CertificateError::Malformed(format!("section `{LABEL}` is missing or invalid"))
        })
}
