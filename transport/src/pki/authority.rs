//! The cluster's certificate authority (CA), which signs host and member certificates.
//!
//! It is created by `init` and replaced by a rotation. Every member holds its key, so any member
//! can admit hosts. Only the public key of a certificate signing request (CSR) is used; the signer
//! chooses the identity, validity and key usage.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use novacron_protocol::identity::pki::{CaCertificates, TrustBundle};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ClusterId, DialAddress, Digest, HostId, MemberId, Timestamp};
use pem::Pem;
use rcgen::PublicKeyData as _;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
    SerialNumber, date_time_ymd,
};
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};

use crate::clock;
use crate::pki::certificate::{ENROLMENT_OID, authority_cluster, spiffe_authority_uri, spiffe_uri};
use crate::pki::signature::DesiredStateKey;
use crate::pki::{pem_file, trust};

/// The cluster's certificate authority. Its key is never printed.
#[derive(derive_more::Debug)]
#[debug("ClusterAuthority {{ cluster: {cluster:?}, .. }}")]
pub struct ClusterAuthority {
    cluster: ClusterId,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    trust: TrustBundle,
    desired_state_key: DesiredStateKey,
}

/// Why the CA could not be loaded, saved or used for signing.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The CSR is not a self-signed PKCS #10 request for a P-256 key.
    #[error("certificate request is not valid: {0}")]
    BadRequest(String),
    /// The stored CA key or certificate is damaged; restore it from another member.
    #[error("the stored CA is not usable: {0}")]
    Unusable(String),
    #[error("cannot sign the certificate")]
    Signing(#[source] rcgen::Error),
    #[error("cannot read or write {path}")]
    File { path: String, source: std::io::Error },
}

impl ClusterAuthority {
    /// The file that holds the CA key.
    pub const FILE: &str = FILE_NAME;

    /// Generates the CA of a new cluster.
    ///
    /// # Errors
    /// [`AuthorityError::Signing`] if key generation or signing fails.
    pub fn create(cluster: ClusterId) -> Result<Self, AuthorityError> {
        let key = new_key().map_err(AuthorityError::Signing)?;
        let root = authority_params(cluster).self_signed(&key).map_err(AuthorityError::Signing)?;
        Self::from_parts(TrustBundle::first(root.der().to_vec()), key.serialized_der())
    }

    /// Generates and cross-signs the CA that will replace this one. Returns its certificates and
    /// its private key (PKCS #8 DER).
    ///
    /// # Errors
    /// [`AuthorityError::Signing`] if key generation or signing fails.
    pub fn successor(&self) -> Result<(CaCertificates, Vec<u8>), AuthorityError> {
        let key = new_key().map_err(AuthorityError::Signing)?;
        let mut params = authority_params(self.cluster);
        let root = params.self_signed(&key).map_err(AuthorityError::Signing)?.der().to_vec();
        params.use_authority_key_identifier_extension = true;
        let cross = params.signed_by(&key, &self.issuer).map_err(AuthorityError::Signing)?;
        Ok((CaCertificates { root, cross: Some(cross.der().to_vec()) }, key.serialize_der()))
    }

    /// Builds the issuing CA of `trust` from its private key (PKCS #8 DER).
    ///
    /// # Errors
    /// [`AuthorityError::Unusable`] if either is malformed or they do not match.
    pub fn from_parts(trust: TrustBundle, key: &[u8]) -> Result<Self, AuthorityError> {
        let unusable =
            |detail: &dyn std::fmt::Display| AuthorityError::Unusable(detail.to_string());
        trust::validate(&trust).map_err(|error| unusable(&error))?;
        let certificate = trust.root(trust.issuing_generation()).unwrap_or_default();
        let cluster = authority_cluster(certificate).map_err(|error| unusable(&error))?;
        let certificate = CertificateDer::from(certificate.to_vec());
        let key = KeyPair::try_from(key).map_err(|error| unusable(&error))?;
        if !matches_key(&certificate, &key) {
            return Err(unusable(&"the private key does not match the certificate"));
        }
        let desired_state_key =
            DesiredStateKey::endorsed_by(&key).map_err(AuthorityError::Signing)?;
        let issuer =
            Issuer::from_ca_cert_der(&certificate, key).map_err(|error| unusable(&error))?;
        Ok(Self { cluster, certificate, issuer, trust, desired_state_key })
    }

    /// Loads the CA from `<dir>/authority.pem`.
    ///
    /// # Errors
    /// [`AuthorityError`] if the file is unreadable or invalid.
    pub fn load(dir: &Path) -> Result<Self, AuthorityError> {
        let path = dir.join(FILE_NAME);
        let sections = pem_file::read(&path)
            .map_err(|source| AuthorityError::File { path: path.display().to_string(), source })?;
        Self::from_sections(&sections)
    }

