//! One secret closes a whole cluster.
//!
//! ```text
//! secret ─┬─> the key of gossip and of the streams between nodes
//!         └─> HKDF ──> an authority ─┬─> the certificate of each server, which it signs itself
//!                                    ├─> short certificates for root: of `muster --secret`, and of nodes at registries
//!                                    └─> the certificates in the profiles of applications
//! ```
//!
//! The file has the format of a [`Keyring`], with a line for the [`Stage`] during a rotation. Servers use its first secret, and accept all. They notice a changed file
//! within seconds, and never write to it.

mod authority;

use std::path::Path;
use std::sync::Arc;

pub use authority::{CertificateAuthority, GENERATION, Issued};
use muster_cluster::keyring::{Change, Entry, Key, Keyring};
use muster_common::tls::{FileError, Issuer, Renewing};
use ring::rand::SystemRandom;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;

/// A file with two secrets has one of these lines, because their order does not tell which is the new one.
const STAGE_LINES: [(Stage, &str); 2] = [(Stage::Added, "stage = added"), (Stage::Switched, "stage = switched")];
/// Release 3.8 marked the stage `Added` with this comment, and `Switched` by its absence.
const OLD_ADDED_COMMENT: &str = "# The second secret is new. The next step of the rotation begins to use it.";

/// The content of a secret's file.
#[derive(Debug)]
pub struct Secrets {
    keyring: Keyring,
    /// One for each secret. There is at least one.
    authorities: Vec<CertificateAuthority>,
    stage: Stage,
}

/// How far a rotation has come. Each stage works together with the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// There is one secret.
    Settled,
    /// Servers use the old secret, and accept the new one.
    Added,
    /// Servers use the new secret, and accept the old one.
    Switched,
    /// There are two secrets, but the file does not say which is the new one. Servers use the first, and accept both.
    Unknown,
}

/// A file with [`Secrets`] that may change. Cheap to clone.
#[derive(Debug, Clone)]
pub struct SecretFile(Arc<Renewing<Secrets>>);

impl Secrets {
    /// Makes a secret. For a cluster that `is_running` without one, it is the first stage of a rotation.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn generate(is_running: bool) -> Result<Self, String> {
        if is_running {
            Self::added_to(&Keyring::default())
        } else {
            Self::new(Keyring::sealed(random_key()?), Stage::Settled)
        }
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// When the text is invalid. The error shows no secret.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut stage = if text.contains(OLD_ADDED_COMMENT) { Stage::Added } else { Stage::Unknown };
        let mut keys = String::new();
        for line in text.lines() {
            match STAGE_LINES.iter().find(|(_, known)| *known == line.trim()) {
                Some((named, _)) => stage = *named,
                None => keys += line,
            }
            keys += "\n";
        }
        Self::new(Keyring::parse(&keys).map_err(|error| error.to_string())?, stage)
    }

    fn added_to(keyring: &Keyring) -> Result<Self, String> {
        Self::new(
            keyring.after(&Change::Add(Entry::Key(random_key()?))).map_err(|error| error.to_string())?,
            Stage::Added,
        )
    }

    /// `stage` counts only if the keyring does not determine it.
    fn new(keyring: Keyring, stage: Stage) -> Result<Self, String> {
        let stage = match keyring.entries() {
            [Entry::Key(_)] => Stage::Settled,
            [Entry::Plain, Entry::Key(_)] => Stage::Added,
            [Entry::Key(_), Entry::Plain] => Stage::Switched,
            [Entry::Key(_), Entry::Key(_)] => stage,
            _ => return Err("it must hold one secret, or two in a rotation; `muster secret new` makes one".to_owned()),
        };
        let authorities = keyring.keys().map(CertificateAuthority::derive).collect::<Result<_, _>>()?;
        Ok(Self { keyring, authorities, stage })
    }

    /// The next stage of a rotation.
    ///
    /// # Errors
    /// When the stage is unknown, or the system has no random numbers.
    pub fn rotated(&self) -> Result<Self, String> {
        let change = match (self.stage, self.keyring.entries()) {
            (Stage::Added, [_, new]) => Change::Use(new.name()),
            (Stage::Switched, [_, old]) => Change::Remove(old.name()),
            (Stage::Unknown, _) => {
                let why = "the file has two secrets, but does not say which is new. If the first is new, as after step \
                           2 with release 3.8, delete the second to finish the rotation. Otherwise add the line `stage = added`";
                return Err(why.to_owned());
            }
            _ => return Self::added_to(&self.keyring),
        };
        Self::new(self.keyring.after(&change).map_err(|error| error.to_string())?, Stage::Switched)
    }

    /// The text of the file.
    pub fn to_text(&self) -> String {
        let keys = self.keyring.to_text();
        let secrets = keys.lines().filter(|line| !line.starts_with('#'));
        secrets.chain(self.stage_line()).flat_map(|line| [line, "\n"]).collect()
    }

    /// Whether the text has a line that release 3.8 cannot read.
    pub fn needs_release_4(&self) -> bool {
        self.stage_line().is_some()
    }

    fn stage_line(&self) -> Option<&'static str> {
        let (_, line) = STAGE_LINES.iter().find(|(stage, _)| *stage == self.stage)?;
        self.is_enforced().then_some(line)
    }

    /// How far a rotation has come.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// The keys for the traffic between nodes.
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// The names of the secrets in order. They reveal nothing.
    pub fn names(&self) -> Vec<String> {
        self.keyring.entries().iter().map(|entry| entry.name().to_string()).collect()
    }

    /// Whether clients need TLS and a user. False while an open cluster is being secured.
    pub fn is_enforced(&self) -> bool {
        !self.keyring.takes_plain()
    }

    /// All authorities that are trusted.
    pub fn authorities(&self) -> &[CertificateAuthority] {
        &self.authorities
    }

    /// The authority that all servers and clients trust by now.
    pub fn in_use(&self) -> &CertificateAuthority {
        &self.authorities[0]
    }

    /// The authority that outlasts the rotation.
    pub fn newest(&self) -> &CertificateAuthority {
        self.authorities.last().filter(|_| self.stage == Stage::Added).unwrap_or(self.in_use())
    }
}

