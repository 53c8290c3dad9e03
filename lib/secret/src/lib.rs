//! Secures a whole cluster with one shared secret.
//!
//! ```text
//! secret ─┬─> the encryption key for gossip and peer streams
//!         └─> HKDF ──> a CA ─┬─> each server's certificate, which the server issues to itself
//!                            ├─> short-lived root certificates, for `muster --secret` and for nodes calling a registry
//!                            └─> the certificates in application profiles
//! ```
//!
//! The secret file has the format of a [`Keyring`], plus a line for the [`Stage`] during a rotation. Servers use the
//! first secret and accept all of them. They reload the file within seconds of a change, and never write to it.

mod ca;
mod error;

use std::path::Path;
use std::sync::Arc;

pub use ca::{
    CertificateAuthority, GENERATION, IssuedCertificate, MAX_PROFILE_TTL, read_profile_ttl, read_profile_user,
};
pub use error::SecretError;
use muster_cluster::keyring::{Change, Entry, Key, Keyring};
use muster_common::text;
use muster_common::tls::{FileError, Issuer, ReloadError, Reloading};
use ring::rand::SystemRandom;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;

/// The line that records each rotation stage in the file. A file with two secrets needs such a line, because the order
/// of the secrets does not show which one is new.
const STAGE_LINES: [(Stage, &str); 2] = [(Stage::Added, "stage = added"), (Stage::Switched, "stage = switched")];

/// The contents of a secret file.
#[derive(Debug)]
pub struct Secrets {
    keyring: Keyring,
    /// One CA per secret. Never empty.
    authorities: Vec<CertificateAuthority>,
    stage: Stage,
}

/// The stage of a secret rotation. Servers in consecutive stages can communicate, so an operator can update the secret
/// file on one server at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// There is one secret.
    Settled,
    /// Servers use the old secret, and accept the new one.
    Added,
    /// Servers use the new secret, and accept the old one.
    Switched,
}

/// A secret file that is reloaded when it changes on disk. Cheap to clone.
#[derive(Debug, Clone)]
pub struct SecretFile(Arc<Reloading<Secrets>>);

impl Secrets {
    /// Generates a new secret. Set `is_cluster_running` for a cluster that already runs without a secret: the result
    /// then still allows unencrypted traffic, like the first stage of a rotation.
    ///
    /// # Errors
    /// When the system's random number generator fails.
    pub fn generate(is_cluster_running: bool) -> Result<Self, SecretError> {
        if is_cluster_running {
            Self::with_new_secret_added(&Keyring::default())
        } else {
            Self::new(Keyring::from_key(generate_random_key()?), None)
        }
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// When the text is invalid. The error never contains a secret.
    pub fn parse(text: &str) -> Result<Self, SecretError> {
        let mut stage = None;
        let mut keys = String::new();
        for line in text.lines() {
            match STAGE_LINES.iter().find(|(_, known)| *known == line.trim()) {
                Some((named, _)) => stage = Some(*named),
                None => keys += line,
            }
            keys += "\n";
        }
        Self::new(Keyring::parse(&keys)?, stage)
    }

    fn with_new_secret_added(keyring: &Keyring) -> Result<Self, SecretError> {
        Self::new(keyring.with_change(&Change::Add(Entry::Key(generate_random_key()?)))?, Some(Stage::Added))
    }

    /// Derives a CA from each key in `keyring`. `stage` is used only if there are two keys; otherwise the keyring
    /// itself shows the stage.
    fn new(keyring: Keyring, stage: Option<Stage>) -> Result<Self, SecretError> {
        let stage = match keyring.entries() {
            [Entry::Key(_)] => Stage::Settled,
            [Entry::Plain, Entry::Key(_)] => Stage::Added,
            [Entry::Key(_), Entry::Plain] => Stage::Switched,
            [Entry::Key(_), Entry::Key(_)] => stage.ok_or(SecretError::UnknownStage)?,
            _ => return Err(SecretError::SecretCount),
        };
        let authorities = keyring.keys().map(CertificateAuthority::derive_from_secret).collect::<Result<_, _>>()?;
        Ok(Self { keyring, authorities, stage })
    }

    /// Returns the secrets for the next stage of the rotation. If no rotation is in progress, this starts one by adding
    /// a new secret.
    ///
    /// # Errors
    /// When the system's random number generator fails.
    pub fn next_rotation_stage(&self) -> Result<Self, SecretError> {
        let change = match (self.stage, self.keyring.entries()) {
            (Stage::Added, [_, new]) => Change::Use(new.name()),
            (Stage::Switched, [_, old]) => Change::Remove(old.name()),
            _ => return Self::with_new_secret_added(&self.keyring),
        };
        Self::new(self.keyring.with_change(&change)?, Some(Stage::Switched))
    }

    /// Formats the secrets as the contents of a secret file.
    pub fn to_text(&self) -> String {
        let keys = self.keyring.to_text();
        keys.lines().chain(self.stage_line()).flat_map(|line| [line, "\n"]).collect()
    }

    fn stage_line(&self) -> Option<&'static str> {
        let (_, line) = STAGE_LINES.iter().find(|(stage, _)| *stage == self.stage)?;
        self.is_enforced().then_some(line)
    }

