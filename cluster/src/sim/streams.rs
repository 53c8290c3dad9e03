//! Simulated TCP streams, which deliver frames in order until one side closes them. On a cut link, a stream silently
//! delivers nothing, like a real connection that has not timed out yet.

use std::collections::HashMap;

use crate::swim::StreamId;

/// One end of a stream: the process at that end, and the id by which that process knows the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StreamEnd {
    pub(super) host: usize,
    pub(super) start: u64,
    pub(super) stream: StreamId,
}

#[derive(Debug)]
struct Stream {
    /// The dialler's and the acceptor's end.
    ends: [StreamEnd; 2],
    /// The arrival time of the most recently sent frame at each end. Later frames must arrive after this time.
    arrives: [u64; 2],
}

/// The open streams, keyed by the acceptor's stream number.
#[derive(Debug, Default)]
pub(super) struct Streams {
    open: HashMap<u64, Stream>,
    /// Maps the dialler's host, start count and stream number to the acceptor's stream number.
    dialled: HashMap<(usize, u64, u64), u64>,
    last: u64,
}

impl Streams {
    /// Opens a stream to a host. Returns the acceptor's end.
    pub(super) fn open(&mut self, dialler: StreamEnd, host: usize, start: u64) -> StreamEnd {
        self.last += 1;
        let acceptor = StreamEnd { host, start, stream: StreamId::Accepted(self.last) };
        if let StreamId::Dialled(number) = dialler.stream {
            self.dialled.insert((dialler.host, dialler.start, number), self.last);
        }
        self.open.insert(self.last, Stream { ends: [dialler, acceptor], arrives: [0, 0] });
        acceptor
    }

    fn find_acceptor_number(&self, end: StreamEnd) -> Option<u64> {
        match end.stream {
            StreamId::Accepted(number) => Some(number),
            StreamId::Dialled(number) => self.dialled.get(&(end.host, end.start, number)).copied(),
        }
    }

    /// Whether the stream is open.
    pub(super) fn is_open(&self, end: StreamEnd) -> bool {
        self.find_acceptor_number(end).is_some_and(|number| self.open.contains_key(&number))
    }

    /// Returns the receiving end and the arrival time of a frame. The frame arrives at the time `at`, or later if it
    /// would otherwise overtake an earlier frame.
    pub(super) fn schedule_frame(&mut self, from: StreamEnd, at: u64) -> Option<(StreamEnd, u64)> {
        let stream = self.open.get_mut(&self.find_acceptor_number(from)?)?;
        let to = if stream.ends[0] == from { 1 } else { 0 };
        let at = at.max(stream.arrives[to] + 1);
        stream.arrives[to] = at;
        Some((stream.ends[to], at))
    }

    /// Closes a stream. Returns the other end, and the time at which that end learns of the close.
    pub(super) fn close(&mut self, from: StreamEnd, at: u64) -> Option<(StreamEnd, u64)> {
        let other = self.schedule_frame(from, at);
        if let Some(number) = self.find_acceptor_number(from)
            && let Some(stream) = self.open.remove(&number)
            && let StreamId::Dialled(dialled) = stream.ends[0].stream
        {
            self.dialled.remove(&(stream.ends[0].host, stream.ends[0].start, dialled));
        }
        other
    }

    /// Closes all streams of a host. Returns the other ends in the order in which the streams were opened.
    pub(super) fn close_all_on_host(&mut self, host: usize) -> Vec<StreamEnd> {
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
        let dialler = StreamEnd { host: 0, start: 1, stream: StreamId::Dialled(7) };
        let acceptor = streams.open(dialler, 1, 1);
        assert_eq!(streams.schedule_frame(dialler, 50), Some((acceptor, 50)));
        assert_eq!(streams.schedule_frame(dialler, 20), Some((acceptor, 51)), "not before the first frame");
        assert_eq!(streams.schedule_frame(acceptor, 20), Some((dialler, 20)));
        assert_eq!(streams.close(acceptor, 5), Some((dialler, 21)));
        assert_eq!(streams.schedule_frame(dialler, 99), None);
        assert_eq!(streams.close(dialler, 99), None);
    }

    #[test]
    fn a_crash_closes_all_streams() {
        let mut streams = Streams::default();
        let dialler = StreamEnd { host: 0, start: 1, stream: StreamId::Dialled(7) };
        streams.open(dialler, 1, 1);
        assert_eq!(streams.close_all_on_host(1), [dialler]);
        assert_eq!(streams.close_all_on_host(1), []);
        assert_eq!(streams.schedule_frame(dialler, 1), None);
    }
}