fn random_key() -> Result<Key, String> {
    let random = ring::rand::generate(&SystemRandom::new()).map_err(|_| "the system has no random numbers")?;
    Ok(Key::new(random.expose()))
}

impl SecretFile {
    /// Reads the file.
    ///
    /// # Errors
    /// When it cannot be read, or is invalid.
    pub fn open(path: &Path) -> Result<Self, FileError> {
        let path = path.to_owned();
        let file = Renewing::new(vec![path.clone()], move || {
            let text = std::fs::read_to_string(&path).map_err(|error| FileError::of(&path, error))?;
            Secrets::parse(&text).map_err(|why| FileError::of(&path, why))
        });
        file.map(Arc::new).map(Self)
    }

    /// Returns its current content. Never touches the disk.
    pub fn current(&self) -> Arc<Secrets> {
        self.0.current()
    }

    /// The credentials of root, for a client.
    pub fn into_issuer(self) -> Arc<dyn Issuer> {
        Arc::new(self)
    }
}

/// The credentials of a client that only a server with this very file accepts, and that trusts only such a server.
impl Issuer for Secrets {
    fn authorities(&self) -> Vec<CertificateDer<'static>> {
        vec![self.in_use().der()]
    }

    fn identity(&self) -> Option<CertifiedKey> {
        self.newest().issue_to_root().and_then(Issued::into_identity).ok()
    }
}

impl Issuer for SecretFile {
    fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.current().authorities.iter().map(CertificateAuthority::der).collect()
    }

    fn identity(&self) -> Option<CertifiedKey> {
        self.current().in_use().issue_to_root().and_then(Issued::into_identity).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_works_with_the_next_and_the_old_secret_goes() {
        let mut secrets = Secrets::generate(true).unwrap();
        let first = secrets.in_use().name();
        for stage in [Stage::Switched, Stage::Settled, Stage::Added, Stage::Switched, Stage::Settled] {
            let next = Secrets::parse(&secrets.rotated().unwrap().to_text()).unwrap();
            assert_eq!(next.stage(), stage);
            assert!(next.names().contains(&secrets.names()[0]) && secrets.names().contains(&next.names()[0]));
            secrets = next;
        }
        assert!(secrets.is_enforced() && secrets.in_use().name() != first);
        assert!(["", "plain", "short"].iter().all(|text| Secrets::parse(text).is_err()));
    }
}
