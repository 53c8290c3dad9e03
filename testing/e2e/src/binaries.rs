//! Finds the programs under test. It never builds them, because a test that builds hides which binary it ran.

use std::env;
use std::path::{Path, PathBuf};

/// Path of a program (`muster`, `muster-node`, `muster-registry`): in `MUSTER_BIN_DIR` if that is set, otherwise in the
/// target directory of the running test (`target/debug` for a debug test, `target/release` for a release test).
///
/// # Panics
/// When the program is missing. The message gives the command that builds it.
pub fn program(name: &str) -> PathBuf {
    let (dir, told) = match env::var_os("MUSTER_BIN_DIR") {
        Some(dir) => (PathBuf::from(dir), true),
        None => (profile_dir(), false),
    };
    let path = dir.join(name);
    if path.is_file() {
        return path;
    }
    let release = if is_release(&dir) { " --release" } else { "" };
    let told = if told { " (MUSTER_BIN_DIR)" } else { "" };
    panic!("{name} is missing from {}{told}; build it with `cargo build{release} --workspace --bins`", dir.display());
}

/// Path of a program of the previous release, in `MUSTER_OLD_BIN_DIR` if that is set.
///
/// # Panics
/// When the variable is set and the program is missing.
pub fn old_program(name: &str) -> Option<PathBuf> {
    let path = PathBuf::from(env::var_os("MUSTER_OLD_BIN_DIR")?).join(name);
    assert!(path.is_file(), "{name} is missing from MUSTER_OLD_BIN_DIR ({})", path.display());
    Some(path)
}

/// Whether the programs under test are release builds. Measurements of debug builds are meaningless.
pub fn are_release() -> bool {
    is_release(program("muster-node").parent().expect("a file has a directory"))
}

fn is_release(dir: &Path) -> bool {
    // Any other directory, such as an installed package or static binaries, holds release builds.
    !dir.ends_with("debug")
}

/// `target/<profile>`. A test runs in `target/<profile>/build/<package>/<hash>/out`, and a tool in that directory itself.
fn profile_dir() -> PathBuf {
    let test = env::current_exe().expect("the path of the running test");
    let dir = test.parent().expect("a file has a directory");
    if dir.ends_with("out") { dir.ancestors().nth(4).expect("Cargo's layout").to_owned() } else { dir.to_owned() }
}

/// Path of another project's program, which `testing/e2e/programs/install` installs as a part of `package`.
pub fn third_party(package: &str, name: &str) -> PathBuf {
    let path = PathBuf::from(format!("{}/../../target/programs/bin/{name}", env!("CARGO_MANIFEST_DIR")));
    assert!(path.exists(), "{name} is missing: run `testing/e2e/programs/install {package}`");
    path
}
