//! Transactions, watches, leases and history as scenarios: each file in `testdata/http` has requests to a new node, and
//! its answers. `UPDATE=1` rewrites the answers.
//!
//! ```text
//! > PUT /kv/a hello                 a request and its body; `[Name: value]` before the body is a header
//! > open w GET /watch?prefix=a      sends a request, and calls its connection `w`
//! > read w 2                        waits for two Server-Sent Events; without a number, for the whole answer
//! > close w                         closes the connection
//! > until 404 /kv/a                 waits for a status
//! ```
//!
//! The ids of leases are shown as `L1`, `L2` and so on, and requests may name them so.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use crate::support::{Node, until};

struct Run {
    node: Node,
    connections: HashMap<String, BufReader<TcpStream>>,
    leases: Vec<String>,
}

impl Run {
    fn command(&mut self, command: &str) -> String {
        let named = |text: String, (at, id): (usize, &String)| text.replace(&format!("L{}", at + 1), id);
        // Begin with the highest number, because `L1` is a prefix of `L10`.
        let command = self.leases.iter().enumerate().rfold(command.to_owned(), named);
        let shown = match command.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["open", name, request] => {
                self.connections.insert(name.to_owned(), self.send(request));
                String::new()
            }
            ["close", name] => {
                self.connections.remove(name).unwrap();
                String::new()
            }
            ["read", name] => answer(self.connections.remove(name).unwrap()),
            ["read", name, count] => {
                (0..count.parse().unwrap()).map(|_| event(self.connections.get_mut(name).unwrap())).collect()
            }
            ["until", status, target] => {
                until(&command, || self.node.get(target).status.to_string() == status);
                String::new()
            }
            _ => answer(self.send(&command)),
        };
        self.without_ids(&shown)
    }

    fn send(&self, request: &str) -> BufReader<TcpStream> {
        let mut words = request.splitn(3, ' ');
        let method = words.next().unwrap();
        let target = words.next().unwrap();
        let rest = words.next().unwrap_or_default();
        let (header, body) = match rest.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((header, body)) => (format!("{header}\r\n"), body.trim_start()),
            None => (String::new(), rest),
        };
        let mut stream = self.node.connect();
        let length = body.len();
        write!(stream, "{method} {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{header}Content-Length: {length}\r\n\r\n{body}").unwrap();
        BufReader::new(stream)
    }

    /// Replaces everything that differs between runs.
    fn without_ids(&mut self, text: &str) -> String {
        let mut text = text.to_owned();
        while let Some(start) = text.find(r#","time":""#) {
            text.replace_range(start..start + r#","time":"2026-12-29T09:30:00Z""#.len(), "");
        }
        let words = text.split_inclusive(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c));
        let mut is_time = false;
        let replace = |piece: &str| {
            let (word, end) = piece.split_at(piece.trim_end_matches(|c: char| !c.is_ascii_alphanumeric()).len());
            if word.len() == 16 && word.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                if !self.leases.iter().any(|id| id == word) {
                    self.leases.push(word.to_owned());
                }
                return format!("L{}{end}", self.leases.iter().position(|id| id == word).unwrap() + 1);
            }
            let varies = word.parse::<uuid::Uuid>().is_ok() || (is_time && !word.is_empty());
            is_time = word == "remaining_ms" || (is_time && word.is_empty());
            if varies { format!("...{end}") } else { piece.to_owned() }
        };
        words.map(replace).collect()
    }
}

fn answer(mut from: BufReader<TcpStream>) -> String {
    let mut text = String::new();
    from.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    format!("{}\n", format!("{} {body}", &head[9..12]).trim_end())
}

fn event(from: &mut BufReader<TcpStream>) -> String {
    let lines = from.lines().map(Result::unwrap).skip_while(|line| !line.starts_with("event: "));
    format!("{}\n", lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" | "))
}

fn play(name: &str) {
    let path = format!("{}/testdata/http/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let mut run = Run { node: Node::start(&[]), connections: HashMap::new(), leases: Vec::new() };
    // A linearizable read of an old revision waits until the history has begun.
    assert_eq!(run.node.get("/kv?revision=1&consistency=linearizable").status, 200);
    let written = std::fs::read_to_string(&path).unwrap();
    let mut given = String::new();
    for line in written.lines().filter(|line| line.is_empty() || line.starts_with(['>', '#'])) {
        given += &format!("{line}\n");
        given.extend(line.strip_prefix("> ").map(|command| run.command(command)));
    }
    muster_test_support::transcript::assert_matches(path, &given);
}

#[test]
fn history() {
    play("history");
}

#[test]
fn versions() {
    play("versions");
}

#[test]
fn transactions() {
    play("transactions");
}

#[test]
fn increments() {
    play("increments");
}

#[test]
fn levels() {
    play("levels");
}

#[test]
fn watches() {
    play("watches");
}

#[test]
fn leases() {
    play("leases");
}

#[test]
fn locks() {
    play("locks");
}
