//! Formatting helpers shared by the findings and the command-line client.

use std::time::Duration;

use muster_api::cluster::{Member, MemberState};
use muster_api::ring::Tombstones;
use uuid::Uuid;

/// The first eight digits of an id, which suffice to tell a cluster's nodes apart.
pub fn format_short_id(id: Uuid) -> String {
    id.to_string().chars().take(8).collect()
}

/// The name of a member, or its short id if the name is unknown.
pub fn name_or_short_id(id: Uuid, members: &[Member]) -> String {
    let named = members.iter().find(|member| member.id == id).map(|member| member.name.clone());
    named.filter(|name| !name.is_empty()).unwrap_or_else(|| format_short_id(id))
}

/// Returns the name of a member state in all output for people.
pub fn member_state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "up",
        MemberState::Suspect => "suspect",
        MemberState::Failed | MemberState::Left => "down",
    }
}

/// Formats `number` followed by the singular noun `one` or the plural noun `many`, such as "3 keys".
pub fn format_count(number: usize, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

/// Formats a duration in a single unit with at most three digits, such as `340ms`, `12s` or `3m`.
pub fn format_age(duration: Duration) -> String {
    match duration.as_secs() {
        0 => format!("{}ms", duration.as_millis()),
        seconds @ 1..120 => format!("{seconds}s"),
        seconds @ 120..7_200 => format!("{}m", seconds / 60),
        seconds @ 7_200..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Formats a number of bytes with a binary unit, such as `1.5 MiB`.
pub fn format_size(bytes: u64) -> String {
    let units = [("GiB", 1u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.iter().find(|(_, worth)| bytes >= *worth) {
        Some((unit, worth)) => {
            let value = bytes as f64 / *worth as f64;
            if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
        }
        None => format!("{bytes} B"),
    }
}

/// Describes how long the ring's oldest tombstone has existed, and why it cannot be removed yet.
pub fn describe_tombstones(kept: &Tombstones) -> String {
    format!("deletes have been kept for {}, because {}", format_age(Duration::from_millis(kept.oldest_ms)), kept.reason)
}
