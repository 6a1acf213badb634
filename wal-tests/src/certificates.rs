//! Test certificate authorities, certificates, and TLS client and server configurations.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};

use crate::scratch;

/// A self-signed CA.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    der: CertificateDer<'static>,
}

/// A certificate and its private key, both in PEM format.
pub struct CertificatePair {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

impl CertificatePair {
    /// A certificate for 127.0.0.1 as `openssl req -x509` makes it: self-signed, and marked as a CA.
    /// `change` may modify its parameters first.
    ///
    /// # Panics
    ///
    /// If the modified parameters are invalid.
    #[must_use]
    pub fn self_signed(change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect(WELL_FORMED);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let key = generate_key();
        Self {
            certificate: params.self_signed(&key).expect(WELL_FORMED).pem(),
            key: key.serialize_pem(),
        }
    }

    fn parsed(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let chain = CertificateDer::from_pem_slice(self.certificate.as_bytes());
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes());
        (vec![chain.expect(WELL_FORMED)], key.expect(WELL_FORMED))
    }
}

impl CertificateAuthority {
    /// Creates a CA with the given common name.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self::new_as(name, |_| ())
    }

    /// Like [`Self::new`], but lets `change` modify the certificate parameters first.
    ///
    /// # Panics
    ///
    /// If key or certificate generation fails.
    #[must_use]
    pub fn new_as(name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::default();
        change(&mut params);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = generate_key();
        let certificate = params.self_signed(&key).expect(WELL_FORMED);
        Self {
            pem: certificate.pem(),
            der: certificate.der().clone(),
            issuer: Issuer::new(params, key),
        }
    }

    /// Issues a certificate for 127.0.0.1 and localhost. The common name identifies a client.
    #[must_use]
    pub fn issue(&self, common_name: &str) -> CertificatePair {
        self.issue_as(common_name, |_| ())
    }

    /// Like [`Self::issue`], but lets `change` modify the certificate parameters first.
    ///
    /// # Panics
    ///
    /// If the modified parameters are invalid.
    #[must_use]
    pub fn issue_as(
        &self,
        common_name: &str,
        change: impl FnOnce(&mut CertificateParams),
    ) -> CertificatePair {
        let names = ["127.0.0.1".to_owned(), "localhost".to_owned()];
        let mut params = CertificateParams::new(names).expect(WELL_FORMED);
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        change(&mut params);
        let key = generate_key();
        let certificate = params.signed_by(&key, &self.issuer).expect(WELL_FORMED);
        CertificatePair {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        }
    }

    /// Writes the CA certificate to a file.
    ///
    /// # Panics
    ///
    /// If the write fails.
    pub fn write(&self, file: &Path) {
        fs::write(file, &self.pem).expect("failed to write a certificate file");
    }

    /// The CA certificate in PEM format.
    #[must_use]
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// A client configuration that trusts this CA, offers the ALPN `protocols`, and presents
    /// `identity` as its client certificate.
    #[must_use]
    pub fn client(
        &self,
        protocols: &[&str],
        identity: Option<&CertificatePair>,
    ) -> Arc<ClientConfig> {
        let versions = [&rustls::version::TLS13, &rustls::version::TLS12];
        self.client_of(&versions, protocols, identity)
    }

    /// Like [`Self::client`], restricted to the given TLS versions.
    ///
    /// # Panics
    ///
    /// If `versions` is empty.
    #[must_use]
    pub fn client_of(
        &self,
        versions: &[&'static SupportedProtocolVersion],
        protocols: &[&str],
        identity: Option<&CertificatePair>,
    ) -> Arc<ClientConfig> {
        let provider = wallaby_tls::crypto_provider();
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .expect("unsupported TLS versions")
            .with_root_certificates(self.roots());
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some(pair) => {
                let (chain, key) = pair.parsed();
                builder
                    .with_client_auth_cert(chain, key)
                    .expect(WELL_FORMED)
            }
        };
        config.alpn_protocols = protocols
            .iter()
            .map(|name| name.as_bytes().to_vec())
            .collect();
        Arc::new(config)
    }

    /// A server configuration for mutual TLS. The server certificate is issued by this CA, and
    /// client certificates must be too.
    ///
    /// # Panics
    ///
    /// If certificate generation fails.
    #[must_use]
    pub fn server(&self) -> Arc<ServerConfig> {
        let provider = wallaby_tls::crypto_provider();
        let roots = Arc::new(self.roots());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
        let (chain, key) = self.issue("server").parsed();
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("unsupported TLS versions")
            .with_client_cert_verifier(verifier.build().expect(WELL_FORMED))
            .with_single_cert(chain, key);
        Arc::new(config.expect(WELL_FORMED))
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.der.clone()).expect(WELL_FORMED);
        roots
    }
}

/// The certificate files of a node.
pub struct Files {
    _dir: scratch::Dir,
    /// The certificate.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
    /// The trusted CA certificates.
    pub authority: PathBuf,
}

impl Files {
    /// Writes a server certificate issued by `authority`, its key, and the CA certificate.
    ///
    /// # Panics
    ///
    /// If a file cannot be written.
    #[must_use]
    pub fn new(authority: &CertificateAuthority) -> Self {
        let dir = scratch::on_disk();
        let path = |name: &str| dir.path().join(name);
        let files = Self {
            certificate: path("cert.pem"),
            key: path("key.pem"),
            authority: path("ca.pem"),
            _dir: dir,
        };
        files.put(&authority.issue("server"));
        authority.write(&files.authority);
        files
    }

    /// Replaces the certificate and the key.
    ///
    /// # Panics
    ///
    /// If a file cannot be written.
    pub fn put(&self, pair: &CertificatePair) {
        for (file, text) in [
            (&self.certificate, &pair.certificate),
            (&self.key, &pair.key),
        ] {
            fs::write(file, text).expect("failed to write a certificate file");
        }
    }

    /// The flags that enable mutual TLS between nodes with these files.
    #[must_use]
    pub fn node_flags(&self) -> [&str; 6] {
        [
            "-node-cert",
            text(&self.certificate),
            "-node-key",
            text(&self.key),
            "-node-ca-cert",
            text(&self.authority),
        ]
    }

    /// The flags that enable HTTPS with these files.
    #[must_use]
    pub fn flags(&self) -> [&str; 4] {
        [
            "-http-cert",
            text(&self.certificate),
            "-http-key",
            text(&self.key),
        ]
    }
}

/// Makes a certificate expire in this many days, which may be negative.
pub fn expires_in(days: i32) -> impl FnOnce(&mut CertificateParams) {
    move |params| {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let seconds = now.saturating_add_signed(i64::from(days) * 86_400);
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    }
}

/// Makes a certificate expire in the time that a node needs to load it.
pub fn expires_soon(params: &mut CertificateParams) {
    let end = UNIX_EPOCH.elapsed().unwrap_or_default() + Duration::from_secs(6);
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + end;
}

fn generate_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect(WELL_FORMED)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("the path is not UTF-8")
}

const WELL_FORMED: &str = "invalid test certificate or key";
