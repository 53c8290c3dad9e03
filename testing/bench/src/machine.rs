//! The conditions of a measurement, and the resources that processes use. Most of this needs Linux.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use muster_e2e::process::status_bytes;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use rustix::fs::{major, minor};

use crate::statistics::median;

pub(crate) const MIB: f64 = 1_048_576.0;

pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Puts the data of all servers into this directory, which must be on a disk.
pub(crate) fn keep_data_in(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    if matches!(file_system(directory).as_str(), "tmpfs" | "ramfs") {
        let why = format!("{} is in memory, where a sync costs nothing: set TMPDIR", directory.display());
        return Err(io::Error::other(why));
    }
    tempfile::env::override_temp_dir(directory).expect("the directory is set only once");
    Ok(())
}

/// Describes the processors, the disk and the current load.
pub(crate) fn describe() -> String {
    let processors = read_proc("cpuinfo");
    let model = processors.lines().find_map(|line| line.strip_prefix("model name"));
    format!(
        "The machine has {} cores ({}), and a sync on its {} takes {:.2} ms. Its load average before the run was {}.",
        cores(),
        model.unwrap_or(std::env::consts::ARCH).trim_start_matches([' ', '\t', ':']),
        file_system(&tempfile::env::temp_dir()),
        sync_millis().expect("the data directory is writable"),
        read_proc("loadavg").split(' ').next().unwrap_or_default(),
    )
}

/// The version that a server reports.
pub(crate) fn version(program: &Path) -> String {
    let output = Command::new(program).arg("--version").output();
    let output = output.unwrap_or_else(|error| panic!("cannot run {}: {error}", program.display()));
    let text = String::from_utf8_lossy(&output.stdout);
    let mut words = text.split_whitespace().map(|word| word.trim_start_matches('v'));
    words.find(|word| word.starts_with(char::is_numeric)).expect("it prints a version").to_owned()
}

/// The processor time of these processes together.
#[cfg(target_os = "linux")]
pub(crate) fn processor_time(pids: &[u32]) -> Duration {
    use nix::time::clock_getcpuclockid;
    use nix::unistd::Pid;

    let time = |pid: &u32| clock_getcpuclockid(Pid::from_raw(pid.cast_signed()))?.now();
    pids.iter().map(|pid| Duration::from(time(pid).expect("the process runs"))).sum()
}

/// `cargo test --workspace` compiles the benchmarks on other systems too.
#[cfg(not(target_os = "linux"))]
pub(crate) fn processor_time(_pids: &[u32]) -> Duration {
    panic!("the benchmarks need Linux")
}

/// The processor time of all child processes that have ended and been waited for.
pub(crate) fn processor_time_of_ended_children() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).expect("the arguments are valid");
    Duration::from_micros((usage.user_time() + usage.system_time()).num_microseconds().cast_unsigned())
}

/// The highest resident memory of a process so far, in MiB.
pub(crate) fn peak_mib(pid: u32) -> f64 {
    status_bytes(pid, "VmHWM:").expect("the process runs") as f64 / MIB
}

/// The bytes that a process has written to files, in whole folios. For large files, use [`disk_bytes`].
pub(crate) fn written_bytes(pid: u32) -> f64 {
    let counters = read_proc(&format!("{pid}/io"));
    let bytes = counters.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.expect("the kernel counts the bytes")
}

/// The bytes that all programs have written to the disk with the data. `None` if the kernel does not count them.
///
/// `write_bytes` in `/proc/PID/io` would count each changed page as a whole folio, several times too much.
pub(crate) fn disk_bytes() -> Option<u64> {
    let device = rustix::fs::stat(tempfile::env::temp_dir()).ok()?.st_dev;
    let stat = fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device))).ok()?;
    // Field 7 counts sectors. They always have 512 bytes here.
    let sectors: u64 = stat.split_whitespace().nth(6)?.parse().ok()?;
    Some(sectors * 512)
}

/// Like [`disk_bytes`], but flushes the page cache first. Returns NaN if the kernel does not count the bytes.
pub(crate) fn synced_disk_bytes() -> f64 {
    rustix::fs::sync();
    disk_bytes().map_or(f64::NAN, |bytes| bytes as f64)
}

/// Returns the disk space of all files below a directory, in MiB.
pub(crate) fn directory_mib(directory: &Path) -> f64 {
    files_in(directory).iter().map(|(_, bytes)| bytes).sum::<u64>() as f64 / MIB
}

/// Returns all files below a directory, each with its disk space in bytes. Skips files that are deleted meanwhile.
pub(crate) fn files_in(directory: &Path) -> Vec<(PathBuf, u64)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => files.extend(files_in(&entry.path())),
            Ok(metadata) => files.push((entry.path(), metadata.blocks() * 512)),
            Err(_) => {}
        }
    }
    files
}

fn read_proc(file: &str) -> String {
    fs::read_to_string(Path::new("/proc").join(file)).expect("the benchmarks need Linux")
}

/// The type of the file system with the longest mount point above a directory.
fn file_system(directory: &Path) -> String {
    let directory = directory.canonicalize().expect("the directory exists");
    let mounts = read_proc("mounts");
    let points = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(1);
        Some((words.next()?, words.next()?))
    });
    let nearest = points.filter(|(point, _)| directory.starts_with(point)).max_by_key(|(point, _)| point.len());
    nearest.map_or("disk", |(_, kind)| kind).to_owned()
}

/// The median time to overwrite and sync one page.
fn sync_millis() -> io::Result<f64> {
    let file = tempfile::tempfile()?;
    let mut times = Vec::new();
    for round in 0..51 {
        let began = Instant::now();
        file.write_all_at(&[round; 4096], 0)?;
        file.sync_data()?;
        times.push(began.elapsed().as_secs_f64() * 1e3);
    }
    Ok(median(&times))
}
