//! Lists and inspects the processes of the system.
//!
//! On Linux this reads `/proc`, because a container may lack `ps`. macOS has no `/proc`, but always has `ps` and `sh`.
//! Both implementations compile on both systems, so that tests on Linux can compare them.

use std::process::{Command, Stdio};
use std::{fs, io};

use rustix::process::{Pid, Signal, getpid};

/// A running process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) id: Pid,
    /// The parent's id, or `None` if the parent is outside this container.
    pub(super) parent: Option<Pid>,
    pub(super) group: Option<Pid>,
    /// Whether the process is in its terminal's foreground group, and so receives signals such as Ctrl-C.
    in_foreground: bool,
}

impl Process {
    /// Parses the fields that `/proc` or `ps` reports for a process. Returns `None` for a zombie.
    fn parse([id, state, parent, group, foreground]: [&str; 5]) -> Option<Self> {
        if state.starts_with('Z') {
            return None;
        }
        let pid = |text: &str| Pid::from_raw(text.parse().ok().filter(|number| *number > 0)?);
        Some(Self { id: pid(id)?, parent: pid(parent), group: pid(group), in_foreground: group == foreground })
    }
}

/// Lists all running processes.
pub(super) fn list_all() -> Vec<Process> {
    let listed = if cfg!(target_os = "linux") { list_from_proc() } else { list_from_ps() };
    listed.unwrap_or_default()
}

/// Returns whether this program and `command` are both in their terminal's foreground group, which Ctrl-C reaches.
pub(super) fn is_in_foreground(command: Pid) -> bool {
    list_all().iter().filter(|process| [getpid(), command].contains(&process.id) && process.in_foreground).count() == 2
}

/// Selects the descendants of `root` among `candidates`, parents first. Processes in `earlier`, the result of a
/// previous call, still count as descendants if they have lost their parents since.
pub(super) fn select_descendants(root: Pid, earlier: &[Process], mut candidates: Vec<Process>) -> Vec<Process> {
    // The process group distinguishes an orphan from a new process that has reused its id.
    let is_known = |process: &Process| earlier.iter().any(|old| old.id == process.id && old.group == process.group);
    let mut found: Vec<_> =
        candidates.extract_if(.., |process| process.parent == Some(root) || is_known(process)).collect();
    let mut searched = 0;
    while let Some(&parent) = found.get(searched) {
        found.extend(candidates.extract_if(.., |process| process.parent == Some(parent.id)));
        searched += 1;
    }
    found
}

/// Whether this program ignores a signal.
pub(super) fn is_signal_ignored(signal: Signal) -> bool {
    if !cfg!(target_os = "linux") {
        return shell_ignores_signal(Command::new("/bin/sh"), signal);
    }
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.unwrap_or(0) & (1 << (signal.as_raw() - 1)) != 0
}

/// Tests whether `signal` is ignored by having a shell send it to itself. The shell inherits ignored signals, and POSIX
/// forbids it to trap them, so the trap runs only if the signal is not ignored.
fn shell_ignores_signal(mut shell: Command, signal: Signal) -> bool {
    let script = format!("trap 'exit 1' {0}; kill -{0} $$; exit 0", signal.as_raw());
    shell.args(["-c", &script]).output().is_ok_and(|output| output.status.success())
}

fn list_from_proc() -> io::Result<Vec<Process>> {
    let read = |entry: fs::DirEntry| {
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // Split at the last `) `, because the program's name comes first, in parentheses, and may contain any
        // character.
        let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' '));
        let [state, parent, group, _session, _terminal, foreground, ..] = fields[..] else { return None };
        Process::parse([entry.file_name().to_str()?, state, parent, group, foreground])
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(read).collect())
}

fn list_from_ps() -> io::Result<Vec<Process>> {
    let ps = Command::new("/bin/ps")
        .args(["-A", "-o", "pid=", "-o", "state=", "-o", "ppid=", "-o", "pgid=", "-o", "tpgid="])
        .stdout(Stdio::piped())
        .spawn()?;
    let ps_id = Pid::from_child(&ps);
    let output = ps.wait_with_output()?;
    let table = String::from_utf8_lossy(&output.stdout);
    let read = |line: &str| Process::parse(Vec::from_iter(line.split_whitespace()).try_into().ok()?);
    Ok(table.lines().filter_map(read).filter(|process| process.id != ps_id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(target_os = "linux", ignore = "needs `ps`, which a minimal Linux lacks")]
    fn ps_describes_this_process() {
        let own = |listed: Vec<Process>| listed.into_iter().find(|process| process.id == getpid()).unwrap();
        let described = own(list_from_ps().unwrap());
        assert_eq!(described.parent, rustix::process::getppid());
        assert_eq!(described, own(list_all()));
    }

    #[test]
    fn a_shell_shows_which_signals_are_ignored() {
        let with_nohup = || {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", r#"trap '' HUP; exec "$0" "$@""#, "/bin/sh"]);
            command
        };
        assert!(shell_ignores_signal(with_nohup(), Signal::HUP));
        assert!(!shell_ignores_signal(with_nohup(), Signal::TERM));
    }

    #[test]
    fn an_earlier_descendant_is_found_as_an_orphan() {
        let process = |id, parent, group| Process::parse([id, "S", parent, group, "0"]).unwrap();
        let root = process("10", "1", "10");
        let earlier = [process("11", "10", "10"), process("12", "11", "10")];
        let reused_id = process("11", "1", "11");
        let orphan = process("12", "1", "10");
        let child_of_orphan = process("13", "12", "10");
        let found = select_descendants(root.id, &earlier, vec![root, reused_id, child_of_orphan, orphan]);
        assert_eq!(found, [orphan, child_of_orphan]);
    }
}
