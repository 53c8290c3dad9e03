//! Records the scenes of the course. `course/scenes/index.html` plays them.
//!
//! ```text
//! scenes (election, write, partition) -- observer -- whole nodes --+
//! rumour ------------------------------- SWIM's own simulator -----+-- recording --> recordings.js
//! ```

mod connections;
mod observer;
mod recording;
mod rumour;
mod scenes;

use std::path::Path;

/// Records all scenes into a directory. The result is always the same.
///
/// # Panics
/// If the file cannot be written.
pub fn record(directory: &Path) {
    let scenes = [
        ("election", scenes::election()),
        ("write", scenes::write()),
        ("partition", scenes::partition()),
        ("rumour", rumour::record()),
    ];
    let scenes = scenes.map(|(name, scene)| format!("{name}: {},\n", scene.into_script())).concat();
    let script = format!("// Written by `testing/sim/cargo run -- --record`.\nconst recordings = {{\n{scenes}}}\n");
    std::fs::write(directory.join("recordings.js"), script).expect("the directory can be written");
}
