//! Parsing and verification of host and member certificates.
//!
//! The identity is a SPIFFE URI: `spiffe://<cluster>/host/<id>` or `/member/<id>`. Host names and
//! addresses play no part in authentication. A peer's certificate is trusted only through
//! [`verify`].

use std::fmt;

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ClusterId, Digest, Millis, Timestamp};
use novacron_transport_core::certificate::ValidityPeriod;
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::der_parser::Oid;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// A certificate's serial number: a random positive 16-byte integer, unique within the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Serial(pub [u8; 16]);

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The parsed certificate of a host or member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerCertificate {
    pub cluster: ClusterId,
    pub peer: Peer,
    pub serial: Serial,
    /// Digest of the issuer's name. Every CA has a different name.
    pub issuer: Digest,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// Identifies the join that a host's certificate descends from. Renewals change the key but keep
    /// this value. It is 0 for the first join, and grows with each rejoin.
    pub enrolment: Timestamp,
}

/// The subject attribute that holds [`PeerCertificate::enrolment`] in decimal: `serialNumber` (RFC 4519).
pub(super) const ENROLMENT_OID: [u64; 4] = [2, 5, 4, 5];
/// A certificate of release 0.2.0 names no enrolment, and counts as from one at its `not_before` plus
/// this margin, which covers backdating and skewed clocks.
const UNNAMED_ENROLMENT_MARGIN: Millis = Millis(10 * 60 * 1000);

impl PeerCertificate {
    /// Parses a DER certificate without checking its signature or expiry.
    ///
    /// # Errors
    /// [`CertificateError::Malformed`] if it is not a host or member certificate.
    pub fn from_der(der: &[u8]) -> Result<Self, CertificateError> {
        let certificate = parse(der)?;
        let uri = only_uri(&certificate)?;
        let (cluster, peer) = parse_spiffe(&uri)
            .ok_or_else(|| malformed(format!("`{uri}` is not a host or member identity")))?;
        let serial = certificate
            .raw_serial()
            .try_into()
            .map(Serial)
            .map_err(|_| malformed("its serial number is not 16 bytes long"))?;
        let not_before = timestamp(certificate.validity().not_before.timestamp());
        Ok(Self {
            cluster,
            peer,
            serial,
            issuer: Digest::of(certificate.issuer().as_raw()),
            not_before,
            not_after: timestamp(certificate.validity().not_after.timestamp()),
            enrolment: enrolment(&certificate)?.unwrap_or(not_before + UNNAMED_ENROLMENT_MARGIN),
        })
    }

    pub fn validity(&self) -> ValidityPeriod {
        ValidityPeriod { not_before: self.not_before, not_after: self.not_after }
    }
}

/// Why a certificate is not valid for a host or member of this cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    #[error("malformed certificate: {0}")]
    Malformed(String),
    #[error("the certificate is not signed by the cluster's CA")]
    NotSigned,
    #[error("the certificate is from a CA that was retired by a rotation")]
    Retired,
    #[error("the certificate expired")]
    Expired,
    #[error("the certificate is not valid yet; check for clock skew")]
    NotYetValid,
    #[error("the certificate is for another cluster ({0})")]
    WrongCluster(ClusterId),
    #[error("the certificate belongs to {found}, expected {expected}")]
    WrongPeer { expected: String, found: Peer },
}

/// Whether a certificate's owner is the TLS client or the TLS server.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TlsRole {
    Client,
    Server,
}

/// Verifies that `der` is valid for `cluster` and `role` at `now`, and that `ca` (DER) signed it,
/// directly or through `intermediates`.
pub(crate) fn verify(
    der: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    ca: &[u8],
    cluster: ClusterId,
    role: TlsRole,
    now: Timestamp,
) -> Result<PeerCertificate, CertificateError> {
    let leaf = EndEntityCert::try_from(der).map_err(from_webpki)?;
    let ca = CertificateDer::from(ca);
    let anchor = webpki::anchor_from_trusted_cert(&ca).map_err(from_webpki)?;
    let usage = match role {
        TlsRole::Client => KeyUsage::client_auth(),
        TlsRole::Server => KeyUsage::server_auth(),
    };
    let time = UnixTime::since_unix_epoch(std::time::Duration::from_millis(now.0));
    let algorithms = [webpki::ring::ECDSA_P256_SHA256];
    leaf.verify_for_usage(&algorithms, &[anchor], intermediates, time, usage, None, None)
        .map_err(from_webpki)?;
    let certificate = PeerCertificate::from_der(der)?;
    if certificate.cluster != cluster {
        return Err(CertificateError::WrongCluster(certificate.cluster));
    }
    Ok(certificate)
}

