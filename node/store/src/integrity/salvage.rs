//! Repairs or salvages the corrupt log of a stopped node, in either keyspace.
//!
//! ```text
//! the verified state contains every corrupt entry    the start purges the log, and loses nothing    open_log
//! otherwise                                          the start fails; `recover` writes a new log    Salvage
//! ```
//!
//! A salvaged log lacks entries that the node may have acknowledged, so it must never be used in the same cluster.

use std::ops::Range;
use std::path::Path;
use std::sync::mpsc;
use std::{fs, io};

use bytes::Bytes;
use muster_api::users::KeyspaceKind;

use super::offline::verify_state_offline;
use crate::files::layout::{LOG, RING, STATE};
use crate::files::pin::is_missing;
use crate::files::{CorruptData, OpenError, create_dir_durably, media, path_exists, sync_dir};
use crate::log::{Callback, Log, LogError, LogOptions, LogRecord, LogRepair, Survey};
use crate::model::Position;
use crate::options::StorageOptions;

/// Opens the log of the keyspace in `dir` with `open`. First purges its corrupt entries, if that loses nothing. Blocks.
pub(crate) fn open_log(
    dir: &Path,
    keyspace: KeyspaceKind,
    open: impl Fn(&Path) -> Result<Log, OpenError>,
) -> Result<Log, OpenError> {
    let path = dir.join(LOG);
    let problem = match open(&path) {
        Err(OpenError::Corrupt(problem)) => problem,
        opened => return opened,
    };
    let salvage = Salvage::read(dir, keyspace)?;
    let purge = match salvage.plan_repair() {
        LogRepair::KeepAllEntries => None,
        LogRepair::Purge(last) => Some(last),
        LogRepair::Impossible => return Err(with_salvage_advice(problem)),
    };
    // A killed process may not have fsynced the names of its newest tables.
    sync_dirs_below(&dir.join(STATE)).map_err(|error| OpenError::io("fsync", dir, error))?;
    salvage.survey.repair(&path, purge)?;
    let removed = match purge {
        Some(last) => format!("purged the entries up to {}, which its state contains", last.index),
        None => "only unused data was corrupt".to_owned(),
    };
    log::warn!(event = "repaired", path:% = path.display(); "this node repaired {}: {removed}", path.display());
    open(&path)
}

pub(crate) fn with_salvage_advice(mut data: CorruptData) -> OpenError {
    data.advice += ". If no other node has the data, `muster-node recover` shows what can be salvaged";
    OpenError::Corrupt(data)
}

/// Returns whether the ring of a stopped node that has used it is proven too corrupt to open. Blocks.
pub fn is_ring_lost(data_dir: &Path) -> bool {
    let dir = data_dir.join(RING);
    if ["member.json", "log/control"].iter().any(|name| is_missing(&dir.join(name))) {
        return true;
    }
    match Salvage::read(&dir, KeyspaceKind::Ring) {
        Ok(salvage) => {
            matches!(Log::verify_offline(&dir.join(LOG)), Err(OpenError::Corrupt(_)))
                && salvage.plan_repair() == LogRepair::Impossible
        }
        Err(error) => matches!(error, OpenError::Corrupt(_)),
    }
}

/// Returns the highest index that the `/kv` log of a stopped node is known to have reached. If the whole log is gone,
/// only the state can tell. Blocks.
pub fn last_log_index(data_dir: &Path) -> u64 {
    let in_log = Survey::read(&data_dir.join(LOG)).ok().and_then(|survey| survey.last_known_index());
    let in_state = || Some(verify_state_offline(data_dir, KeyspaceKind::Kv).ok()?.applied?.index);
    in_log.or_else(in_state).unwrap_or(0)
}

/// Returns how many entries the ring's log of a stopped node is known to have had. Blocks.
pub fn ring_log_length(data_dir: &Path) -> u64 {
    let survey = Survey::read(&data_dir.join(RING).join(LOG)).ok();
    survey.and_then(|survey| survey.last_known_index()).map_or(0, |index| index + 1)
}

