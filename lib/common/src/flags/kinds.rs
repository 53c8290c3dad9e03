//! Derives the [`Kind`] of each flag from its Rust type, so that a new flag gets the checks of its siblings.

use std::any::TypeId;
use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use clap::Arg;
use muster_api::kv::Consistency;
use muster_api::lease::LeaseId;
use muster_api::quantity::{Size, Span};
use muster_api::time::Time;
use uuid::Uuid;

use super::Program;
use crate::archive::RevisionOrTime;
use crate::settings::{ClusterName, Kind, Location};

/// Pairs a type with its kind, for [`Program::OWN_TYPES`].
pub const fn typed<T: 'static>(kind: Kind) -> (TypeId, Kind) {
    (TypeId::of::<T>(), kind)
}

const SHARED_TYPES: &[(TypeId, Kind)] = &[
    typed::<String>(Kind::Name),
    typed::<ClusterName>(Kind::ClusterName),
    typed::<PathBuf>(Kind::Path),
    typed::<Location>(Kind::Path),
    typed::<bool>(Kind::Switch),
    typed::<Span>(Kind::Quantity),
    typed::<Duration>(Kind::Quantity),
    typed::<Size>(Kind::Quantity),
    typed::<u8>(Kind::Quantity),
    typed::<u16>(Kind::Quantity),
    typed::<u32>(Kind::Quantity),
    typed::<u64>(Kind::Quantity),
    typed::<usize>(Kind::Quantity),
    typed::<i32>(Kind::Quantity),
    typed::<NonZeroU32>(Kind::Quantity),
    typed::<NonZeroUsize>(Kind::Quantity),
    typed::<Consistency>(Kind::Strict),
    typed::<LeaseId>(Kind::Strict),
    typed::<RevisionOrTime>(Kind::Strict),
    typed::<SocketAddr>(Kind::Strict),
    typed::<Time>(Kind::Strict),
    typed::<Uuid>(Kind::Strict),
];

/// Returns how an argument of the program `P` is checked, or `None` if it may be any text.
pub fn kind_of<P: Program>(arg: &Arg) -> Option<Kind> {
    if arg.get_value_delimiter().is_some() {
        return Some(Kind::List);
    }
    let type_id = arg.get_value_parser().type_id();
    match SHARED_TYPES.iter().chain(P::OWN_TYPES).find(|(known, _)| type_id == *known) {
        // Such an operand is a key, or names a user or a node that exists already.
        Some((_, Kind::Name)) if arg.is_positional() && arg.get_env().is_none() => None,
        Some((_, kind)) => Some(*kind),
        None if arg.get_possible_values().is_empty() => None,
        None => Some(Kind::Strict),
    }
}
