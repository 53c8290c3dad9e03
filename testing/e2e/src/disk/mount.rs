//! Handles the system calls that the kernel forwards, with the current faults.

use std::ffi::OsStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner, Mode, OpenFlags,
    Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};

use super::content::{BLOCK, Content};
use super::faults::{Kind, Switch, Sync};
use super::file_system::{FileSystem, Node};

/// Disables the kernel's caches, so that the effects of power failures and corruption are visible at once.
const FRESH: Duration = Duration::ZERO;

/// A file system and its current faults. Clones share both.
#[derive(Debug, Clone)]
pub(super) struct Drive(pub(super) Arc<Parts>);

#[derive(Debug)]
pub(super) struct Parts {
    file_system: Mutex<FileSystem>,
    pub(super) switch: Switch,
}

impl Drive {
    pub(super) fn new(capacity: u64) -> Self {
        Self(Arc::new(Parts { file_system: Mutex::new(FileSystem::new(capacity)), switch: Switch::default() }))
    }

    /// Performs a call on this thread, or on a separate thread if it may have to wait. Calls that are cancelled by a
    /// power failure return EIO.
    fn perform(&self, kind: Kind, call: impl FnOnce(&Parts) + Send + 'static) {
        if !self.0.switch.may_block(kind) {
            return call(&self.0);
        }
        let parts = self.0.clone();
        std::thread::spawn(move || {
            // FUSE returns EIO for a reply that is dropped.
            if parts.switch.wait(kind) {
                call(&parts);
            }
        });
    }
}

impl Parts {
    pub(super) fn file_system(&self) -> MutexGuard<'_, FileSystem> {
        self.file_system.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path_contains(&self, number: u64, part: &str) -> bool {
        self.file_system().path(number).is_some_and(|path| path.to_string_lossy().contains(part))
    }

    fn sync_file(&self, number: u64) -> Result<(), Errno> {
        let has = |part: &str| self.path_contains(number, part);
        match self.switch.sync(|| self.file_system().path_of(number).unwrap_or_default(), has) {
            Sync::Done => self.file_system().sync(number),
            Sync::Lied => {}
            Sync::Died { done } => {
                if done {
                    self.file_system().sync(number);
                }
                self.switch.wait(Kind::Sync);
                return Err(Errno::EIO);
            }
            Sync::Failed => {
                self.file_system().drop_unsynced(number);
                return Err(Errno::EIO);
            }
        }
        Ok(())
    }

    fn write(&self, number: u64, at: u64, new: &[u8]) -> Result<(), Errno> {
        self.switch.check(Kind::Write, |_| false)?;
        // Release the file system first: a sync locks the switch before the file system.
        let written = self.file_system().write(number, at, new);
        if written == Err(Errno::ENOSPC) {
            self.switch.note_full();
        }
        written
    }
}

fn attributes(file_system: &FileSystem, number: u64) -> Result<FileAttr, Errno> {
    let (kind, size, perm, nlink) = match file_system.get(number)? {
        Node::File(content) => (FileType::RegularFile, content.bytes.len() as u64, 0o644, 1),
        Node::Directory(_) => (FileType::Directory, BLOCK, 0o755, 2),
    };
    Ok(FileAttr {
        ino: INodeNo(number),
        size,
        blocks: size.div_ceil(512),
        atime: SystemTime::UNIX_EPOCH,
        mtime: SystemTime::UNIX_EPOCH,
        ctime: SystemTime::UNIX_EPOCH,
        crtime: SystemTime::UNIX_EPOCH,
        kind,
        perm,
        nlink,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK as u32,
        flags: 0,
    })
}

