//! The rows of all known members, in order of their ids, and a digest of them.
//!
//! Each member has a *slot*: a small number that it keeps for as long as it is known. Other parts of the core index
//! their data by slot, which takes four bytes instead of the sixteen of an id.
//!
//! The table does not merge statements ([`Row`] does) and does not decide what is sent. It only leaves out of the
//! digest what is never sent.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::digest::{Digest, row_hash};
use super::lww::Row;

/// A member's number in the table.
pub(super) type Slot = u32;

/// All rows.
#[derive(Debug, Clone, Default)]
pub(super) struct Table {
    /// By slot. A free slot has the nil id.
    rows: Vec<(Uuid, Row)>,
    /// The slots in use, in order of their ids.
    order: Vec<Slot>,
    free: Vec<Slot>,
    digest: Digest,
    /// Our own id, until others may know us.
    hidden: Option<Uuid>,
    /// Members whose tombstones are no longer sent.
    old_tombstones: BTreeSet<Uuid>,
}

impl Table {
    pub(super) const fn len(&self) -> usize {
        self.order.len()
    }

    pub(super) fn contains_key(&self, id: &Uuid) -> bool {
        self.slot(id).is_some()
    }

    /// The index in `order` of this id, or where it belongs.
    fn find(&self, id: &Uuid) -> Result<usize, usize> {
        self.order.binary_search_by_key(id, |slot| self.rows[*slot as usize].0)
    }

    /// The slot of a known member.
    pub(super) fn slot(&self, id: &Uuid) -> Option<Slot> {
        self.find(id).ok().map(|index| self.order[index])
    }

    pub(super) fn get(&self, id: &Uuid) -> Option<&Row> {
        self.slot(id).map(|slot| &self.rows[slot as usize].1)
    }

    /// The member in this slot.
    pub(super) fn at(&self, slot: Slot) -> Option<(Uuid, &Row)> {
        self.rows.get(slot as usize).filter(|(id, _)| !id.is_nil()).map(|(id, row)| (*id, row))
    }

    /// The id of the member in this slot.
    pub(super) fn id_at(&self, slot: Slot) -> Option<Uuid> {
        self.at(slot).map(|(id, _)| id)
    }

    /// Lets `change` modify a member's row, which it adds if there is none. `change` returns whether it changed
    /// anything, and so does this.
    pub(super) fn change(&mut self, id: Uuid, change: impl FnOnce(&mut Row) -> bool) -> bool {
        let slot = self.slot(&id).unwrap_or_else(|| self.add(id)) as usize;
        let mut row = std::mem::take(&mut self.rows[slot].1);
        let before = self.hash_of(id, &row);
        let changed = change(&mut row);
        self.digest.replace(id, before, self.hash_of(id, &row));
        self.rows[slot].1 = row;
        changed
    }

    fn add(&mut self, id: Uuid) -> Slot {
        let slot = self.free.pop().unwrap_or_else(|| {
            if self.rows.len() == self.rows.capacity() {
                // By an eighth: to double a large table would waste up to half of its memory.
                self.rows.reserve_exact(self.rows.len() / 8 + 8);
            }
            self.rows.push((Uuid::nil(), Row::default()));
            (self.rows.len() - 1) as Slot
        });
        let (Ok(index) | Err(index)) = self.find(&id);
        self.rows[slot as usize].0 = id;
        self.order.insert(index, slot);
        slot
    }

    /// Forgets a member.
    pub(super) fn remove(&mut self, id: &Uuid) {
        let Ok(index) = self.find(id) else { return };
        let slot = self.order.remove(index);
        let (_, row) = std::mem::take(&mut self.rows[slot as usize]);
        self.digest.replace(*id, self.hash_of(*id, &row), 0);
        self.old_tombstones.remove(id);
        self.free.push(slot);
    }

