//! The rows of all known members, in order of their ids, and a digest of them.
//!
//! Each member has a *slot*: a small number that it keeps for as long as it is known. Other parts of the state machine
//! index their data by slot, which takes four bytes instead of the sixteen of an id.
//!
//! The table neither merges statements, which is the job of [`Row`], nor decides what is sent to other members. It does
//! exclude from the digest any data that is never sent.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::digest::{Digest, row_hash};
use super::lww::Row;

/// A member's index in the table. It is unrelated to the slots of the ring.
pub(crate) type Slot = u32;

/// The rows of all known members, with a digest that is kept up to date.
#[derive(Debug, Clone, Default)]
pub(crate) struct Table {
    /// The members and their rows, indexed by slot. A free slot has the nil id.
    rows: Vec<(Uuid, Row)>,
    /// The slots in use, in order of their ids.
    order: Vec<Slot>,
    free: Vec<Slot>,
    digest: Digest,
    /// The local member's id, for as long as it has not announced itself. Its row is left out of the digest during that
    /// time.
    hidden: Option<Uuid>,
    /// The members whose tombstones are too old to be sent to other members.
    old_tombstones: BTreeSet<Uuid>,
}

impl Table {
    pub(crate) const fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn contains_key(&self, id: &Uuid) -> bool {
        self.slot_of(id).is_some()
    }

    /// Binary-searches `order` for `id`. Returns its index, or the index at which it would be inserted.
    fn search_sorted_slots(&self, id: &Uuid) -> Result<usize, usize> {
        self.order.binary_search_by_key(id, |slot| self.rows[*slot as usize].0)
    }

    /// The slot of a known member.
    pub(crate) fn slot_of(&self, id: &Uuid) -> Option<Slot> {
        self.search_sorted_slots(id).ok().map(|index| self.order[index])
    }

    pub(crate) fn get(&self, id: &Uuid) -> Option<&Row> {
        self.slot_of(id).map(|slot| &self.rows[slot as usize].1)
    }

    /// The member in this slot.
    pub(crate) fn get_by_slot(&self, slot: Slot) -> Option<(Uuid, &Row)> {
        self.rows.get(slot as usize).filter(|(id, _)| !id.is_nil()).map(|(id, row)| (*id, row))
    }

    /// The id of the member in this slot.
    pub(crate) fn id_at_slot(&self, slot: Slot) -> Option<Uuid> {
        self.get_by_slot(slot).map(|(id, _)| id)
    }

    /// Applies `change` to a member's row, creating the row if necessary, and updates the digest. Returns the result of
    /// `change`, which says whether the row changed.
    pub(crate) fn update_row(&mut self, id: Uuid, change: impl FnOnce(&mut Row) -> bool) -> bool {
        let slot = self.slot_of(&id).unwrap_or_else(|| self.allocate_slot(id)) as usize;
        let mut row = std::mem::take(&mut self.rows[slot].1);
        let before = self.row_hash_in_digest(id, &row);
        let changed = change(&mut row);
        self.digest.replace_row_hash(id, before, self.row_hash_in_digest(id, &row));
        self.rows[slot].1 = row;
        changed
    }

    fn allocate_slot(&mut self, id: Uuid) -> Slot {
        let slot = self.free.pop().unwrap_or_else(|| {
            if self.rows.len() == self.rows.capacity() {
                // Grow by an eighth, because doubling a large table would waste up to half of its memory.
                self.rows.reserve_exact(self.rows.len() / 8 + 8);
            }
            self.rows.push((Uuid::nil(), Row::default()));
            (self.rows.len() - 1) as Slot
        });
        let (Ok(index) | Err(index)) = self.search_sorted_slots(&id);
        self.rows[slot as usize].0 = id;
        self.order.insert(index, slot);
        slot
    }

    /// Removes a member's row and frees its slot.
    pub(crate) fn remove(&mut self, id: &Uuid) {
        let Ok(index) = self.search_sorted_slots(id) else { return };
        let slot = self.order.remove(index);
        let (_, row) = std::mem::take(&mut self.rows[slot as usize]);
        self.digest.replace_row_hash(*id, self.row_hash_in_digest(*id, &row), 0);
        self.old_tombstones.remove(id);
        self.free.push(slot);
    }

