//! Disks that are full, corrupt, old or failing.

mod bad_blocks;
mod corrupt_logs;
mod crash_at_sync;
mod data_dir;
mod full_disks;
pub(crate) mod healing;
mod io_errors;
mod lost_files;
pub(crate) mod machine_snapshots;
mod old_disks;
mod small_disks;
