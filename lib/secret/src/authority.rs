//! The certificate authority that follows from a secret. All holders of the secret derive the same name and key.

use std::error::Error;
use std::time::{Duration, SystemTime};

use muster_api::users::ROOT;
use muster_cluster::keyring::{Key, KeyName};
use muster_common::tls::{self, ANY_SERVER, CA_PREFIX};
use p256::pkcs8::EncodePrivateKey;
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};
use ring::hkdf::{HKDF_SHA256, Salt};
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;

/// In a profile's certificate, the organizational unit has this prefix and the generation of the user.
pub const GENERATION: &str = "muster generation ";

/// Certificates are valid from a day ago, and for at least a day, because clocks differ.
const DAY: Duration = Duration::from_secs(24 * 3_600);
/// A server signs a new certificate each day.
const SERVER_DAYS: u32 = 30;
/// A profile ends by revocation. An expiry would only stop applications by surprise.
const PROFILE_DAYS: u32 = 3_650;

/// Signs certificates.
pub struct CertificateAuthority {
    secret: KeyName,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// A certificate with its private key.
pub struct Issued {
    certificate: Certificate,
    key: KeyPair,
}

impl CertificateAuthority {
    pub(crate) fn derive(secret: &Key) -> Result<Self, String> {
        let derive = || {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name_of(secret.name()));
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            Ok(Self { secret: secret.name(), issuer: CertifiedIssuer::self_signed(params, derive_key(secret)?)? })
        };
        derive().map_err(|error: Box<dyn Error>| format!("no authority follows from this secret: {error}"))
    }

    /// Its common name.
    pub fn name(&self) -> String {
        name_of(self.secret)
    }

    /// Its certificate.
    pub fn der(&self) -> CertificateDer<'static> {
        self.issuer.der().clone()
    }

    /// Its certificate in PEM.
    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// Signs the certificate of a server with these host names and addresses. It is valid around the time `now`.
    ///
    /// # Errors
    /// When a name is not ASCII, or the system has no random numbers.
    pub fn issue_to_server(&self, names: &[String], now: SystemTime) -> Result<Issued, String> {
        let params = CertificateParams::new([names, &[ANY_SERVER.to_owned()]].concat());
        self.issue(params.map_err(|error| error.to_string())?, "Muster server", ServerAuth, now, SERVER_DAYS)
    }

    /// Signs the certificate of a profile. It is valid while the user has this generation.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn issue_to_user(&self, user: &str, generation: &str) -> Result<Issued, String> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::OrganizationalUnitName, format!("{GENERATION}{generation}"));
        self.issue(params, user, ClientAuth, SystemTime::now(), PROFILE_DAYS)
    }

    pub(crate) fn issue_to_root(&self) -> Result<Issued, String> {
        self.issue(CertificateParams::default(), ROOT, ClientAuth, SystemTime::now(), 1)
    }

    fn issue(
        &self,
        mut params: CertificateParams,
        name: &str,
        purpose: ExtendedKeyUsagePurpose,
        now: SystemTime,
        days: u32,
    ) -> Result<Issued, String> {
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![purpose];
        params.use_authority_key_identifier_extension = true;
        params.not_before = (now - DAY).into();
        params.not_after = (now + days * DAY).into();
        let sign = |key| Ok(Issued { certificate: params.signed_by(&key, &self.issuer)?, key });
        KeyPair::generate().and_then(sign).map_err(|error| error.to_string())
    }
}

fn name_of(secret: KeyName) -> String {
    format!("{CA_PREFIX}{secret}")
}

/// P-256, because browsers do not accept Ed25519. A change here would end all profiles.
fn derive_key(secret: &Key) -> Result<KeyPair, Box<dyn Error>> {
    let mut scalar = [0; 32];
    let extracted = Salt::new(HKDF_SHA256, b"muster secret").extract(secret.secret());
    let expanded = extracted.expand(&[b"authority"], HKDF_SHA256).and_then(|key| key.fill(&mut scalar));
    expanded.map_err(|_| "HKDF has failed")?;
    Ok(KeyPair::try_from(p256::SecretKey::from_slice(&scalar)?.to_pkcs8_der()?.as_bytes())?)
}

/// Shows no key.
impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name())
    }
}

impl Issued {
    /// The certificate and the key in PEM.
    pub fn to_pem(&self) -> (String, String) {
        (self.certificate.pem(), self.key.serialize_pem())
    }

    /// The pair for rustls.
    ///
    /// # Errors
    /// When rustls does not support the key.
    pub fn into_identity(self) -> Result<CertifiedKey, String> {
        CertifiedKey::from_der(vec![self.certificate.into()], self.key.into(), &tls::provider())
            .map_err(|error| error.to_string())
    }
}
