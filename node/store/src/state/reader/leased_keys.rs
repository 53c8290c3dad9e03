//! Finds granted leases and their keys without reading any other key.

use super::Reader;
use crate::model::{Keys, LeaseId, ReadError};
use crate::rows::{self, GRANTED, LEASED, LeaseKeys};
use crate::state::read;

impl Reader {
    /// Like [`Self::lease_ids`], but skips the leases of keys with a TTL.
    pub fn granted_lease_ids(&self, after: Option<LeaseId>) -> impl Iterator<Item = Result<LeaseId, ReadError>> {
        let after = after.map(|id| id.0.get().to_be_bytes());
        let names = rows::row_name_range(&[GRANTED], &Keys::ALL, after.as_ref().map(|id| &id[..]));
        self.snapshot.scan_range(&names).map(|row| {
            let (name, _) = row?;
            self.budget.consume_bytes(name.len())?;
            Ok(rows::parse_lease_row_name(&name).ok_or_else(|| self.generation.corrupt_row_error(&name))?)
        })
    }

    /// Calls `visit` with each key of each granted lease, in no particular order. Keys with a TTL are skipped. While a
    /// large write is applied, the result may already reflect a part of that write.
    pub fn visit_leased_keys(
        &self,
        mut visit: impl FnMut(LeaseId, &[u8]) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        let rows_of = |family| self.snapshot.scan_range(&rows::row_name_range(&[family], &Keys::ALL, None));
        for row in rows_of(GRANTED) {
            let (name, _) = row?;
            self.budget.consume_bytes(name.len())?;
            let corrupt = || self.generation.corrupt_row_error(&name);
            let id = rows::parse_lease_row_name(&name).ok_or_else(corrupt)?;
            let lease = read::read_lease(&self.generation, &self.snapshot, id)?.ok_or_else(corrupt)?;
            if let LeaseKeys::One(key) = lease.keys {
                visit(id, &key)?;
            }
        }
        // Only a granted lease can have several keys.
        for row in rows_of(LEASED) {
            let (name, _) = row?;
            self.budget.consume_bytes(name.len())?;
            let (id, key) =
                rows::parse_leased_row_name(&name).ok_or_else(|| self.generation.corrupt_row_error(&name))?;
            visit(id, key)?;
        }
        Ok(())
    }
}
