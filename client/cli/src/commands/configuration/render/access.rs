//! The owner, the group and the permissions of the published files.

use std::fs::{File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};

use clap::Args;

const SETGID: u32 = 0o2000;

#[derive(Debug, Clone, Copy, Hash, Args)]
pub(super) struct Access {
    /// The permissions of the files, in octal
    #[arg(long, default_value = "600", value_parser = parse_mode)]
    mode: u32,

    /// The owner of the files, as a name or a number. Only root may give files away
    #[arg(long, value_name = "USER", value_parser = parse_owner)]
    owner: Option<u32>,

    /// The group of the files, as a name or a number. Combine it with --mode 640
    #[arg(long, value_parser = parse_group)]
    group: Option<u32>,
}

impl Access {
    /// Defaults to the group of a directory with the setgid bit, which is how Kubernetes implements `fsGroup`.
    pub(super) fn within(self, directory: &Metadata) -> Self {
        Self { group: self.group.or((directory.mode() & SETGID != 0).then_some(directory.gid())), ..self }
    }

    /// Lets those who may read the files enter the directories. The directories are never given away, so `--owner` needs
    /// the permissions for others.
    pub(super) fn directory_mode(self) -> u32 {
        let readers = if self.owner.is_some() { 0o444 } else { self.mode & 0o444 };
        0o700 | readers | readers >> 2
    }

    pub(super) fn apply_to_directory(self, directory: &File, mode: u32) -> io::Result<()> {
        Self { mode, owner: None, ..self }.apply(directory)
    }

    pub(super) fn apply(self, file: &File) -> io::Result<()> {
        if self.owner.is_some() || self.group.is_some() {
            fchown(file, self.owner, self.group)
                .map_err(|error| io::Error::other(format!("failed to set the owner or the group: {error}")))?;
        }
        // Avoid a needless change, because any change by a user outside the group clears the setgid bit.
        let current = file.metadata()?.mode();
        if current & 0o777 != self.mode {
            file.set_permissions(Permissions::from_mode(self.mode | (current & SETGID)))?;
        }
        Ok(())
    }

    pub(super) fn matches(self, file: &Metadata) -> bool {
        file.mode() & 0o777 == self.mode
            && self.owner.is_none_or(|owner| owner == file.uid())
            && self.group.is_none_or(|group| group == file.gid())
    }

    /// Returns whether `file` is like a new file in `directory`, which this process has just created. Unlike
    /// [`Self::matches`], this notices the owner and the group of an earlier `--owner` or `--group`.
    pub(super) fn matches_new_file(self, file: &Metadata, directory: &Metadata) -> bool {
        file.mode() & 0o7777 == self.mode
            && file.uid() == self.owner.unwrap_or(directory.uid())
            && file.gid() == directory.gid()
    }
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    let is_valid = |mode: &u32| *mode <= 0o777 && mode & 0o400 != 0;
    u32::from_str_radix(text, 8)
        .ok()
        .filter(is_valid)
        .ok_or("expected permissions that let the owner read, such as 640")
}

fn parse_owner(text: &str) -> Result<u32, &'static str> {
    text.parse().or_else(|_| uzers::get_user_by_name(text).map(|user| user.uid()).ok_or("no such user"))
}

fn parse_group(text: &str) -> Result<u32, &'static str> {
    text.parse().or_else(|_| uzers::get_group_by_name(text).map(|group| group.gid()).ok_or("no such group"))
}
