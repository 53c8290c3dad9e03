//! Random numbers of the current machine.

use rand::distr::{Distribution, StandardUniform};
use rand::{Rng, RngExt};
use uuid::Uuid;

use crate::world::with;

/// A random value.
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    with(|world| world.here().rng.random())
}

/// A random UUID (version 4).
pub fn uuid() -> Uuid {
    let mut bytes = [0; 16];
    with(|world| world.here().rng.fill_bytes(&mut bytes));
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}