    /// All members in order of their ids.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Uuid, &Row)> {
        self.iter_after(Uuid::nil())
    }

    /// The members with ids above `id`, in order of their ids.
    pub(crate) fn iter_after(&self, id: Uuid) -> impl Iterator<Item = (Uuid, &Row)> {
        let first = self.search_sorted_slots(&id).map_or_else(|index| index, |index| index + 1);
        self.order[first..].iter().map(|slot| &self.rows[*slot as usize]).map(|(id, row)| (*id, row))
    }

    pub(crate) const fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns the hash that `row` contributes to the digest, which is 0 if the member is left out of exchanges.
    pub(crate) fn row_hash_in_digest(&self, id: Uuid, row: &Row) -> u64 {
        let old_tombstone = self.old_tombstones.contains(&id);
        if self.hidden == Some(id) || (old_tombstone && row.current_removal().is_some()) {
            return 0;
        }
        row_hash(id, row, !old_tombstone)
    }

    fn change_and_update_digest(&mut self, id: Uuid, change: impl FnOnce(&mut Self)) {
        let row = self.get(&id).cloned();
        let before = row.as_ref().map_or(0, |row| self.row_hash_in_digest(id, row));
        change(self);
        let after = row.as_ref().map_or(0, |row| self.row_hash_in_digest(id, row));
        self.digest.replace_row_hash(id, before, after);
    }

    /// Leaves the member `id` out of the digest until [`Table::include_own_row_in_digest`] is called.
    pub(crate) fn exclude_from_digest(&mut self, id: Uuid) {
        self.change_and_update_digest(id, |table| table.hidden = Some(id));
    }

    pub(crate) fn include_own_row_in_digest(&mut self) {
        if let Some(id) = self.hidden {
            self.change_and_update_digest(id, |table| table.hidden = None);
        }
    }

    /// Leaves a member's tombstone out of the digest, because the tombstone is too old to be sent to other members.
    pub(crate) fn exclude_tombstone_from_digest(&mut self, id: Uuid) {
        self.change_and_update_digest(id, |table| {
            table.old_tombstones.insert(id);
        });
    }

    /// Undoes [`Table::exclude_tombstone_from_digest`] after the member's tombstone was replaced or deleted.
    pub(crate) fn include_tombstone_in_digest(&mut self, id: Uuid) {
        if self.old_tombstones.contains(&id) {
            self.change_and_update_digest(id, |table| {
                table.old_tombstones.remove(&id);
            });
        }
    }

    /// Computes the digest from scratch, so that tests can check the incrementally updated digest.
    pub(crate) fn recompute_digest(&self) -> Digest {
        let mut digest = Digest::default();
        for (id, row) in self.iter() {
            digest.replace_row_hash(id, 0, self.row_hash_in_digest(id, row));
        }
        digest
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::swim::membership::hlc::HlcTimestamp;
    use crate::swim::membership::lww::{Removal, RemovalReason};

    proptest! {
        #[test]
        fn behaves_like_an_ordered_map(steps in prop::collection::vec((1..24_u128, 0..9_u64), 0..60)) {
            let mut table = Table::default();
            let mut map = BTreeMap::<Uuid, Row>::new();
            for (id, timestamp) in steps {
                let key = Uuid::from_u128(id);
                if timestamp == 0 {
                    table.remove(&key);
                    map.remove(&key);
                } else {
                    let removal =
                        Removal { timestamp: HlcTimestamp::from_bits(timestamp), reason: RemovalReason::Failed };
                    let changed = table.update_row(key, |row| row.merge_removal(removal));
                    prop_assert_eq!(changed, map.entry(key).or_default().merge_removal(removal));
                }
                let all: Vec<_> = map.iter().map(|(id, row)| (*id, row)).collect();
                prop_assert_eq!(table.iter().collect::<Vec<_>>(), all);
                prop_assert_eq!(table.len(), map.len());
                prop_assert_eq!(table.get(&key), map.get(&key));
                prop_assert_eq!(table.slot_of(&key).and_then(|slot| table.get_by_slot(slot)),
                    map.get(&key).map(|row| (key, row)));
                prop_assert_eq!(table.slot_of(&key).and_then(|slot| table.id_at_slot(slot)),
                    map.get(&key).map(|_| key));
                prop_assert_eq!(table.digest(), &table.recompute_digest());
                let above: Vec<_> = table.iter_after(key).map(|(id, _)| id).collect();
                let wanted: Vec<_> = map.keys().copied().filter(|id| *id > key).collect();
                prop_assert_eq!(above, wanted);
            }
        }
    }
}