/// Returns the SPIFFE URI of a host or member.
pub(crate) fn spiffe_uri(cluster: ClusterId, peer: Peer) -> String {
    match peer {
        Peer::Host(id) => format!("{SCHEME}{cluster}/host/{id}"),
        Peer::Member(id) => format!("{SCHEME}{cluster}/member/{id}"),
    }
}

/// Returns the SPIFFE URI of a cluster's CA.
pub(crate) fn spiffe_authority_uri(cluster: ClusterId) -> String {
    format!("{SCHEME}{cluster}")
}

/// Extracts the cluster ID from a CA certificate.
pub(crate) fn authority_cluster(der: &[u8]) -> Result<ClusterId, CertificateError> {
    let uri = only_uri(&parse(der)?)?;
    uri.strip_prefix(SCHEME)
        .and_then(|cluster| cluster.parse().ok())
        .ok_or_else(|| malformed(format!("`{uri}` is not a cluster identity")))
}

const SCHEME: &str = "spiffe://";

fn parse_spiffe(uri: &str) -> Option<(ClusterId, Peer)> {
    let mut parts = uri.strip_prefix(SCHEME)?.split('/');
    let cluster = parts.next()?.parse().ok()?;
    let peer = match (parts.next()?, parts.next()?) {
        ("host", id) => Peer::Host(id.parse().ok()?),
        ("member", id) => Peer::Member(id.parse().ok()?),
        _ => return None,
    };
    parts.next().is_none().then_some((cluster, peer))
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(malformed("trailing bytes")),
        Err(error) => Err(malformed(error)),
    }
}

/// Returns the only URI among the subject alternative names. Several would make the identity
/// ambiguous.
fn only_uri(certificate: &X509Certificate<'_>) -> Result<String, CertificateError> {
    let names = certificate
        .subject_alternative_name()
        .map_err(malformed)?
        .ok_or_else(|| malformed("no subject alternative name"))?;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some((*uri).to_owned()),
        _ => None,
    });
    match (uris.next(), uris.next()) {
        (Some(uri), None) => Ok(uri),
        _ => Err(malformed("expected exactly one URI name")),
    }
}

fn enrolment(certificate: &X509Certificate<'_>) -> Result<Option<Timestamp>, CertificateError> {
    let oid = Oid::from(&ENROLMENT_OID).expect("the constant is a valid OID");
    let Some(attribute) = certificate.subject().iter_by_oid(&oid).next() else { return Ok(None) };
    let number = attribute.as_str().ok().and_then(|text| text.parse().ok());
    number.map(|it| Some(Timestamp(it))).ok_or_else(|| malformed("its enrolment is not a number"))
}

fn timestamp(seconds: i64) -> Timestamp {
    Timestamp(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
}

fn malformed(detail: impl fmt::Display) -> CertificateError {
    CertificateError::Malformed(detail.to_string())
}

fn from_webpki(error: webpki::Error) -> CertificateError {
    match error {
        webpki::Error::CertExpired { .. } => CertificateError::Expired,
        webpki::Error::CertNotValidYet { .. } => CertificateError::NotYetValid,
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
            CertificateError::NotSigned
        }
        other => malformed(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::{HostId, MemberId};
    use proptest::prelude::*;

    const CLUSTER: &str = "0190a1b2-0000-7000-8000-000000000001";
    const HOST: &str = "0190a1b2-0000-7000-8000-000000000002";

    #[test]
    fn spiffe_uris_round_trip_and_invalid_ones_are_rejected() {
        let cluster: ClusterId = CLUSTER.parse().unwrap();
        let host = Peer::Host(HOST.parse::<HostId>().unwrap());
        let member = Peer::Member(MemberId(3));
        for peer in [host, member] {
            assert_eq!(parse_spiffe(&spiffe_uri(cluster, peer)), Some((cluster, peer)));
        }
        assert_eq!(spiffe_uri(cluster, member), format!("spiffe://{CLUSTER}/member/3"));
        for wrong in [
            format!("https://{CLUSTER}/member/3"),
            format!("spiffe://{CLUSTER}"),
            format!("spiffe://{CLUSTER}/member/3/4"),
            format!("spiffe://{CLUSTER}/member/x"),
            format!("spiffe://{CLUSTER}/root/3"),
            format!("spiffe://invalid/host/{HOST}"),
        ] {
            assert_eq!(parse_spiffe(&wrong), None, "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn hostile_certificates_and_uris_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400), uri in ".{0,80}") {
            prop_assert!(PeerCertificate::from_der(&bytes).is_err());
            let _ = parse_spiffe(&format!("spiffe://{CLUSTER}/{uri}"));
        }
    }
}
