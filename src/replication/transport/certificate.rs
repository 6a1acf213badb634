//! The cluster's certificate authority (CA) and the node certificates that it issues.
//!
//! Every node derives the same CA from the cluster key and issues its own certificate, so only the
//! key has to be distributed. A node generates its private key at each start and keeps it in
//! memory.
//!
//! A node certificate has two DNS names. TLS verifies `node.wallaby`, which proves membership of
//! the cluster. `node-<Raft id, 16 hex digits>.wallaby` is compared with the hello. That check runs
//! after the TLS handshake so that each side can report which node it reached.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, SerialNumber, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::key::ClusterKey;

/// The name in every node's certificate.
pub(super) const ANY_NODE: &str = "node.wallaby";

/// The CA derived from the cluster key.
pub(super) struct ClusterCa {
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl ClusterCa {
    /// Derives the CA deterministically: the seed comes from the key, Ed25519 signatures use no
    /// randomness (RFC 8032), and all other parameters are constant.
    pub(super) fn derive(key: &ClusterKey) -> Result<Self, rcgen::Error> {
        let seed = key.derive(&[b"certificate authority, Ed25519 seed"]);
        let mut pkcs8 = PKCS8_ED25519_PREFIX.to_vec();
        pkcs8.extend_from_slice(&seed);
        let key_pair = KeyPair::try_from(&PrivatePkcs8KeyDer::from(pkcs8))?;
        let mut params = named("Wallaby cluster", vec![])?;
        params.serial_number = Some(SerialNumber::from(1_u64));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = params.self_signed(&key_pair)?.der().clone();
        Ok(Self {
            certificate,
            issuer: Issuer::new(params, key_pair),
        })
    }

    /// The CA certificate, which the nodes use as their trust root.
    pub(super) fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.clone()
    }

    /// Issues a certificate for a node.
    pub(super) fn issue(&self, node: u64) -> Result<Identity, rcgen::Error> {
        let key_pair = KeyPair::generate_for(&PKCS_ED25519)?;
        let certificate = node_params(node)?.signed_by(&key_pair, &self.issuer)?;
        Ok(Identity {
            certificate: certificate.der().clone(),
            key: PrivatePkcs8KeyDer::from(key_pair.serialize_der()).into(),
        })
    }
}

/// A node's TLS certificate and private key.
pub(super) struct Identity {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) key: PrivateKeyDer<'static>,
}

impl Identity {
    /// Generates a self-signed certificate, for a cluster without a key.
    pub(super) fn self_signed(node: u64) -> Result<Self, rcgen::Error> {
        let key_pair = KeyPair::generate_for(&PKCS_ED25519)?;
        let certificate = node_params(node)?.self_signed(&key_pair)?;
        Ok(Self {
            certificate: certificate.der().clone(),
            key: PrivatePkcs8KeyDer::from(key_pair.serialize_der()).into(),
        })
    }
}

/// Returns the Raft id in a certificate, if any. Does not verify the certificate.
pub(super) fn node_id_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let names = parsed.subject_alternative_name().ok()??;
    names.value.general_names.iter().find_map(|name| {
        let GeneralName::DNSName(name) = name else {
            return None;
        };
        let digits = name.strip_prefix("node-")?.strip_suffix(".wallaby")?;
        if digits.len() != 16 {
            return None;
        }
        u64::from_str_radix(digits, 16).ok()
    })
}

fn node_params(node: u64) -> Result<CertificateParams, rcgen::Error> {
    let own_name = format!("node-{node:016x}.wallaby");
    let mut params = named("Wallaby node", vec![ANY_NODE.to_owned(), own_name])?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    Ok(params)
}

/// Returns parameters with a common name and an effectively unlimited validity. A certificate lasts
/// as long as its process and the CA as long as the key, so expiry dates would only cause outages
/// when clocks are wrong.
fn named(common_name: &str, dns: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(dns)?;
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    params.distinguished_name = name;
    params.not_before = date_time_ymd(1975, 1, 1);
    params.not_after = date_time_ymd(4096, 1, 1);
    Ok(params)
}

/// The PKCS#8 wrapping of an Ed25519 seed without its public key (RFC 8410 section 7): a sequence
/// of version 0, the algorithm 1.3.101.112, and the 32 bytes that follow.
const PKCS8_ED25519_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