/// What is intact in one keyspace of a stopped node.
#[derive(Debug)]
pub struct Salvage {
    /// The keyspace whose log is corrupt.
    pub keyspace: KeyspaceKind,
    /// The last entry that the state on disk contains.
    pub applied: Option<Position>,
    /// What is corrupt in the state.
    pub state_problems: Vec<String>,
    survey: Survey,
}

impl Salvage {
    /// Surveys both keyspaces of a locked data directory. Returns nothing unless a log is so corrupt that the node cannot
    /// start. Changes nothing. Blocks.
    ///
    /// # Errors
    /// After an I/O error, or if a state cannot be opened.
    pub fn inspect(data_dir: &Path) -> Result<Vec<Self>, OpenError> {
        let mut found = Vec::new();
        for keyspace in [KeyspaceKind::Kv, KeyspaceKind::Ring] {
            let dir = data_dir.join(subdirectory(keyspace));
            if !path_exists(&dir.join("state/current"))? {
                continue;
            }
            match Log::verify_offline(&dir.join(LOG)) {
                Ok(_) => {}
                Err(error) if matches!(error, OpenError::Corrupt(_)) || !path_exists(&dir.join("log/control"))? => {
                    found.push(Self::read(&dir, keyspace)?);
                }
                Err(error) => return Err(error),
            }
        }
        found.retain(|salvage| salvage.plan_repair() == LogRepair::Impossible);
        Ok(found)
    }

    fn read(dir: &Path, keyspace: KeyspaceKind) -> Result<Self, OpenError> {
        let state = verify_state_offline(dir, keyspace)?;
        // Without this, a passing I/O error would make a repairable log look like a case for a rebuild.
        if let Some(error) = state.errors.into_iter().find(|error| !error.is_corruption()) {
            return Err(error.into());
        }
        let survey = Survey::read(&dir.join(LOG))?;
        Ok(Self { keyspace, applied: state.applied, state_problems: state.problems, survey })
    }

    fn plan_repair(&self) -> LogRepair {
        // If the state is corrupt, the log may have the last intact copy of a value.
        self.survey.plan_repair(if self.state_problems.is_empty() { self.applied } else { None })
    }

    /// Returns the intact entries that the state lacks.
    pub fn intact_entries(&self) -> impl Iterator<Item = Position> {
        self.survey.entries.iter().map(|entry| entry.position).filter(|entry| entry.index >= self.first_needed_index())
    }

    /// Returns the indexes of the entries that neither the state nor the log has.
    pub fn lost_entries(&self) -> Vec<Range<u64>> {
        let mut lost = Vec::new();
        let mut expected = self.first_needed_index();
        for index in self.intact_entries().map(|entry| entry.index).chain(self.survey.next_index) {
            if index > expected {
                lost.push(expected..index);
            }
            expected = index + 1;
        }
        lost
    }

    /// Returns whether an unknown number of entries may be lost at the end of the log.
    pub fn is_end_unknown(&self) -> bool {
        self.survey.next_index.is_none()
    }

