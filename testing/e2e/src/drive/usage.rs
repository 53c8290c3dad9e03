//! Resource usage of processes and of the disk, read from `/proc` and `/sys`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use rustix::fs::{major, minor};

/// `/proc` counts processor time in hundredths of a second on every Linux system (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);

/// Processor time and memory of a process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Processor time in user mode.
    pub user: Duration,
    /// Processor time in the kernel.
    pub system: Duration,
    /// Current resident memory in bytes.
    pub resident: u64,
}

impl Usage {
    /// Total processor time.
    pub fn processor(&self) -> Duration {
        self.user + self.system
    }

    /// Usage since an earlier measurement. Memory is not a difference but the current value.
    pub(super) fn since(&self, before: &Self) -> Self {
        Self {
            user: self.user.saturating_sub(before.user),
            system: self.system.saturating_sub(before.system),
            resident: self.resident,
        }
    }
}

/// Usage of these processes.
///
/// # Errors
/// When a process has ended.
pub fn of(pids: &[u32]) -> io::Result<Vec<Usage>> {
    pids.iter().map(|pid| read(&pid.to_string())).collect()
}

/// The processor time of these processes together. It is exact, so it also measures an idle server.
///
/// # Errors
/// When a process has ended.
pub fn exact_time(pids: &[u32]) -> io::Result<Duration> {
    let time = |pid: &u32| Ok(Duration::from(clock_getcpuclockid(Pid::from_raw(pid.cast_signed()))?.now()?));
    pids.iter().map(time).sum()
}

/// Usage of this process.
///
/// # Errors
/// Without `/proc`.
pub fn own() -> io::Result<Usage> {
    read("self")
}

/// Bytes written so far to the disk or partition that holds this folder. `None` if the kernel has no statistics of it.
///
/// `write_bytes` in `/proc/PID/io` would count each changed page as a whole folio, several times too much.
pub fn written(folder: &Path) -> Option<u64> {
    let device = fs::metadata(folder).ok()?.dev();
    let stat = fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device))).ok()?;
    // Field 7 counts sectors. They always have 512 bytes here.
    stat.split_whitespace().nth(6)?.parse().ok().map(|sectors: u64| sectors * 512)
}

fn read(process: &str) -> io::Result<Usage> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let odd = || io::Error::other(format!("unexpected format of /proc/{process}"));
    let (user, system) = ticks(&stat).ok_or_else(odd)?;
    // A zombie has no memory line.
    let resident = resident_kib(&status).unwrap_or(0) * 1024;
    Ok(Usage { user: TICK * user, system: TICK * system, resident })
}

/// Fields 14 and 15. The name in field 2 may contain spaces and brackets.
fn ticks(stat: &str) -> Option<(u32, u32)> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

fn resident_kib(status: &str) -> Option<u64> {
    status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_after_an_unusual_name() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194560 100 0 0 0 321 45 0 0 20 0 9 0 1000 1 2";
        assert_eq!(ticks(stat), Some((321, 45)));
        assert_eq!(resident_kib("Name:\tx\nVmRSS:\t   1234 kB\n"), Some(1234));
        assert!(own().unwrap().resident > 0);
        assert_eq!(written(Path::new("/proc")), None, "it is not on a disk");
    }
}
