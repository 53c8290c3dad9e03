//! A recorded scene, in the format of `course/scenes/index.html`.

use std::fmt::Write as _;

use muster_sim_runtime::Millis;
use serde_json::{Value, json};

/// A recorded scene. Nodes and clients are numbered in the order of `names`. All times count from its beginning.
#[derive(Debug, Default)]
pub(super) struct Recording {
    names: Vec<String>,
    /// How long each message travels.
    flight: Millis,
    /// When the scene ends.
    pub(super) length: Millis,
    /// When the network is cut, and when it is repaired.
    pub(super) cut: Vec<Millis>,
    texts: Vec<Value>,
    states: Vec<Value>,
    messages: Vec<Value>,
}

impl Recording {
    pub(super) fn new(names: impl Iterator<Item = String>, flight: Millis) -> Self {
        Self { names: names.collect(), flight, ..Self::default() }
    }

    /// Explains what happens from now on.
    pub(super) fn say(&mut self, at: Millis, text: &str) {
        self.texts.push(json!([at, text]));
    }

    /// Sets the state of a node or a client.
    pub(super) fn set(&mut self, at: Millis, node: usize, state: Value) {
        self.states.push(json!([at, node, state]));
    }

    /// Adds a message with its sender and receiver.
    pub(super) fn send(&mut self, at: Millis, (from, to): (usize, usize), label: &str, is_lost: bool) {
        let message = json!([at, from, to, label, is_lost]);
        // A leader may send two heartbeats at once, over different connections.
        if !self.messages.contains(&message) {
            self.messages.push(message);
        }
    }

    /// The labels of all messages.
    pub(super) fn labels(&self) -> impl Iterator<Item = &str> {
        self.messages.iter().filter_map(|message| message[3].as_str())
    }

    /// The scene as an object of JavaScript, with one event in each line, in order of time.
    pub(super) fn into_script(self) -> String {
        let Self { names, flight, length, cut, texts, states, messages } = self;
        let mut script = format!("{{\n  names: {}, flight: {flight}, length: {length}, cut: {cut:?},\n", json!(names));
        for (name, mut events) in [("texts", texts), ("states", states), ("messages", messages)] {
            events.sort_by_key(|event| event[0].as_u64());
            let lines: String = events.iter().map(|event| format!("    {event},\n")).collect();
            let _ = writeln!(script, "  {name}: [\n{lines}  ],");
        }
        script + "}"
    }
}
