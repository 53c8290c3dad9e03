//! Records the outcome of each write as its client saw it, and checks the outcomes against the data that is there
//! later.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use muster_api::Outcome;

use crate::http::{Lost, Response};

/// The outcome of a write, as far as its client knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOutcome {
    /// Acknowledged with this revision: the write must never be lost.
    Acked(u64),
    /// Refused: the write must never appear.
    Failed(String),
    /// The client cannot know whether the write was applied.
    Unknown(String),
}

/// A write. Each key is written only once in a history, so the data show which writes were applied.
#[derive(Debug, Clone)]
pub struct Written {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// Endpoint that received the write.
    pub via: String,
    /// When it was sent.
    pub started: Instant,
    /// When the outcome was known.
    pub ended: Instant,
    /// The outcome.
    pub outcome: WriteOutcome,
}

/// Writes in the order in which their outcomes became known.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// The writes.
    pub writes: Vec<Written>,
}

impl WriteOutcome {
    /// Outcome of a plain HTTP request.
    pub fn of(result: &Result<Response, Lost>) -> Self {
        match result {
            Ok(response) if response.is_ok() => Self::Acked(response.revision()),
            Ok(response) if response.is_unread() => Self::Failed("a bare 408".to_owned()),
            Ok(response) => {
                let text = format!("{} {}", response.status, response.text());
                match response.error().outcome {
                    Some(Outcome::NotApplied) => Self::Failed(text),
                    Some(Outcome::Unknown) | None => Self::Unknown(text),
                }
            }
            Err(lost) if lost.unsent => Self::Failed(lost.reason.clone()),
            Err(lost) => Self::Unknown(lost.reason.clone()),
        }
    }

    /// Outcome of a call to the client library.
    pub fn of_client(result: Result<u64, &muster_client::Error>) -> Self {
        match result {
            Ok(revision) => Self::Acked(revision),
            Err(error) if error.outcome() == Outcome::NotApplied => Self::Failed(error.to_string()),
            Err(error) => Self::Unknown(error.to_string()),
        }
    }
}

impl History {
    /// Acknowledged writes.
    pub fn acked(&self) -> impl Iterator<Item = &Written> {
        self.writes.iter().filter(|write| matches!(write.outcome, WriteOutcome::Acked(_)))
    }

    /// Writes without an acknowledgement.
    pub fn not_acked(&self) -> impl Iterator<Item = &Written> {
        self.writes.iter().filter(|write| !matches!(write.outcome, WriteOutcome::Acked(_)))
    }

    /// Number of writes by outcome, for messages.
    pub fn counts(&self) -> String {
        let unknown = self.writes.iter().filter(|write| matches!(write.outcome, WriteOutcome::Unknown(_))).count();
        let acked = self.acked().count();
        format!("{acked} acked, {} failed, {unknown} unknown", self.writes.len() - acked - unknown)
    }

    /// Time from an event (a kill) to the first acknowledgement that was sent after it; `None` if there was none. An
    /// response may have been on its way during the event. So an acknowledgement counts only if its write was sent
    /// after the event, or if it arrived more than 20 ms after the event.
    pub fn next_ack_after(&self, event: Instant) -> Option<Duration> {
        const IN_FLIGHT: Duration = Duration::from_millis(20);
        let after =
            |write: &&Written| write.ended > event && (write.started >= event || write.ended - event > IN_FLIGHT);
        self.acked().filter(after).map(|write| write.ended - event).min()
    }

    /// Longest time from sending a write to its acknowledgement.
    pub fn slowest_ack(&self) -> Duration {
        self.acked().map(|write| write.ended - write.started).max().unwrap_or_default()
    }

