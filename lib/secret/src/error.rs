//! The error type of this crate.

use std::fmt;

/// Why a secret cannot be parsed, rotated or used. The messages never contain key material.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SecretError {
    /// The keyring is malformed, or rejects the change.
    Keyring(String),
    /// The file has no secret, or more than two.
    SecretCount,
    /// The file has two secrets, but no line that says which one is new.
    UnknownStage,
    /// The operating system's random number generator failed.
    NoRandomness,
    /// No CA can be derived from the secret.
    DeriveCa(String),
    /// A certificate cannot be issued or loaded.
    Certificate(String),
}

impl SecretError {
    pub(crate) fn keyring(cause: impl fmt::Display) -> Self {
        Self::Keyring(cause.to_string())
    }

    pub(crate) fn certificate(cause: impl fmt::Display) -> Self {
        Self::Certificate(cause.to_string())
    }
}

impl fmt::Display for SecretError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keyring(cause) | Self::Certificate(cause) => f.write_str(cause),
            Self::SecretCount => {
                f.write_str("it must hold one secret, or two in a rotation; `muster secret new` makes one")
            }
            Self::UnknownStage => f.write_str(
                "the file has two secrets, but does not say which is new. If the first is new, as after step 2 with \
                 release 3.8, delete the second to finish the rotation. Otherwise add the line `stage = added`",
            ),
            Self::NoRandomness => f.write_str("the system's random number generator failed"),
            Self::DeriveCa(cause) => write!(f, "cannot derive a CA from this secret: {cause}"),
        }
    }
}

impl std::error::Error for SecretError {}
