//! Notices that the last run of this node did not stop cleanly, and reports a crash loop.
//!
//! The record is the content of the lock file: `running` or `stopped`, and then the times of the recent unclean starts, in
//! seconds since 1970.
//!
//! - It is written before the data is opened, so a crash while loading counts.
//! - If the node then refuses to start, the previous content is put back.
//! - No error stops the node, and nothing waits for an fsync. The record only feeds a warning.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, mpsc};
use std::time::{Duration, Instant, SystemTime};

use muster_api::health::Code;
use muster_cluster::world;
use muster_common::warnings::{self, RepeatedFault};
use muster_store::files::layout::LOCK;
use muster_store::memory;

const RUNNING: &str = "running";
const STOPPED: &str = "stopped";
/// How long an exiting process waits for the record. It only expires if the disk hangs.
const WRITE_TIMEOUT: Duration = Duration::from_millis(300);

/// The run of this process, which outlasts the restarts of the node within it.
static RUN: OnceLock<Run> = OnceLock::new();

struct Run {
    path: PathBuf,
    /// The content and the modification time that the file had before.
    previous: (Vec<u8>, Option<SystemTime>),
    crashes: RepeatedFault,
    has_served: AtomicBool,
}

/// Records that this process uses the locked directory `dir`. Only the first call has an effect.
pub(super) fn record_start(dir: &Path) {
    // The nodes of a simulation share one process.
    if cfg!(simulated) || RUN.get().is_some() {
        return;
    }
    let (path, now) = (dir.join(LOCK), world::wall_clock());
    let previous = (fs::read(&path).unwrap_or_default(), fs::metadata(&path).and_then(|file| file.modified()).ok());
    let (has_crashed, mut crashes) = parse_record(&previous.0);
    if has_crashed {
        crashes.record(now);
        log::warn!(event = "unclean_start"; "the last run of this node did not stop cleanly");
    }
    if let Some(remaining) = crashes.remaining(now) {
        report_crash_loop(crashes.0.len(), remaining);
    }
    let run = RUN.get_or_init(|| Run { path, previous, crashes, has_served: false.into() });
    write_record(&run.path, &format_record(RUNNING, &run.crashes), None);
}

/// Records that the node has accepted its data and its flags. From now on, an exit with an error counts as a crash.
pub(super) fn record_serving() {
    if let Some(run) = RUN.get() {
        run.has_served.store(true, Ordering::Relaxed);
    }
}

/// Records that the process exits, either because it was asked to, or because of an error.
pub(super) fn record_exit(is_requested: bool) {
    let Some(run) = RUN.get() else { return };
    let (record, modified) = match (is_requested, run.has_served.load(Ordering::Relaxed)) {
        (true, _) => (format_record(STOPPED, &run.crashes), None),
        (false, false) => run.previous.clone(),
        (false, true) => return,
    };
    let (done, is_done) = mpsc::channel();
    let _: Result<_, _> = std::thread::Builder::new().spawn(move || {
        write_record(&run.path, &record, modified);
        done.send(())
    });
    let _: Result<_, _> = is_done.recv_timeout(WRITE_TIMEOUT);
}

fn report_crash_loop(count: usize, remaining: Duration) {
    let mut advice = "Read the end of its log before each start.".to_owned();
    if let Some(limit) = memory::detect_limit() {
        advice += &format!(" If the log names no cause, the memory limit of {} MiB may be too low.", limit >> 20);
    }
    advice += " This warning ends 15 minutes after the last crash.";
    let condition = Code::CRASH_LOOP.warning(format!("has crashed or was killed {count} times recently"), &advice);
    let what = warnings::keep_until("crashes", condition, Some(Instant::now() + remaining));
    log::warn!(event = "crash_loop", count; "this node {what}. {advice}");
}

/// Returns whether the record shows a crash, and the earlier crashes. Whatever is malformed is skipped.
fn parse_record(record: &[u8]) -> (bool, RepeatedFault) {
    let text = String::from_utf8_lossy(record);
    let mut words = text.split_whitespace();
    let has_crashed = words.next() == Some(RUNNING);
    (has_crashed, RepeatedFault(words.filter_map(|word| word.parse().ok()).map(Duration::from_secs).collect()))
}

fn format_record(state: &str, crashes: &RepeatedFault) -> Vec<u8> {
    let times = String::from_iter(crashes.0.iter().map(|time| format!(" {}", time.as_secs())));
    format!("{state}{times}\n").into_bytes()
}

/// Overwrites the file in place, because a new file would not be locked, and might not fit on a full disk.
fn write_record(path: &Path, record: &[u8], modified: Option<SystemTime>) {
    let written = File::options().write(true).open(path).and_then(|file| {
        file.write_all_at(record, 0)?;
        file.set_len(record.len() as u64)?;
        modified.map_or(Ok(()), |time| file.set_modified(time))
    });
    if let Err(error) = written {
        log::debug!(error:%; "failed to record the start or the stop of this node: {error}");
    }
}