    /// Parses the output of [`Self::to_pem`].
    ///
    /// # Errors
    /// [`AuthorityError::Unusable`] if the text is not a valid CA.
    pub fn from_pem(text: &str) -> Result<Self, AuthorityError> {
        let sections =
            pem::parse_many(text).map_err(|error| AuthorityError::Unusable(error.to_string()))?;
        Self::from_sections(&sections)
    }

    fn from_sections(sections: &[Pem]) -> Result<Self, AuthorityError> {
        let key = pem_file::section(sections, "PRIVATE KEY", 0)
            .ok_or_else(|| AuthorityError::Unusable("missing PEM section `PRIVATE KEY`".into()))?;
        let trust = trust::from_sections(sections)
            .map_err(|error| AuthorityError::Unusable(error.to_string()))?;
        Self::from_parts(trust, key)
    }

    /// Returns the private key and certificate as PEM. Keep it secret: it can sign any identity in
    /// the cluster.
    pub fn to_pem(&self) -> String {
        pem::encode_many(&self.sections())
    }

    fn sections(&self) -> [Pem; 3] {
        // The certificate is also in the bundle. Its own section is for tools such as `openssl`.
        [
            Pem::new("PRIVATE KEY", self.key()),
            Pem::new("CERTIFICATE", self.certificate()),
            trust::to_section(&self.trust),
        ]
    }

    /// Writes `<dir>/authority.pem`, mode 0600, atomically.
    ///
    /// # Errors
    /// [`AuthorityError::File`] if the file cannot be written.
    pub fn save(&self, dir: &Path) -> Result<(), AuthorityError> {
        let path = dir.join(FILE_NAME);
        pem_file::write(&path, &self.sections())
            .map_err(|source| AuthorityError::File { path: path.display().to_string(), source })
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the CA certificate as DER.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    pub fn certificate_pem(&self) -> String {
        pem::encode(&Pem::new("CERTIFICATE", self.certificate()))
    }

    /// Returns the CA's private key as PKCS #8 DER.
    pub fn key(&self) -> &[u8] {
        self.issuer.key().serialized_der()
    }

    /// Returns the trust bundle in which this is the issuing CA.
    pub fn trust(&self) -> &TrustBundle {
        &self.trust
    }

    /// Signs `text`, which describes a host's desired state, with this process's desired-state key.
    /// The result includes the CA's endorsement of that key.
    ///
    /// # Errors
    /// [`AuthorityError::Signing`] if signing fails.
    pub fn sign_message(&self, text: &[u8]) -> Result<Vec<u8>, AuthorityError> {
        self.desired_state_key.sign(text).map_err(AuthorityError::Signing)
    }

    /// SHA-256 of the certificate.
    pub fn fingerprint(&self) -> [u8; 32] {
        fingerprint(&self.certificate)
    }

    /// Issues a certificate (DER) for the public key in `csr`, to a host that has never rejoined.
    ///
    /// # Errors
    /// [`AuthorityError::BadRequest`] if the CSR is invalid.
    pub fn sign_host(
        &self,
        csr: &[u8],
        host: HostId,
        ttl: Duration,
    ) -> Result<Vec<u8>, AuthorityError> {
        self.sign_enrolled_host(csr, host, Timestamp(0), ttl)
    }

    /// Like [`Self::sign_host`], with the given [`enrolment`](super::certificate::PeerCertificate::enrolment).
    ///
    /// # Errors
    /// [`AuthorityError::BadRequest`] if the CSR is invalid.
    pub fn sign_enrolled_host(
        &self,
        csr: &[u8],
        host: HostId,
        enrolment: Timestamp,
        ttl: Duration,
    ) -> Result<Vec<u8>, AuthorityError> {
        self.sign(csr, Peer::Host(host), Some(enrolment), &[], ttl)
    }

    /// Issues a member certificate (DER). The HTTPS API uses the same certificate, so it also names
    /// `addresses`, `localhost` and the loopback addresses.
    ///
    /// # Errors
    /// [`AuthorityError::BadRequest`] if the CSR is invalid.
    pub fn sign_member(
        &self,
        csr: &[u8],
        member: MemberId,
        addresses: &[&DialAddress],
        ttl: Duration,
    ) -> Result<Vec<u8>, AuthorityError> {
        let loopback = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
        let ips = addresses.iter().filter_map(|address| Some(address.literal()?.ip()));
        let ips = ips.filter(|ip| !ip.is_unspecified() && !ip.is_loopback());
        let mut names: Vec<_> = loopback.into_iter().chain(ips).map(SanType::IpAddress).collect();
        for name in addresses.iter().filter_map(|address| address.dns_name()).chain(["localhost"]) {
            names.push(SanType::DnsName(name.try_into().map_err(AuthorityError::Signing)?));
        }
        names.dedup();
        self.sign(csr, Peer::Member(member), None, &names, ttl)
    }

    fn sign(
        &self,
        csr: &[u8],
        peer: Peer,
        enrolment: Option<Timestamp>,
        names: &[SanType],
        ttl: Duration,
    ) -> Result<Vec<u8>, AuthorityError> {
        let public_key = public_key(csr)?;
        let mut params = CertificateParams::default();
        set_validity(&mut params, BACKDATE.min(ttl / 10), ttl);
        params.serial_number = Some(new_serial());
        params.distinguished_name = common_name(peer.to_string());
        if let Some(Timestamp(number)) = enrolment {
            let digits = number.to_string().try_into().expect("digits are printable");
            let attribute = DnType::CustomDnType(ENROLMENT_OID.to_vec());
            params.distinguished_name.push(attribute, DnValue::PrintableString(digits));
        }
        params.subject_alt_names = vec![uri(spiffe_uri(self.cluster, peer))];
        params.subject_alt_names.extend_from_slice(names);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let signed =
            params.signed_by(&public_key, &self.issuer).map_err(AuthorityError::Signing)?;
        Ok(signed.der().to_vec())
    }
}

/// Returns the SHA-256 fingerprint of a certificate. A join token identifies the cluster CA by this
/// fingerprint.
pub(crate) fn fingerprint(certificate: &[u8]) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, certificate);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// A new ECDSA P-256 key.
pub(crate) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Returns whether `certificate` (DER) contains the public key of `key`.
pub(crate) fn matches_key(certificate: &[u8], key: &KeyPair) -> bool {
    use rcgen::PublicKeyData as _;
    use x509_parser::prelude::{FromDer, X509Certificate};
    X509Certificate::from_der(certificate)
        .is_ok_and(|(_, parsed)| parsed.public_key().raw == key.subject_public_key_info())
}