    fn first_needed_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index + 1)
    }

    /// Copies the entries `names` of a data directory into the new directory `originals`, except for the logs of
    /// `corrupt`, which [`Self::replace_log`] moves there. Blocks.
    pub fn copy_originals(data_dir: &Path, names: &[&str], corrupt: &[Self], originals: &Path) -> io::Result<()> {
        let logs = Vec::from_iter(corrupt.iter().map(|it| data_dir.join(subdirectory(it.keyspace)).join(LOG)));
        let mut pending = Vec::from_iter(names.iter().map(|name| (data_dir.join(name), originals.join(name))));
        create_dir_durably(originals)?;
        while let Some((from, to)) = pending.pop() {
            if logs.contains(&from) || !from.try_exists()? {
                continue;
            }
            if from.is_dir() {
                fs::create_dir(&to)?;
                for entry in fs::read_dir(&from)? {
                    let name = entry?.file_name();
                    pending.push((from.join(&name), to.join(&name)));
                }
            } else {
                media::copy_file(&from, &to)?;
            }
        }
        sync_dirs_below(originals)
    }

    /// Moves a keyspace's log into `originals`, and writes a new log with the intact entries that the state lacks. It is
    /// safe to call this again after a crash. Blocks.
    pub fn replace_log(
        data_dir: &Path,
        originals: &Path,
        keyspace: KeyspaceKind,
        gaps: &GapPolicy,
        options: &StorageOptions,
    ) -> Result<(), OpenError> {
        let [dir, originals] = [data_dir, originals].map(|dir| dir.join(subdirectory(keyspace)));
        let (path, original, new) = (dir.join(LOG), originals.join(LOG), originals.join("log.new"));
        let failed = |error| OpenError::io("replace", &path, error);
        let rename = |from, to| fs::rename(from, to).and_then(|()| sync_dir(&originals)).and_then(|()| sync_dir(&dir));
        if !path_exists(&original)? {
            create_dir_durably(&path).and_then(|()| rename(&path, &original)).map_err(failed)?;
        }
        if path_exists(&path)? {
            return Ok(());
        }
        if path_exists(&new)? {
            fs::remove_dir_all(&new).map_err(failed)?;
        }
        let log = Log::open(&new, &LogOptions { segment_bytes: options.segment_bytes, reserve_bytes: 0 })?;
        log.stop_waiting_for_space();
        Self::read(&originals, keyspace)?.fill_log(&log, gaps).map_err(failed)?;
        drop(log);
        rename(&new, &path).map_err(failed)
    }

    fn fill_log(&self, log: &Log, gaps: &GapPolicy) -> io::Result<()> {
        const MAX_UNWRITTEN_BYTES: u64 = 4 << 20;
        if let Some(vote) = self.survey.vote() {
            wait_until_durable(|done| log.save_vote(vote.into(), done))?;
        }
        if let Some(applied) = self.applied {
            wait_until_durable(|done| log.purge(applied, done))?;
        }
        let mut next = Position { index: self.first_needed_index(), ..self.applied.unwrap_or_default() };
        for entry in self.survey.entries.iter().filter(|entry| entry.position.index >= self.first_needed_index()) {
            let mut payloads = match (gaps, entry.position.index - next.index) {
                (_, 0) | (GapPolicy::Renumber, _) => Vec::new(),
                (GapPolicy::Fill(blank), lost) => vec![blank.clone(); lost as usize],
                (GapPolicy::Stop, _) => break,
            };
            payloads.push(self.survey.read_entry(*entry).map_err(io::Error::other)?.payload);
            // Terms never decrease in a log, even if a gap has hidden a truncation.
            next.term = next.term.max(entry.position.term);
            for payload in payloads {
                log.append(vec![LogRecord { position: next, payload }], Box::new(drop)).map_err(io::Error::other)?;
                next.index += 1;
            }
            if log.unwritten_bytes() > MAX_UNWRITTEN_BYTES {
                wait_until_durable(|done| log.notify_when_durable(done))?;
            }
        }
        wait_until_durable(|done| log.notify_when_durable(done))
    }
}

/// What a salvage does where entries are lost.
#[derive(Debug)]
pub enum GapPolicy {
    /// Drop all later entries too.
    Stop,
    /// Replace each lost entry with this payload.
    Fill(Bytes),
    /// Continue with the next intact entry, under the index of the lost entry.
    Renumber,
}

/// Sends a request to a log and waits until it is on the disk.
pub fn wait_until_durable(ask: impl FnOnce(Callback)) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel();
    ask(Box::new(move |result| drop(sender.send(result))));
    receiver.recv().unwrap_or(Err(LogError::Closed)).map_err(io::Error::other)
}

fn subdirectory(keyspace: KeyspaceKind) -> &'static str {
    match keyspace {
        KeyspaceKind::Kv => "",
        KeyspaceKind::Ring => RING,
    }
}

fn sync_dirs_below(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_dirs_below(&entry.path())?;
        }
    }
    sync_dir(dir)
}
