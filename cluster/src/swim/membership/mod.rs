//! The member list: the replicated data, and how statements about members change it.
//!
//! | module | contains |
//! |---|---|
//! | `lww`, `hlc` | the merge rules for one member's row, and the hybrid logical clock that orders incarnations |
//! | `table`, `digest` | all rows, and a digest of them for anti-entropy |
//! | `apply` | handling of statements about other members |
//! | `own` | handling of statements about this member: refutation, rollback and duplicate detection |
//! | `outsiders` | the filter that keeps the members of other clusters out |
//! | `seeds`, `leave` | joining and leaving |
//! | `member` | the public description of a member |
//! | `known` | a pre-populated member list for simulations |

pub(crate) mod apply;
pub(crate) mod digest;
pub(crate) mod hlc;
#[cfg(feature = "sim")]
pub(crate) mod known;
pub(crate) mod leave;
pub(crate) mod lww;
pub(crate) mod member;
pub(crate) mod outsiders;
pub(crate) mod own;
pub(crate) mod seeds;
pub(crate) mod table;