/// Returns the BLAKE3 digest of a CSR's public key. A node reuses its key when it retries a join,
/// so the digest identifies the retry.
///
/// # Errors
/// [`AuthorityError::BadRequest`] if the CSR is invalid.
pub fn key_digest(csr: &[u8]) -> Result<Digest, AuthorityError> {
    Ok(Digest::of(public_key(csr)?.der_bytes()))
}

/// Verifies a CSR's self-signature and returns its public key.
fn public_key(csr: &[u8]) -> Result<rcgen::PublicKey, AuthorityError> {
    if csr.len() > REQUEST_BYTES_MAX {
        return Err(AuthorityError::BadRequest(format!("too large ({} bytes)", csr.len())));
    }
    let request =
        CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(csr))
            .map_err(|error| AuthorityError::BadRequest(error.to_string()))?;
    if request.public_key.algorithm() != &rcgen::PKCS_ECDSA_P256_SHA256 {
        return Err(AuthorityError::BadRequest("its key is not ECDSA P-256".into()));
    }
    Ok(request.public_key)
}

fn authority_params(cluster: ClusterId) -> CertificateParams {
    let mut params = CertificateParams::default();
    set_validity(&mut params, BACKDATE, AUTHORITY_TTL);
    params.serial_number = Some(new_serial());
    let unique: u64 = rand::random();
    params.distinguished_name = common_name(format!("NovaCron {cluster} {unique:016x}"));
    params.subject_alt_names = vec![uri(spiffe_authority_uri(cluster))];
    // The path length is unlimited, because each rotation adds a cross-certificate below this CA.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn new_serial() -> SerialNumber {
    let mut bytes: [u8; 16] = rand::random();
    // Clear the top bit and set the second, so that the serial number is positive and its DER
    // encoding is exactly 16 bytes long.
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes)
}

fn common_name(name: String) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

fn uri(text: String) -> SanType {
    SanType::URI(text.try_into().expect("a URI of ids is ASCII"))
}

/// Makes the certificate valid from `now - before` until `now + ttl`.
fn set_validity(params: &mut CertificateParams, before: Duration, ttl: Duration) {
    let now = Duration::from_millis(clock::now().0);
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_secs(now.saturating_sub(before).as_secs());
    params.not_after = epoch + Duration::from_secs((now + ttl.min(TTL_MAX)).as_secs());
}

const FILE_NAME: &str = "authority.pem";
/// A certificate's validity starts this long before it is issued, to tolerate clock skew. For
/// short-lived certificates, the margin is limited to a tenth of their lifetime.
const BACKDATE: Duration = Duration::from_secs(5 * 60);
/// Validity of the CA certificate. It is long because CA rotation is manual.
const AUTHORITY_TTL: Duration = Duration::from_secs(20 * 365 * 86_400);
/// Upper limit of any validity period, which keeps X.509 dates in range.
const TTL_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
/// Maximum CSR size. Ours are about 200 bytes.
const REQUEST_BYTES_MAX: usize = 4 << 10;
