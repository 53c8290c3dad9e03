//! Random requests over a few keys, leases, users and roles. Many of them are invalid.
//!
//! They avoid the differences that `docs/guide/etcd.md` lists. A comment marks each such place.

use bytes::Bytes;
use muster_etcd_wire::messages::*;
use rand::RngExt;
use rand::rngs::StdRng;

/// With more than six keys, Go's sort would not keep the order of equal ones.
const KEYS: [&[u8]; 6] = [b"\0", b"a", b"a/1", b"a\xff", b"b", b"\xff\xff"];
const ENDS: [&[u8]; 6] = [b"a", b"a\0", b"a0", b"b", b"c", b"\xff\xff\0"];

pub(super) struct Generator {
    pub(super) random: StdRng,
    /// The revision of both stores.
    pub(super) revision: i64,
}

impl Generator {
    pub(super) fn below(&mut self, limit: i64) -> i64 {
        self.random.random_range(0..limit)
    }

    pub(super) fn one_in(&mut self, times: i64) -> bool {
        self.below(times) == 0
    }

    /// A value, or else its default.
    fn sometimes<T: Default>(&mut self, times: i64, value: impl FnOnce(&mut Self) -> T) -> T {
        if self.one_in(times) { value(self) } else { T::default() }
    }

    pub(super) fn key(&mut self) -> Bytes {
        KEYS[self.below(6) as usize].into()
    }

    fn key_or_none(&mut self) -> Bytes {
        if self.one_in(150) { Bytes::new() } else { self.key() }
    }

    fn end(&mut self) -> Bytes {
        self.sometimes(2, |generator| ENDS[generator.below(6) as usize].into())
    }

    fn open_end(&mut self) -> Bytes {
        if self.one_in(4) { "\0".into() } else { self.end() }
    }

    fn value(&mut self) -> Bytes {
        ["", "1", "2", "22"][self.below(4) as usize].into()
    }

    pub(super) fn lease(&mut self) -> i64 {
        1 + self.below(3)
    }

    /// A recent revision, an old one, or one in the future.
    pub(super) fn revision(&mut self) -> i64 {
        let age = if self.one_in(5) { 200 } else { 12 };
        (self.revision + 2 - self.below(age)).max(1)
    }

    pub(super) fn name(&mut self) -> String {
        ["", "ann", "ann", "bob", "bob", "root"][self.below(6) as usize].to_owned()
    }

    pub(super) fn permission(&mut self) -> Permission {
        // Permissions that begin with the same key may be listed in any order, so each key has one end.
        let (key, range_end) = [("a", ""), ("a/", "a0"), ("b", "\0")][self.below(3) as usize];
        Permission { kind: self.below(3) as i32, key: key.into(), range_end: range_end.into() }
    }

    pub(super) fn range(&mut self) -> RangeRequest {
        let sort_target = self.sometimes(2, |generator| generator.below(5) as i32);
        let limit = self.sometimes(3, |generator| generator.below(5) - 1);
        RangeRequest {
            key: self.key_or_none(),
            range_end: self.open_end(),
            limit,
            revision: self.sometimes(3, Self::revision),
            // With a target and a limit but no order, etcd sorts only the first keys.
            sort_order: if sort_target != 0 && limit > 0 { 1 + self.below(2) } else { self.below(3) } as i32,
            sort_target,
            serializable: self.one_in(3),
            keys_only: self.one_in(5),
            count_only: self.one_in(8),
            min_mod_revision: self.sometimes(8, Self::revision),
            max_mod_revision: self.sometimes(8, Self::revision),
            min_create_revision: self.sometimes(8, Self::revision),
            max_create_revision: self.sometimes(8, Self::revision),
        }
    }

    pub(super) fn put(&mut self) -> PutRequest {
        PutRequest {
            key: self.key_or_none(),
            value: self.value(),
            lease: self.sometimes(4, Self::lease),
            prev_kv: self.one_in(2),
            ignore_value: self.one_in(15),
            ignore_lease: self.one_in(10),
        }
    }

    pub(super) fn delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.key_or_none(),
            range_end: self.sometimes(3, Self::open_end),
            prev_kv: self.one_in(2),
        }
    }

    fn compare(&mut self) -> Compare {
        let key = self.key_or_none();
        let range_end = self.sometimes(3, Self::open_end);
        let result = self.below(4) as i32;
        let target = self.below(5) as i32;
        let revision = if self.one_in(3) { -self.below(2) } else { self.revision() };
        let compare = Compare { key, range_end, result, target, ..Compare::default() };
        match target {
            CompareTarget::VERSION => Compare { version: self.below(5) - 1, ..compare },
            CompareTarget::CREATE => Compare { create_revision: revision, ..compare },
            CompareTarget::MOD => Compare { mod_revision: revision, ..compare },
            CompareTarget::VALUE => Compare { value: self.value(), ..compare },
            _ => Compare { lease: self.below(4), ..compare },
        }
    }

    pub(super) fn txn(&mut self, depth: i64, may_delete: bool) -> TxnRequest {
        let success = self.branch(3, depth, may_delete);
        let failure = self.branch(2, depth, may_delete);
        TxnRequest { compare: (0..self.below(3)).map(|_| self.compare()).collect(), success, failure }
    }

    /// etcd overlooks a put within a delete if that has no end, or if it is in a later nested transaction than the put.
    fn branch(&mut self, most: i64, depth: i64, may_delete: bool) -> Vec<RequestOp> {
        let length = self.below(most + 1);
        let mut nested_may_delete = may_delete;
        let operation = |_| match self.below(100) {
            0 => RequestOp::default(),
            1..40 => self.put().into(),
            40..55 if may_delete => {
                DeleteRangeRequest { range_end: self.sometimes(2, Self::end), ..self.delete() }.into()
            }
            55..70 if depth > 0 => self.txn(depth - 1, std::mem::take(&mut nested_may_delete)).into(),
            _ => self.range().into(),
        };
        (0..length).map(operation).collect()
    }

    pub(super) fn watch(&mut self) -> WatchCreateRequest {
        WatchCreateRequest {
            key: self.key(),
            range_end: self.open_end(),
            start_revision: if self.one_in(4) { 0 } else { self.revision() },
            filters: self.sometimes(3, |generator| vec![generator.below(2) as i32]),
            prev_kv: self.one_in(2),
            watch_id: self.sometimes(3, |generator| generator.below(9)),
            ..WatchCreateRequest::default()
        }
    }
}
