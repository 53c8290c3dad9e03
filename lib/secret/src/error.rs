//! The error type of this crate.

use std::error::Error;

use muster_cluster::keyring::{ChangeError, KeyFileError};

/// Why a secret cannot be parsed, rotated or used. The messages never contain key material.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// The file is not a valid keyring.
    #[error(transparent)]
    Malformed(#[from] KeyFileError),
    /// The keyring rejects a step of the rotation.
    #[error(transparent)]
    Rotation(#[from] ChangeError),
    /// The file has no secret, or more than two.
    #[error("expected one secret, or two during a rotation; create a secret file with `muster secret new`")]
    SecretCount,
    /// The file has two secrets, but no line that says which one is new.
    #[error(
        "the file has two secrets, but does not say which is new; add the line `stage = added` if the second is new, \
         or `stage = switched` if the first is new"
    )]
    UnknownStage,
    /// The operating system's random number generator failed.
    #[error("the system's random number generator failed")]
    NoRandomness,
    /// No CA can be derived from the secret.
    #[error("failed to derive a CA from this secret: {0}")]
    DeriveCa(#[source] Box<dyn Error + Send + Sync>),
    /// A certificate cannot be issued or loaded.
    #[error(transparent)]
    Certificate(Box<dyn Error + Send + Sync>),
}

impl SecretError {
    pub(crate) fn from_certificate_error(cause: impl Error + Send + Sync + 'static) -> Self {
        Self::Certificate(Box::new(cause))
    }
}
