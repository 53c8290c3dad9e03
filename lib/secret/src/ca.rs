//! The certificate authority (CA) derived from a secret. Every holder of the secret derives the same name and key.

use std::error::Error;
use std::time::{Duration, SystemTime};

use muster_api::users::ROOT;
use muster_cluster::keyring::{Key, KeyName};
use muster_common::tls::{self, ANY_SERVER, CA_PREFIX};
use p256::pkcs8::EncodePrivateKey;
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256,
};
use ring::hkdf::{HKDF_SHA256, Salt};
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use x509_cert::der::Decode;

use crate::SecretError;

/// The prefix of the organizational unit in a profile's certificate. It is followed by the user's credential version.
pub const GENERATION: &str = "muster generation ";

/// Certificates are backdated by a day, to allow for clock skew.
const DAY: Duration = Duration::from_secs(24 * 3_600);
/// The lifetime of a server certificate. A server issues itself a new certificate every day.
const SERVER_TTL: Duration = DAY.saturating_mul(30);
/// The default and the maximum lifetime of a profile. It is long because nothing renews a profile, so an expiry would
/// break applications unexpectedly. An operator revokes a profile that is no longer needed.
pub const MAX_PROFILE_TTL: Duration = DAY.saturating_mul(3_650);

/// A CA that is derived from a cluster secret, and issues server and client certificates.
pub struct CertificateAuthority {
    secret: KeyName,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// A certificate with its private key.
pub struct IssuedCertificate {
    certificate: Certificate,
    key: KeyPair,
}

impl CertificateAuthority {
    pub(crate) fn derive_from_secret(secret: &Key) -> Result<Self, SecretError> {
        let derive = || {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, ca_common_name(secret.name()));
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            Ok(Self { secret: secret.name(), issuer: CertifiedIssuer::self_signed(params, derive_key(secret)?)? })
        };
        derive().map_err(SecretError::DeriveCa)
    }

    /// Returns the CA's common name.
    pub fn name(&self) -> String {
        ca_common_name(self.secret)
    }

    /// Returns the CA's certificate in DER.
    pub fn der(&self) -> CertificateDer<'static> {
        self.issuer.der().clone()
    }

    /// Returns the CA's certificate in PEM.
    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// Issues a server certificate for the host names and addresses in `names`. It is valid from a day before `now`
    /// until 30 days after.
    ///
    /// # Errors
    /// When a name is not ASCII, or the system's random number generator fails.
    pub fn issue_server_certificate(
        &self,
        names: &[String],
        now: SystemTime,
    ) -> Result<IssuedCertificate, SecretError> {
        let params = CertificateParams::new([names, &[ANY_SERVER.to_owned()]].concat());
        self.issue_certificate(
            params.map_err(SecretError::from_certificate_error)?,
            "Muster server",
            ServerAuth,
            now,
            SERVER_TTL,
        )
    }

    /// Issues a client certificate for `user`. Servers accept it for `ttl`, by default and at most for
    /// [`MAX_PROFILE_TTL`], as long as the user's credential version equals `generation`.
    ///
    /// # Errors
    /// When the system's random number generator fails.
    pub fn issue_user_certificate(
        &self,
        user: &str,
        generation: &str,
        ttl: Option<Duration>,
    ) -> Result<IssuedCertificate, SecretError> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::OrganizationalUnitName, format!("{GENERATION}{generation}"));
        self.issue_certificate(
            params,
            user,
            ClientAuth,
            SystemTime::now(),
            ttl.unwrap_or(MAX_PROFILE_TTL).min(MAX_PROFILE_TTL),
        )
    }

    pub(crate) fn issue_root_user_certificate(&self) -> Result<IssuedCertificate, SecretError> {
        self.issue_certificate(CertificateParams::default(), ROOT, ClientAuth, SystemTime::now(), DAY)
    }

    fn issue_certificate(
        &self,
        mut params: CertificateParams,
        name: &str,
        purpose: ExtendedKeyUsagePurpose,
        now: SystemTime,
        ttl: Duration,
    ) -> Result<IssuedCertificate, SecretError> {
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![purpose];
        params.use_authority_key_identifier_extension = true;
        params.not_before = (now - DAY).into();
        params.not_after = (now + ttl).into();
        let sign = |key| Ok(IssuedCertificate { certificate: params.signed_by(&key, &self.issuer)?, key });
        // rcgen's default is P-384, which makes a handshake several times slower and adds nothing under a P-256 CA.
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).and_then(sign).map_err(SecretError::from_certificate_error)
    }
}

fn ca_common_name(secret: KeyName) -> String {
    format!("{CA_PREFIX}{secret}")
}

/// Derives the CA's key. Uses P-256, because browsers don't accept Ed25519. Changing the derivation would invalidate
/// all profiles.
fn derive_key(secret: &Key) -> Result<KeyPair, Box<dyn Error + Send + Sync>> {
    let mut scalar = [0; 32];
    let extracted = Salt::new(HKDF_SHA256, b"muster secret").extract(secret.secret());
    let expanded = extracted.expand(&[b"authority"], HKDF_SHA256).and_then(|key| key.fill(&mut scalar));
    expanded.map_err(|_| "HKDF key derivation failed")?;
    Ok(KeyPair::try_from(p256::SecretKey::from_slice(&scalar)?.to_pkcs8_der()?.as_bytes())?)
}

/// Prints only the CA's name, never its private key.
impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name())
    }
}

/// Returns the TTL with which a profile's certificate was issued, unless that was the default.
pub fn read_profile_ttl(certificate: &CertificateDer<'_>) -> Option<Duration> {
    let certificate = x509_cert::Certificate::from_der(certificate).ok()?;
    let validity = certificate.tbs_certificate().validity();
    let ttl = validity.not_after.to_unix_duration().checked_sub(validity.not_before.to_unix_duration() + DAY)?;
    (ttl < MAX_PROFILE_TTL).then_some(ttl)
}

/// Returns the user for whom a profile's certificate was issued.
pub fn read_profile_user(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = x509_cert::Certificate::from_der(certificate).ok()?;
    Some(certificate.tbs_certificate().subject().common_name().ok()??.value().into_owned())
}

impl IssuedCertificate {
    /// The certificate and the key in PEM.
    pub fn to_pem(&self) -> (String, String) {
        (self.certificate.pem(), self.key.serialize_pem())
    }

    /// Converts the certificate and its key for use with rustls.
    ///
    /// # Errors
    /// When rustls does not support the key.
    pub fn into_identity(self) -> Result<CertifiedKey, SecretError> {
        CertifiedKey::from_der(vec![self.certificate.into()], self.key.into(), &tls::crypto_provider())
            .map_err(SecretError::from_certificate_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Secrets;

    #[test]
    fn servers_and_clients_get_p256_keys() {
        let secrets = Secrets::generate(true).unwrap();
        let ca = secrets.signing_ca();
        let server = ca.issue_server_certificate(&[], SystemTime::now());
        for issued in [server, ca.issue_user_certificate("ann", "1", None), ca.issue_root_user_certificate()] {
            assert_eq!(issued.unwrap().key.algorithm(), &PKCS_ECDSA_P256_SHA256);
        }
    }
}
