//! Certificates from a CA of the test's own.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// Writes `ca.pem` into `dir`, and one certificate with its key as `cert.pem` and `key.pem`. The certificate works both
/// for a server at `ip` and for the user `root`, and the directory has the layout of a profile.
pub(crate) fn write(dir: &Path, ip: Ipv4Addr) -> Result<(), Box<dyn std::error::Error>> {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    let mut params = CertificateParams::new([ip.to_string()])?;
    params.distinguished_name.push(DnType::CommonName, "root");
    let key = KeyPair::generate()?;
    fs::create_dir_all(dir)?;
    fs::write(dir.join("ca.pem"), ca.pem())?;
    fs::write(dir.join("cert.pem"), params.signed_by(&key, &ca)?.pem())?;
    Ok(fs::write(dir.join("key.pem"), key.serialize_pem())?)
}
