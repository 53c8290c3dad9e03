//! A real btrfs file system in an image file. A bit that flips in the image makes its block fail with EIO.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

const BLOCK: u64 = 4096;

/// A mounted file system. Dropping it unmounts it and discards its data.
#[derive(Debug)]
pub struct Btrfs {
    dir: TempDir,
}

impl Btrfs {
    /// Creates and mounts an empty file system.
    ///
    /// # Panics
    /// Without root, `btrfs-progs` or a loop device.
    pub fn mount() -> Self {
        let this = Self { dir: tempfile::Builder::new().prefix("muster-btrfs-").tempdir().unwrap() };
        File::create(this.image()).unwrap().set_len(2 << 30).unwrap();
        std::fs::create_dir(this.path()).unwrap();
        run(Command::new("mkfs.btrfs").arg(this.image()));
        // Small files would otherwise be stored in the metadata, of which there are two copies.
        run(Command::new("mount").args(["-o", "loop,max_inline=0"]).arg(this.image()).arg(this.path()));
        this
    }

    /// The mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("mount")
    }

    /// Flips a bit of a file underneath the file system.
    ///
    /// # Panics
    /// If that byte can still be read afterwards.
    pub fn flip_bit(&self, file: &Path, offset: u64) {
        run(Command::new("sync").arg("-f").arg(file));
        // Each extent is listed as "number: first..last: first..last: ...", in the file and in the file system.
        let extents = run(Command::new("filefrag").args(["-v", "-b4096"]).arg(file));
        let logical = extents.lines().find_map(|line| {
            let fields = line.split([':', '.', ' ']).filter(|field| !field.is_empty());
            let [_, first, last, start, ..] = Vec::from_iter(fields.map_while(|it| it.parse::<u64>().ok()))[..] else {
                return None;
            };
            (first..=last).contains(&(offset / BLOCK)).then(|| (start + offset / BLOCK - first) * BLOCK)
        });
        let logical = logical.expect(&extents).to_string();
        let mapped = run(Command::new("btrfs-map-logical").args(["-b", "4096", "-l", &logical]).arg(self.image()));
        let physical = mapped.split_whitespace().skip_while(|word| *word != "physical").nth(1).expect(&mapped);
        let at = physical.parse::<u64>().unwrap() + offset % BLOCK;

        let image = File::options().read(true).write(true).open(self.image()).unwrap();
        let mut byte = [0];
        image.read_exact_at(&mut byte, at).unwrap();
        image.write_all_at(&[byte[0] ^ 1], at).unwrap();
        let handle = File::open(file).unwrap();
        run(Command::new("dd").arg(format!("if={}", file.display())).args(["iflag=nocache", "count=0"]));
        assert!(handle.read_exact_at(&mut byte, offset).is_err(), "{} is still readable", file.display());
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }
}

impl Drop for Btrfs {
    fn drop(&mut self) {
        let _: Result<_, _> = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
