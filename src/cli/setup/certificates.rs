//! The CA, and the HTTPS certificates that it issues.

use std::fs::{self, Permissions};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _, date_time_ymd,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::parse_x509_pem;

use super::error::SetupError;
use super::host::Host;
use crate::cli::password;
use crate::cli::private_file::{self, FileError};

/// The CA in `ca.crt` and `ca.key`, which may be the operator's own.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's name in DER, by which its certificates are recognized.
    subject: Vec<u8>,
}

impl Authority {
    /// Writes a new CA. Uses the key of a run that was interrupted.
    pub(super) fn create(dir: &Path) -> Result<(), SetupError> {
        let (key_file, file) = (dir.join("ca.key"), dir.join("ca.crt"));
        let key = match private_file::read(&key_file)? {
            Some(text) => parse_key(&key_file, &text)?,
            None => generate_key()?,
        };
        private_file::write(&key_file, &key.serialize_pem())?;
        let name = format!("Wallaby CA {:.8}", password::generate()?);
        let mut params = params(Vec::new(), &name, AUTHORITY_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        private_file::write(&file, &params.self_signed(&key)?.pem())?;
        // Applications get a copy, and may run as other users.
        let shared = fs::set_permissions(&file, Permissions::from_mode(0o644));
        Ok(shared.map_err(FileError::of(&file))?)
    }

    /// Reads the CA, or returns `None` unless both of its files exist.
    pub(super) fn read(dir: &Path) -> Result<Option<Self>, SetupError> {
        let (key_file, file) = (dir.join("ca.key"), dir.join("ca.crt"));
        let texts = private_file::read(&key_file)?.zip(private_file::read(&file)?);
        let Some((key, text)) = texts else {
            return Ok(None);
        };
        let key = parse_key(&key_file, &key)?;
        let subject = inspect(&file, &text, |ca| {
            let is_of_key = ca.public_key().raw == key.subject_public_key_info();
            (is_of_key && ca.is_ca()).then(|| ca.subject().as_raw().to_vec())
        })?;
        let subject = subject.ok_or(SetupError::Invalid(file, "is not the CA of ca.key"))?;
        let issuer = Issuer::from_ca_cert_pem(&text, key)?;
        Ok(Some(Self { issuer, subject }))
    }

    /// Whether [`Self::issue`] can replace the certificate, which is the `text` of `file`. One with
    /// a name besides those that setup has `issued` is the operator's own.
    pub(super) fn can_renew(
        &self,
        file: &Path,
        text: &str,
        issued: &[String],
    ) -> Result<bool, SetupError> {
        let is_issued = |name: &GeneralName<'_>| {
            issued.iter().any(|it| match (name, it.parse()) {
                (GeneralName::DNSName(name), _) => name == it,
                (GeneralName::IPAddress(bytes), Ok(IpAddr::V4(ip))) => *bytes == ip.octets(),
                (GeneralName::IPAddress(bytes), Ok(IpAddr::V6(ip))) => *bytes == ip.octets(),
                _ => false,
            })
        };
        inspect(file, text, |certificate| {
            let names = certificate.subject_alternative_name().ok().flatten();
            certificate.issuer().as_raw() == self.subject
                && names.is_none_or(|names| names.value.general_names.iter().all(is_issued))
        })
    }

    /// A certificate in PEM for `host` and its `key`. HAProxy passes connections through, so it is
    /// valid for the name of the `balancer` too.
    pub(super) fn issue(
        &self,
        host: &Host,
        balancer: &Host,
        key: &KeyPair,
    ) -> Result<String, SetupError> {
        let mut names = vec![host.name().to_owned(), balancer.name().to_owned()];
        names.dedup();
        let mut params = params(names, host.name(), CERTIFICATE_DAYS)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Python's default verification requires it.
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }
}

/// Generates a P-256 key, which all TLS 1.3 clients support. P-384 makes handshakes slower.
pub(super) fn generate_key() -> Result<KeyPair, SetupError> {
    Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
}

/// Parses the private key that is the `text` of `file`.
pub(super) fn parse_key(file: &Path, text: &str) -> Result<KeyPair, SetupError> {
    KeyPair::from_pem(text)
        .map_err(|_| SetupError::Invalid(file.to_owned(), "is not a PEM key in PKCS #8 format"))
}

fn inspect<T>(
    file: &Path,
    text: &str,
    read: impl FnOnce(&X509Certificate<'_>) -> T,
) -> Result<T, SetupError> {
    let invalid = || SetupError::Invalid(file.to_owned(), "is not a PEM certificate");
    let (_, pem) = parse_x509_pem(text.as_bytes()).map_err(|_| invalid())?;
    Ok(read(&pem.parse_x509().map_err(|_| invalid())?))
}

fn params(hosts: Vec<String>, name: &str, days: u32) -> Result<CertificateParams, SetupError> {
    let mut params = CertificateParams::new(hosts)?;
    params
        .distinguished_name
        .push(DnType::CommonName, format!("{name:.64}"));
    // The default follows from the key, and Firefox rejects a renewal with the same number.
    params.serial_number = Some(password::generate()?.as_bytes()[..20].to_vec().into());
    let now = date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap_or_default();
    // The clock of another machine may be behind.
    params.not_before = now - DAY;
    params.not_after = now + DAY * days;
    Ok(params)
}

/// How long a host's certificate is valid. Apple's systems accept at most 825 days.
pub(super) const CERTIFICATE_DAYS: u32 = 730;
const AUTHORITY_DAYS: u32 = 30 * 365;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
