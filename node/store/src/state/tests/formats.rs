//! The layouts of commands, rows and events; see [`muster_test_support::formats`].

use std::net::IpAddr;
use std::num::NonZeroU64;

use muster_api::txn::Relation;
use muster_api::users::{Access, KeyspaceKind};
use muster_ring_core::{Layout, layout};
use muster_test_support::formats::Section;

use crate::event_log::record::{EXPIRED, EventRecord};
use crate::model::auth::users::{UserChange, UserError, Users};
use crate::model::backup::Item;
use crate::model::kept::{KeepRules, KeptListRow};
use crate::model::landmarks::Fingerprint;
use crate::model::quota::Owner;
use crate::model::{
    AccessError, Author, Command, Condition, Cursor, Envelope, Field, IdempotencyRecord, IncrementError, Keys,
    Landmarks, LeaseId, Lifetime, Outcome, Rejection, RetryId, Step, Write,
};
use crate::rows::{self, AppliedState, Deletion, Lease, LeaseKeys, RowHeader};
use crate::state::apply::sessions::SessionRow;
use crate::state::history::authors::{AuthorChanges, author_rows_up_to_revision};
use crate::state::history::times::{RevisionTimes, time_rows_up_to_revision};
use crate::values;

pub(super) fn commands() -> Section {
    let mut section = Section::new("Commands in the log");
    section.layout::<Write>("a write");
    section.variants::<Command>().variants::<Condition>().variants::<Lifetime>().variants::<Keys>();
    section.variants::<Step>().variants::<Field>().variants::<Relation>().variants::<layout::Step>();
    section.variants::<UserChange>().variants::<Access>().variants::<KeyspaceKind>();
    section.variants::<Envelope>().variants::<Author>().variants::<RetryId>().variants::<Owner>().variants::<IpAddr>();
    section
}

#[test]
fn commands_keep_their_layout() {
    commands().assert_reviewed();
}

#[test]
fn rows_keep_their_layout() {
    let lease = LeaseId(NonZeroU64::new(4).unwrap());
    let head = RowHeader { create: 1, modify: 2, version: 3, lease: Some(lease), address: Some(5) };
    let granted =
        Lease { ttl_ms: 1, index: 2, log_time_ms: 3, is_key_ttl: false, keys: LeaseKeys::None, owner: Owner::Node };
    let mut section = Section::new("Rows of /kv");
    section
        .bytes("name of authors", author_rows_up_to_revision(128).start)
        .bytes("name of a setting", rows::row_name(rows::CONFIGURATION, "voters"))
        .bytes("name of a deadline", rows::deadline_row_name((7, lease)))
        .bytes("name of a granted lease", granted.index_row_name(lease))
        .bytes("name of an idempotency key", rows::row_name(rows::IDEMPOTENCY, "retry"))
        .bytes("name of a key", rows::row_name(rows::KEY, "key"))
        .bytes("name of a lease", rows::lease_row_name(lease))
        .bytes("name of a lease's keys", rows::lease_keys_prefix(lease))
        .bytes("name of a session", rows::session_row_name(1, 2))
        .bytes("name of an idempotency key's expiry", rows::expiry_row_name(7, "retry"))
        .bytes("name of a time", time_rows_up_to_revision(7).start)
        .bytes("name of a delete", rows::row_name(rows::DELETED, "key"));
    let single = [
        rows::CLUSTER_VERSION,
        rows::APPLIED,
        rows::LANDMARKS,
        rows::LAYOUT,
        rows::MEMBERSHIP,
        rows::USERS,
        values::END,
    ];
    section
        .text("names of single rows", &single.map(String::from_utf8_lossy).join(" "))
        .bytes("k", rows::encode_key_row(head, Some(b"a/b"), b"value"))
        .bytes("k, restored", rows::encode_key_row(RowHeader { lease: None, address: None, ..head }, None, b"value"))
        .bytes("x", Deletion { revision: 1, address: 2 }.encode())
        .layout::<AuthorChanges>("a")
        .layout::<IdempotencyRecord>("i")
        .layout::<Lease>("l")
        .layout::<AppliedState>("mapplied")
        .layout::<Landmarks>("mlandmarks")
        .layout::<Layout>("mlayout")
        .layout::<Users>("musers")
        .layout::<SessionRow<'_>>("s")
        .layout::<RevisionTimes>("w");
    section.variants::<Outcome>().variants::<Rejection>().variants::<UserError>().variants::<AccessError>();
    section.variants::<IncrementError>().variants::<LeaseKeys>().variants::<Fingerprint>();
    section.refers_to(&["Member", "Owner", "Permission", "Secrets", "Slot"]);
    section.assert_reviewed();
}

#[test]
fn kept_versions_keep_their_layout() {
    let mut section = Section::new("Rows of kept versions");
    section
        .bytes("name of a list", rows::row_name(rows::KEPT_LIST, "key"))
        .bytes("name of a message", rows::kept_row_name(rows::KEPT_MESSAGE, 7, b"key"))
        .bytes("name of a version", rows::kept_row_name(rows::KEPT_VERSION, 7, b"key"))
        .text("name of the rules", &String::from_utf8_lossy(rows::KEEP_RULES))
        .layout::<KeptListRow<String>>("h")
        .layout::<KeepRules>("mkept");
    section.assert_reviewed();
}

#[test]
fn events_keep_their_layout() {
    let mut section = Section::new("Events in the history");
    let deletion = Deletion { revision: 3, address: 4 }.encode();
    let expiry = [&deletion[..], &[EXPIRED]].concat();
    for (label, is_delete, row) in [("a put", false, &b"row"[..]), ("an expiry", true, &expiry[..])] {
        let mut bytes = Vec::new();
        let at = Cursor { revision: 1, index: 2 };
        EventRecord { at, is_delete, key: b"k", row, previous: b"previous" }.encode(500, &mut bytes);
        section.bytes(label, bytes);
    }
    section.assert_reviewed();
}

#[test]
fn backup_items_keep_their_layout() {
    let mut section = Section::new("Backups: /kv");
    section.layout::<Item>("a frame").refers_to(&["Users"]);
    section.assert_reviewed();
}