    /// The current stage of the rotation.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// The keys for the traffic between nodes.
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Returns the names of the secrets in file order. A name reveals nothing about its secret, so it is safe to show.
    pub fn secret_names(&self) -> Vec<String> {
        self.keyring.entry_names()
    }

    /// Whether clients must use TLS and authenticate. This is false while a cluster without security is migrating to a
    /// secret.
    pub fn is_enforced(&self) -> bool {
        !self.keyring.accepts_plaintext()
    }

    /// Whether the next step of a rotation cuts off the profiles of the old secret. An open cluster that is being
    /// secured has no such profiles.
    pub fn awaits_new_profiles(&self) -> bool {
        self.stage == Stage::Added && self.is_enforced()
    }

    /// All trusted CAs.
    pub fn certificate_authorities(&self) -> &[CertificateAuthority] {
        &self.authorities
    }

    /// Returns the CA that currently signs certificates. All servers and clients already trust it.
    pub fn signing_ca(&self) -> &CertificateAuthority {
        &self.authorities[0]
    }

    /// Returns the CA of the newest secret, which is the only CA left once a rotation has finished.
    pub fn newest_ca(&self) -> &CertificateAuthority {
        match self.authorities.last() {
            Some(added) if self.stage == Stage::Added => added,
            _ => self.signing_ca(),
        }
    }
}

fn generate_random_key() -> Result<Key, SecretError> {
    let random = ring::rand::generate(&SystemRandom::new()).map_err(|_| SecretError::NoRandomness)?;
    Ok(Key::new(random.expose()))
}

impl SecretFile {
    /// Loads the secret file, and starts watching it for changes.
    ///
    /// # Errors
    /// When the file cannot be read, or is invalid.
    pub fn open(path: &Path) -> Result<Self, FileError> {
        let path = path.to_owned();
        let file = Reloading::new(vec![path.clone()], move || {
            let text =
                text::read_file(&path, text::MAX_SETTINGS_BYTES).map_err(|error| FileError::new(&path, error))?;
            Secrets::parse(&text).map_err(|why| FileError::new(&path, why))
        });
        file.map(Arc::new).map(Self)
    }

    /// Returns the most recently loaded contents of the file, without any disk I/O.
    pub fn current(&self) -> Arc<Secrets> {
        self.0.current()
    }

    /// Returns the error that currently prevents a reload of the file, if any.
    pub fn reload_error(&self) -> Option<ReloadError> {
        self.0.reload_error()
    }

    /// Converts the file into an [`Issuer`], from which a client gets certificates for the user `root`.
    pub fn into_issuer(self) -> Arc<dyn Issuer> {
        Arc::new(self)
    }
}

/// Issues credentials that work only with servers that have loaded this version of the secret file, so that a client
/// can check the progress of a rotation. The client trusts only the signing CA, and presents a certificate from the
/// newest CA.
impl Issuer for Secrets {
    fn trusted_cas(&self) -> Vec<CertificateDer<'static>> {
        vec![self.signing_ca().der()]
    }

    fn issue_client_certificate(&self) -> Option<CertifiedKey> {
        self.newest_ca().issue_root_user_certificate().and_then(IssuedCertificate::into_identity).ok()
    }
}

impl Issuer for SecretFile {
    fn trusted_cas(&self) -> Vec<CertificateDer<'static>> {
        self.current().authorities.iter().map(CertificateAuthority::der).collect()
    }

    fn issue_client_certificate(&self) -> Option<CertifiedKey> {
        self.current().signing_ca().issue_root_user_certificate().and_then(IssuedCertificate::into_identity).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_works_with_the_next_and_the_old_secret_goes() {
        let mut secrets = Secrets::generate(true).unwrap();
        let first = secrets.signing_ca().name();
        for stage in [Stage::Switched, Stage::Settled, Stage::Added, Stage::Switched, Stage::Settled] {
            let next = Secrets::parse(&secrets.next_rotation_stage().unwrap().to_text()).unwrap();
            assert_eq!(next.stage(), stage);
            assert!(
                next.secret_names().contains(&secrets.secret_names()[0])
                    && secrets.secret_names().contains(&next.secret_names()[0])
            );
            secrets = next;
        }
        assert!(secrets.is_enforced() && secrets.signing_ca().name() != first);
        assert!(["", "plain", "short"].iter().all(|text| Secrets::parse(text).is_err()));
    }

    /// A guess could finish the rotation by removing the new secret instead of the old secret.
    #[test]
    fn two_secrets_without_a_stage_are_refused() {
        let added = Secrets::generate(false).unwrap().next_rotation_stage().unwrap();
        assert!(matches!(Secrets::parse(&added.keyring().to_text()), Err(SecretError::UnknownStage)));
    }
}
