//! The words that the findings share with the rest of the command line.

use std::time::Duration;

use muster_api::cluster::{Member, MemberState};
use muster_api::ring::KeptDeletes;
use uuid::Uuid;

/// The first eight digits of an id, which suffice to tell a cluster's nodes apart.
pub fn short(id: Uuid) -> String {
    id.to_string().chars().take(8).collect()
}

/// The name of a member, or its short id if the name is unknown.
pub fn called(id: Uuid, members: &[Member]) -> String {
    let named = members.iter().find(|member| member.id == id).map(|member| member.name.clone());
    named.filter(|name| !name.is_empty()).unwrap_or_else(|| short(id))
}

/// The name of a state, as in JSON.
pub fn state_text(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Failed => "failed",
        MemberState::Left => "left",
    }
}

/// A number with its noun.
pub fn count(number: usize, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

/// A duration with two or three digits: `340ms`, `12s`, `3m`.
pub fn ago(duration: Duration) -> String {
    match duration.as_secs() {
        0 => format!("{}ms", duration.as_millis()),
        seconds @ 1..120 => format!("{seconds}s"),
        seconds @ 120..7_200 => format!("{}m", seconds / 60),
        seconds @ 7_200..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// How long deletes are kept, and why.
pub fn kept_deletes(kept: &KeptDeletes) -> String {
    format!("deletes have been kept for {}, because {}", ago(Duration::from_millis(kept.oldest_ms)), kept.reason)
}
