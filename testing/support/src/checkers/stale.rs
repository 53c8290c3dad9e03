//! A read must be no older than the response says, and no older than the client allowed. It must show every write
//! acknowledged before that time.

use super::order::acked;
use crate::history::operation::{Freshness, Micros};
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let acked = acked(record);
    // The highest acknowledged revision at the time of each acknowledgement.
    let highest: Vec<(Micros, u64)> = acked
        .iter()
        .scan(0, |highest, &(at, revision)| {
            *highest = revision.max(*highest);
            Some((at, *highest))
        })
        .collect();
    let before = |at: Micros| match highest.partition_point(|(acked, _)| *acked < at) {
        0 => 0,
        count => highest[count - 1].1,
    };
    let mut wrong = Vec::new();
    for read in &record.operations {
        let Some((applied, staleness)) = read.view() else { continue };
        let count_violations = staleness.map(|ms| (ms * 1000, "is reported to be"));
        let allowed = match read.call.freshness() {
            Some(Freshness::Within(age)) => Some((age, "was required to be")),
            Some(Freshness::Local | Freshness::Linearizable) | None => None,
        };
        for (age, why) in count_violations.into_iter().chain(allowed) {
            let needed = before(read.began.saturating_sub(age));
            if applied < needed {
                wrong.push(format!(
                    "client {} read at {} from node {:?} data that {why} at most {age} us old: revision {applied}, but \
                     {needed} had been acknowledged by then",
                    read.client, read.began, read.node
                ));
            }
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::HistoryBuilder;

    #[test]
    fn reads_older_than_stated_or_allowed_are_found() {
        let read = |applied, staleness, freshness| {
            let builder =
                HistoryBuilder::default().put("a", "1", 0..1_000, Some(1)).put("b", "2", 1_500..5_000, Some(2));
            check(&builder.get_at("a", None, applied, staleness, 10_000..11_000, freshness).record).len()
        };
        use Freshness::{Local, Within};
        assert_eq!((read(0, None, Local), read(2, Some(0), Local), read(1, Some(5), Local)), (0, 0, 0));
        assert_eq!(read(1, Some(4), Local), 1, "older than stated");
        assert_eq!(read(0, Some(8), Local), 1, "older than stated");
        assert_eq!((read(1, None, Within(5_000)), read(1, None, Within(4_000))), (0, 1), "staler than allowed");
    }
}