    /// Longest gap between two acknowledgements.
    pub fn longest_silence(&self) -> Duration {
        let mut ends: Vec<Instant> = self.acked().map(|write| write.ended).collect();
        ends.sort_unstable();
        ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    /// Contradictions between the history and the data: acknowledged writes that are missing or differ, refused writes
    /// that are present, and duplicate revisions.
    pub fn faults(&self, there: &BTreeMap<String, Vec<u8>>) -> Vec<String> {
        let mut faults = Vec::new();
        let mut revisions = BTreeMap::new();
        for write in &self.writes {
            let found = there.get(&write.key).map(|value| String::from_utf8_lossy(value));
            match (&write.outcome, found) {
                (WriteOutcome::Acked(revision), found) => {
                    if found.as_deref() != Some(&write.value) {
                        faults.push(format!(
                            "acked at revision {revision} via {}, but {} is {found:?}",
                            write.via, write.key
                        ));
                    }
                    if let Some(other) = revisions.insert(*revision, &write.key) {
                        faults.push(format!("{} and {other} were both acked at revision {revision}", write.key));
                    }
                }
                (WriteOutcome::Failed(why), Some(_)) => {
                    faults.push(format!("{} was refused as not applied ({why}), but it is present", write.key));
                }
                (WriteOutcome::Unknown(_), Some(found)) if found != write.value => {
                    faults.push(format!("{} is {found:?}, a value that was never written", write.key));
                }
                (WriteOutcome::Failed(_), None) | (WriteOutcome::Unknown(_), _) => {}
            }
        }
        faults
    }

    /// Checks that no acknowledged write is lost and no refused write is present.
    ///
    /// # Panics
    /// On any contradiction, with the first of them.
    pub fn check(&self, there: &BTreeMap<String, Vec<u8>>) {
        assert!(self.acked().next().is_some(), "nothing was acknowledged, so nothing was tested: {}", self.counts());
        let faults = self.faults(there);
        let first: Vec<_> = faults.iter().take(10).collect();
        assert!(faults.is_empty(), "{} faults among {} writes: {first:#?}", faults.len(), self.writes.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(fates: impl IntoIterator<Item = WriteOutcome>) -> History {
        let now = Instant::now();
        let write = |(n, outcome)| Written {
            key: format!("k{n}"),
            value: "v".to_owned(),
            via: "n1".to_owned(),
            started: now,
            ended: now,
            outcome,
        };
        History { writes: fates.into_iter().enumerate().map(write).collect() }
    }

    fn there(keys: &[&str]) -> BTreeMap<String, Vec<u8>> {
        keys.iter().map(|key| ((*key).to_owned(), b"v".to_vec())).collect()
    }

    #[test]
    fn the_check_finds_lost_and_refused_writes() {
        let failed = || WriteOutcome::Failed(String::new());
        let unknown = || WriteOutcome::Unknown(String::new());
        let good = history([WriteOutcome::Acked(1), failed(), unknown(), unknown()]);
        assert_eq!(good.faults(&there(&["k0", "k2"])), Vec::<String>::new());
        assert_eq!(good.faults(&there(&[])).len(), 1, "an acknowledged write is lost");
        assert_eq!(good.faults(&there(&["k0", "k1"])).len(), 1, "a refused write is present");
        assert_eq!(
            history([WriteOutcome::Acked(1), WriteOutcome::Acked(1)]).faults(&there(&["k0", "k1"])).len(),
            1,
            "one revision twice"
        );
        let mut changed = there(&["k0", "k2"]);
        changed.insert("k0".to_owned(), b"x".to_vec());
        changed.insert("k2".to_owned(), b"x".to_vec());
        assert_eq!(good.faults(&changed).len(), 2, "values that were never written");
    }

    #[test]
    fn a_response_already_in_flight_is_no_recovery() {
        let event = Instant::now();
        let mut history = history([WriteOutcome::Acked(1), WriteOutcome::Acked(2)]);
        let ms = Duration::from_millis;
        history.writes[0].started = event - ms(5);
        history.writes[0].ended = event + ms(1);
        history.writes[1].started = event - ms(5);
        history.writes[1].ended = event + ms(300);
        assert_eq!(history.next_ack_after(event), Some(ms(300)));
    }
}
