//! Streams between hosts. They deliver frames in order until one side closes them. On a cut link they are silent,
//! like real ones before a timeout.

use std::collections::HashMap;

use crate::swim::StreamId;

/// One end of a stream: a process and its id for the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct End {
    pub(super) host: usize,
    pub(super) start: u64,
    pub(super) stream: StreamId,
}

#[derive(Debug)]
struct Stream {
    /// The dialler's and the acceptor's end.
    ends: [End; 2],
    /// When the last frame arrives at each end. Later frames arrive after it.
    arrives: [u64; 2],
}

/// The open streams, by the number of the acceptor.
#[derive(Debug, Default)]
pub(super) struct Streams {
    open: HashMap<u64, Stream>,
    /// The number of the acceptor, by the dialler's host, start and number.
    dialled: HashMap<(usize, u64, u64), u64>,
    last: u64,
}

impl Streams {
    /// Opens a stream to a host. Returns the acceptor's end.
    pub(super) fn open(&mut self, dialler: End, host: usize, start: u64) -> End {
        self.last += 1;
        let acceptor = End { host, start, stream: StreamId::Accepted(self.last) };
        if let StreamId::Dialled(number) = dialler.stream {
            self.dialled.insert((dialler.host, dialler.start, number), self.last);
        }
        self.open.insert(self.last, Stream { ends: [dialler, acceptor], arrives: [0, 0] });
        acceptor
    }

    fn number(&self, end: End) -> Option<u64> {
        match end.stream {
            StreamId::Accepted(number) => Some(number),
            StreamId::Dialled(number) => self.dialled.get(&(end.host, end.start, number)).copied(),
        }
    }

    /// Whether the stream is open.
    pub(super) fn is_open(&self, end: End) -> bool {
        self.number(end).is_some_and(|number| self.open.contains_key(&number))
    }

    /// Returns the other end, and when a frame arrives there that would arrive at `at` on its own.
    pub(super) fn send(&mut self, from: End, at: u64) -> Option<(End, u64)> {
        let stream = self.open.get_mut(&self.number(from)?)?;
        let to = if stream.ends[0] == from { 1 } else { 0 };
        let at = at.max(stream.arrives[to] + 1);
        stream.arrives[to] = at;
        Some((stream.ends[to], at))
    }

    /// Closes a stream. Returns the other end, and when it learns of this.
    pub(super) fn close(&mut self, from: End, at: u64) -> Option<(End, u64)> {
        let other = self.send(from, at);
        if let Some(number) = self.number(from)
            && let Some(stream) = self.open.remove(&number)
            && let StreamId::Dialled(dialled) = stream.ends[0].stream
        {
            self.dialled.remove(&(stream.ends[0].host, stream.ends[0].start, dialled));
        }
        other
    }

    /// Closes all streams of a host. Returns the other ends in the order in which the streams were opened.
    pub(super) fn end_all(&mut self, host: usize) -> Vec<End> {
        let mut numbers: Vec<u64> =
            self.open.iter().filter(|(_, s)| s.ends.iter().any(|end| end.host == host)).map(|(n, _)| *n).collect();
        numbers.sort_unstable();
        let mut others = Vec::new();
        for number in numbers {
            let Some(stream) = self.open.get(&number) else { continue };
            let [dialler, acceptor] = stream.ends;
            let (mine, other) = if dialler.host == host { (dialler, acceptor) } else { (acceptor, dialler) };
            others.push(other);
            self.close(mine, 0);
        }
        others
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_arrive_in_order_at_the_other_end() {
        let mut streams = Streams::default();
        let dialler = End { host: 0, start: 1, stream: StreamId::Dialled(7) };
        let acceptor = streams.open(dialler, 1, 1);
        assert_eq!(streams.send(dialler, 50), Some((acceptor, 50)));
        assert_eq!(streams.send(dialler, 20), Some((acceptor, 51)), "not before the first frame");
        assert_eq!(streams.send(acceptor, 20), Some((dialler, 20)));
        assert_eq!(streams.close(acceptor, 5), Some((dialler, 21)));
        assert_eq!(streams.send(dialler, 99), None);
        assert_eq!(streams.close(dialler, 99), None);
    }

    #[test]
    fn a_crash_closes_all_streams() {
        let mut streams = Streams::default();
        let dialler = End { host: 0, start: 1, stream: StreamId::Dialled(7) };
        streams.open(dialler, 1, 1);
        assert_eq!(streams.end_all(1), [dialler]);
        assert_eq!(streams.end_all(1), []);
        assert_eq!(streams.send(dialler, 1), None);
    }
}
