//! Converts the layout of release 4.2, in which DIR itself was the link.
//!
//! ```text
//! conf -> .conf.muster/41-9f3a07c2
//! .conf.muster/           the old versions, each with a list such as 41-9f3a07c2.files
//! .conf.muster-new/       takes the place of the link, once it has valid files
//! ```

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, OFlags, RenameFlags, renameat, renameat_with, unlinkat};

use super::handle::Handle;

pub(super) struct Conversion {
    parent: Handle,
    link: OsString,
    store_name: String,
    store: Handle,
    /// The name of the new directory until it replaces the link.
    pub(super) temporary_name: String,
    _lock: File,
}

impl Conversion {
    /// Returns `None` if `name` is not a link, and fails if it is a link that release 4.2 did not make.
    pub(super) fn begin(parent: &Handle, name: &OsStr) -> io::Result<Option<Self>> {
        let Some(target) = parent.read_link(name) else { return Ok(None) };
        let store_name = format!(".{}.muster", name.display());
        if target.parent() != Some(Path::new(&store_name)) {
            return Err(io::Error::other("this is a symbolic link; give the real path"));
        }
        let store = parent.open_own(&store_name)?;
        Ok(Some(Self {
            parent: Handle(parent.open_file(".", OFlags::DIRECTORY)?),
            link: name.to_owned(),
            temporary_name: format!("{store_name}-new"),
            _lock: store.lock()?,
            store_name,
            store,
        }))
    }

    /// Replaces the link with the new directory, and deletes the old versions.
    pub(super) fn finish(self) -> io::Result<()> {
        let parent = &self.parent.0;
        if renameat_with(parent, &self.temporary_name, parent, &self.link, RenameFlags::EXCHANGE).is_err() {
            // Some file systems, such as NFS, cannot exchange two names. There, DIR is missing for a moment.
            self.parent.unlink(&self.link)?;
            renameat(parent, &self.temporary_name, parent, &self.link)?;
        }
        parent.sync_all()?;
        if let Err(error) = self.delete_old_layout() {
            log::warn!("failed to delete {:?}, which is no longer used: {error}", self.store_name);
        }
        Ok(())
    }

    fn delete_old_layout(&self) -> io::Result<()> {
        self.parent.unlink(&self.temporary_name)?;
        for list in self.store.list()? {
            if let Some(version) = list.to_str().and_then(|list| list.strip_suffix(".files"))
                && version.starts_with(|first: char| first.is_ascii_digit())
            {
                self.store.remove_tree(version.as_ref())?;
                self.store.unlink(&list)?;
            }
        }
        ["next", "reloaded", "lock"].iter().try_for_each(|name| self.store.unlink(name))?;
        Ok(unlinkat(&self.parent.0, &self.store_name, AtFlags::REMOVEDIR)?)
    }
}