fn response(result: Result<(), Errno>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn entry(result: Result<FileAttr, Errno>, reply: ReplyEntry) {
    match result {
        Ok(found) => reply.entry(&FRESH, &found, Generation(0)),
        Err(error) => reply.error(error),
    }
}

fn attribute(result: Result<FileAttr, Errno>, reply: ReplyAttr) {
    match result {
        Ok(found) => reply.attr(&FRESH, &found),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for Drive {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let file_system = self.0.file_system();
        entry(file_system.find(parent.0, name).and_then(|number| attributes(&file_system, number)), reply);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        attribute(attributes(&self.0.file_system(), ino.0), reply);
    }

    fn setattr(&self, _: &Request, ino: INodeNo, changes: SetAttr, _: Option<FileHandle>, _: bool, reply: ReplyAttr) {
        self.perform(Kind::Write, move |parts| {
            let mut file_system = parts.file_system();
            let set = changes.size.map_or(Ok(()), |size| file_system.set_length(ino.0, size));
            attribute(set.and_then(|()| attributes(&file_system, ino.0)), reply);
        });
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let name = name.to_owned();
        self.perform(Kind::Name, move |parts| {
            let mut file_system = parts.file_system();
            let made = file_system.create(parent.0, &name, Node::Directory(Default::default()));
            entry(made.and_then(|number| attributes(&file_system, number)), reply);
        });
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.to_owned();
        self.perform(Kind::Name, move |parts| response(parts.file_system().remove(parent.0, &name), reply));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.to_owned();
        self.perform(Kind::Name, move |parts| response(parts.file_system().remove(parent.0, &name), reply));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        into: INodeNo,
        new: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let name = name.to_owned();
        let new = new.to_owned();
        self.perform(Kind::Name, move |parts| {
            response(parts.file_system().rename((parent.0, &name), (into.0, &new)), reply);
        });
    }

    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        self.0.file_system().open(ino.0);
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let name = name.to_owned();
        self.perform(Kind::Name, move |parts| {
            let mut file_system = parts.file_system();
            let made = file_system.create(parent.0, &name, Node::File(Content::default()));
            match made.and_then(|number| attributes(&file_system, number)) {
                Ok(made) => {
                    file_system.open(made.ino.0);
                    reply.created(&FRESH, &made, Generation(0), FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
                }
                Err(error) => reply.error(error),
            }
        });
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.perform(Kind::Read, move |parts| {
            let checked = parts.switch.check(Kind::Read, |part| parts.path_contains(ino.0, part));
            let file_system = parts.file_system();
            match checked.and_then(|()| file_system.read(ino.0, offset, size as usize)) {
                Ok(bytes) => reply.data(bytes),
                Err(error) => reply.error(error),
            }
        });
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let done = |result: Result<(), Errno>, length: usize, reply: ReplyWrite| match result {
            Ok(()) => reply.written(length as u32),
            Err(error) => reply.error(error),
        };
        if !self.0.switch.may_block(Kind::Write) {
            return done(self.0.write(ino.0, offset, data), data.len(), reply);
        }
        let data = data.to_vec();
        self.perform(Kind::Write, move |parts| done(parts.write(ino.0, offset, &data), data.len(), reply));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.0.file_system().close(ino.0);
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.perform(Kind::Sync, move |parts| response(parts.sync_file(ino.0), reply));
    }

    fn fsyncdir(&self, request: &Request, ino: INodeNo, handle: FileHandle, data: bool, reply: ReplyEmpty) {
        self.fsync(request, ino, handle, data, reply);
    }

    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let file_system = self.0.file_system();
        let names = match file_system.names(ino.0) {
            Ok(names) => names,
            Err(error) => return reply.error(error),
        };
        for (next, (name, number)) in (1..).zip(names).skip(offset as usize) {
            let kind = match file_system.get(*number) {
                Ok(Node::Directory(_)) => FileType::Directory,
                Ok(Node::File(_)) | Err(_) => FileType::RegularFile,
            };
            if reply.add(INodeNo(*number), next, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let file_system = self.0.file_system();
        // A size of zero would mean that the free space is unknown.
        let all = (file_system.capacity / BLOCK).max(1);
        let free = file_system.free() / BLOCK;
        reply.statfs(all, free, free, 1 << 20, 1 << 20, BLOCK as u32, 255, BLOCK as u32);
    }
}