    /// All members in order of their ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Uuid, &Row)> {
        self.after(Uuid::nil())
    }

    /// The members with ids above `id`, in order of their ids.
    pub(super) fn after(&self, id: Uuid) -> impl Iterator<Item = (Uuid, &Row)> {
        let first = self.find(&id).map_or_else(|index| index, |index| index + 1);
        self.order[first..].iter().map(|slot| &self.rows[*slot as usize]).map(|(id, row)| (*id, row))
    }

    pub(super) const fn digest(&self) -> &Digest {
        &self.digest
    }

    /// The hash of a row in the digest, or 0 if nothing is sent about the member.
    pub(super) fn hash_of(&self, id: Uuid, row: &Row) -> u64 {
        let old_tombstone = self.old_tombstones.contains(&id);
        if self.hidden == Some(id) || (old_tombstone && row.standing_removal().is_some()) {
            return 0;
        }
        row_hash(id, row, !old_tombstone)
    }

    fn with_new_hash(&mut self, id: Uuid, change: impl FnOnce(&mut Self)) {
        let row = self.get(&id).cloned();
        let before = row.as_ref().map_or(0, |row| self.hash_of(id, row));
        change(self);
        let after = row.as_ref().map_or(0, |row| self.hash_of(id, row));
        self.digest.replace(id, before, after);
    }

    /// Leaves this member out of the digest until [`Table::unhide`].
    pub(super) fn hide(&mut self, id: Uuid) {
        self.with_new_hash(id, |table| table.hidden = Some(id));
    }

    pub(super) fn unhide(&mut self) {
        if let Some(id) = self.hidden {
            self.with_new_hash(id, |table| table.hidden = None);
        }
    }

    /// Leaves a member's tombstone out of the digest, because it is no longer sent.
    pub(super) fn exclude_tombstone(&mut self, id: Uuid) {
        self.with_new_hash(id, |table| {
            table.old_tombstones.insert(id);
        });
    }

    /// The member has a new tombstone or none any more.
    pub(super) fn include_tombstone(&mut self, id: Uuid) {
        if self.old_tombstones.contains(&id) {
            self.with_new_hash(id, |table| {
                table.old_tombstones.remove(&id);
            });
        }
    }

    /// The digest, computed from the rows. For tests.
    pub(super) fn recompute_digest(&self) -> Digest {
        let mut digest = Digest::default();
        for (id, row) in self.iter() {
            digest.replace(id, 0, self.hash_of(id, row));
        }
        digest
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::hlc::Stamp;
    use super::super::lww::{Reason, Removal};
    use super::*;

    proptest! {
        #[test]
        fn behaves_like_an_ordered_map(steps in prop::collection::vec((1..24_u128, 0..9_u64), 0..60)) {
            let mut table = Table::default();
            let mut map = BTreeMap::<Uuid, Row>::new();
            for (id, stamp) in steps {
                let key = Uuid::from_u128(id);
                if stamp == 0 {
                    table.remove(&key);
                    map.remove(&key);
                } else {
                    let removal = Removal { stamp: Stamp::from_bits(stamp), reason: Reason::Failed };
                    let changed = table.change(key, |row| row.remove(removal));
                    prop_assert_eq!(changed, map.entry(key).or_default().remove(removal));
                }
                let all: Vec<_> = map.iter().map(|(id, row)| (*id, row)).collect();
                prop_assert_eq!(table.iter().collect::<Vec<_>>(), all);
                prop_assert_eq!(table.len(), map.len());
                prop_assert_eq!(table.get(&key), map.get(&key));
                prop_assert_eq!(table.slot(&key).and_then(|slot| table.at(slot)), map.get(&key).map(|row| (key, row)));
                prop_assert_eq!(table.slot(&key).and_then(|slot| table.id_at(slot)), map.get(&key).map(|_| key));
                prop_assert_eq!(table.digest(), &table.recompute_digest());
                let above: Vec<_> = table.after(key).map(|(id, _)| id).collect();
                let wanted: Vec<_> = map.keys().copied().filter(|id| *id > key).collect();
                prop_assert_eq!(above, wanted);
            }
        }
    }
}
