//! The checksum of a backup: its last 32 bytes are the SHA-256 of all others. etcd's snapshot files end in the same way.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use ring::digest::{Context, SHA256};

/// The length of the checksum.
pub const LENGTH: u64 = 32;

/// Reads a whole file, and returns whether it ends with its checksum.
///
/// # Errors
/// When it cannot be read.
pub fn is_intact(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    let Some(length) = file.metadata()?.len().checked_sub(LENGTH) else { return Ok(false) };
    let mut content = file.take(length);
    let mut sum = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 20];
    while let read @ 1.. = content.read(&mut buffer)? {
        sum.update(&buffer[..read]);
    }
    let mut written = [0; LENGTH as usize];
    content.into_inner().read_exact(&mut written)?;
    Ok(sum.finish().as_ref() == written)
}
