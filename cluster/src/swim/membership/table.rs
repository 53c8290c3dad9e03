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
    /// Our own id while we have not announced ourselves yet. That row is left out of the digest.
    hidden: Option<Uuid>,
    /// Members whose tombstones are no longer sent.
    old_tombstones: BTreeSet<Uuid>,
}

impl Table {
    pub(crate) const fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn contains_key(&self, id: &Uuid) -> bool {
        self.slot(id).is_some()
    }

    /// Binary-searches `order` for `id`. Returns its index, or the index at which it would be inserted.
    fn search_order(&self, id: &Uuid) -> Result<usize, usize> {
        self.order.binary_search_by_key(id, |slot| self.rows[*slot as usize].0)
    }

    /// The slot of a known member.
    pub(crate) fn slot(&self, id: &Uuid) -> Option<Slot> {
        self.search_order(id).ok().map(|index| self.order[index])
    }

    pub(crate) fn get(&self, id: &Uuid) -> Option<&Row> {
        self.slot(id).map(|slot| &self.rows[slot as usize].1)
    }

    /// The member in this slot.
    pub(crate) fn at(&self, slot: Slot) -> Option<(Uuid, &Row)> {
        self.rows.get(slot as usize).filter(|(id, _)| !id.is_nil()).map(|(id, row)| (*id, row))
    }

    /// The id of the member in this slot.
    pub(crate) fn id_at(&self, slot: Slot) -> Option<Uuid> {
        self.at(slot).map(|(id, _)| id)
    }

    /// Applies `change` to a member's row, creating the row if necessary, and updates the digest. Returns the result of
    /// `change`, which says whether the row changed.
    pub(crate) fn change(&mut self, id: Uuid, change: impl FnOnce(&mut Row) -> bool) -> bool {
        let slot = self.slot(&id).unwrap_or_else(|| self.allocate_slot(id)) as usize;
        let mut row = std::mem::take(&mut self.rows[slot].1);
        let before = self.row_hash_in_digest(id, &row);
        let changed = change(&mut row);
        self.digest.replace(id, before, self.row_hash_in_digest(id, &row));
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
        let (Ok(index) | Err(index)) = self.search_order(&id);
        self.rows[slot as usize].0 = id;
        self.order.insert(index, slot);
        slot
    }

    /// Forgets a member.
    pub(crate) fn remove(&mut self, id: &Uuid) {
        let Ok(index) = self.search_order(id) else { return };
        let slot = self.order.remove(index);
        let (_, row) = std::mem::take(&mut self.rows[slot as usize]);
        self.digest.replace(*id, self.row_hash_in_digest(*id, &row), 0);
        self.old_tombstones.remove(id);
        self.free.push(slot);
    }

    /// All members in order of their ids.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Uuid, &Row)> {
        self.after(Uuid::nil())
    }

    /// The members with ids above `id`, in order of their ids.
    pub(crate) fn after(&self, id: Uuid) -> impl Iterator<Item = (Uuid, &Row)> {
        let first = self.search_order(&id).map_or_else(|index| index, |index| index + 1);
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
        self.digest.replace(id, before, after);
    }

    /// Leaves the member `id` out of the digest until [`Table::unhide`] is called.
    pub(crate) fn hide(&mut self, id: Uuid) {
        self.change_and_update_digest(id, |table| table.hidden = Some(id));
    }

    pub(crate) fn unhide(&mut self) {
        if let Some(id) = self.hidden {
            self.change_and_update_digest(id, |table| table.hidden = None);
        }
    }

    /// Leaves a member's tombstone out of the digest, because it is no longer sent.
    pub(crate) fn exclude_tombstone(&mut self, id: Uuid) {
        self.change_and_update_digest(id, |table| {
            table.old_tombstones.insert(id);
        });
    }

    /// Undoes [`Table::exclude_tombstone`] after the member's tombstone was replaced or deleted.
    pub(crate) fn include_tombstone(&mut self, id: Uuid) {
        if self.old_tombstones.contains(&id) {
            self.change_and_update_digest(id, |table| {
                table.old_tombstones.remove(&id);
            });
        }
    }

    /// The digest, computed from the rows. For tests.
    pub(crate) fn recompute_digest(&self) -> Digest {
        let mut digest = Digest::default();
        for (id, row) in self.iter() {
            digest.replace(id, 0, self.row_hash_in_digest(id, row));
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
    use crate::swim::membership::lww::{Reason, Removal};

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
                    let removal = Removal { timestamp: HlcTimestamp::from_bits(timestamp), reason: Reason::Failed };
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
