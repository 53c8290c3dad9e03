//! An empty package that saves compile time.
//!
//! Cargo compiles a dependency again, along with everything built on it, whenever its features change. The tests need a
//! few more features of tokio, libc and Muster's own libraries than the programs do. This package enables them in a
//! plain `cargo build` too, so `cargo test --workspace` can reuse that build. Production builds select the programs with
//! `-p`, and don't get these features.
//!
//! To find features that are missing here, compare the output of `cargo tree --prefix none -f '{p} {f}' -e no-dev` with
//! that of `cargo tree --prefix none -f '{p} {f}' --workspace`.
