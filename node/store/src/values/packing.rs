//! *Packs* value files: replaces adjacent files with one that has only their live values. The engine's garbage collector
//! decides which files to pack.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use super::file::{PackedFileWriter, ValueFile};
use super::{Pointer, ValueLog};
use crate::error::StateError;
use crate::files::OpenError;

impl ValueLog {
    /// Returns the size of the files that the garbage collector has replaced but cannot delete yet, because a snapshot,
    /// a backup or a scan still uses them.
    pub(crate) fn undeleted_replaced_bytes(&self) -> u64 {
        let mut replaced = self.replaced.lock();
        replaced.retain(|file| file.strong_count() > 0);
        replaced.iter().filter_map(Weak::upgrade).map(|file| file.bytes()).sum()
    }

    /// Returns the files that lie entirely before the address `end`, except the file that is still being appended to.
    pub(crate) fn closed_files_before(&self, end: u64) -> Vec<Arc<ValueFile>> {
        let tail = self.tail.lock();
        let end = end.min(tail.open.as_ref().map_or(tail.end, |(file, _)| file.start));
        self.view().files.values().take_while(|file| file.start < end && file.end() <= end).cloned().collect()
    }

    /// Replaces a group of files with one file of their `live` values. A crash leaves the old files, the new file, or
    /// both.
    pub(crate) fn rewrite_without_garbage(
        &self,
        files: &[Arc<ValueFile>],
        live: Vec<Pointer>,
    ) -> Result<(), StateError> {
        let Some((first, last)) = files.first().zip(files.last()) else { return Ok(()) };
        let failed = |error| StateError::from(OpenError::io("write to", &self.dir, error));
        let mut reader = self.view().into_sequential_reader();
        let mut packer = PackedFileWriter::create(&self.dir, first.start).map_err(failed)?;
        let mut corrupt = Vec::new();
        for pointer in live {
            // Copy a corrupt value as it is, because failing here would keep the garbage around it from ever being
            // freed.
            let value = reader.read_unchecked(pointer)?;
            if crc32fast::hash(&value) != pointer.checksum {
                corrupt.push(pointer);
            }
            packer.add_value(pointer.address, &value).map_err(failed)?;
        }
        let packed = packer.finish(last.end()).map_err(failed)?;
        self.sync_directory().inspect_err(|_| packed.delete_on_drop()).map_err(failed)?;
        self.replaced.lock().extend(files.iter().map(Arc::downgrade));
        self.written.fetch_add(packed.bytes(), SeqCst);
        self.bytes.fetch_add(packed.bytes(), SeqCst);
        let mut current = self.current.lock();
        for file in files {
            let removed = current.files.remove(&file.start);
            assert!(removed.is_some_and(|removed| Arc::ptr_eq(&removed, file)), "only one thread may pack files");
            self.bytes.fetch_sub(file.bytes(), SeqCst);
            file.delete_on_drop();
        }
        current.files.insert(packed.start, Arc::new(packed));
        drop(current);
        // Reading a corrupt value marks it. Do that only now, so that the repair goes to the new file.
        for pointer in corrupt {
            let _: Result<_, _> = self.view().read(pointer);
        }
        Ok(())
    }
}
