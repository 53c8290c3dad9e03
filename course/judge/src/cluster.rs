//! Nodes of the learner's store. The judge prints each step as a command that the learner can repeat.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{self, PathBuf};
use std::process::{Child, Command, Stdio, exit};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use minreq::{Method, Request};
use serde_json::Value;

pub struct Cluster {
    lesson: u32,
    /// Where the nodes keep their files. The program is beside it.
    files: PathBuf,
    nodes: BTreeMap<String, Child>,
    /// Kills all nodes when the judge ends, even if it was interrupted. All of them are in the process group of this
    /// shell, and its input ends with the judge.
    guard: Child,
}

impl Cluster {
    /// Builds the store in the current directory.
    pub fn new(lesson: u32) -> Self {
        let describe = Command::new("git").args(["describe", "--tags", "--match=lesson-*", "--abbrev=0"]).output();
        let tag = describe.map(|output| output.stdout).unwrap_or_default();
        if String::from_utf8_lossy(&tag).trim() != format!("lesson-{lesson}") {
            give_up(format!("This is not the store of lesson {lesson}. Run `./lesson {lesson}` first."));
        }
        let build = Command::new("cargo").args(["build", "--quiet", "--target-dir", "target"]).status();
        if !build.is_ok_and(|status| status.success()) {
            give_up("The store does not compile.");
        }
        for port in 8000..8006 {
            // The nodes of an earlier judge may need a moment to end.
            if !within(2.0, || TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()) {
                give_up(format!("Port {port} is in use. Stop the nodes that you have started: `pkill -9 -x store`."));
            }
        }
        let files = path::absolute("target/judge-files").unwrap();
        let _ = fs::remove_dir_all(&files);
        fs::create_dir_all(&files).unwrap();
        let guard = Command::new("sh").args(["-c", "cat; kill -9 0"]).process_group(0).stdin(Stdio::piped()).spawn();
        let mut cluster = Self { lesson, files, nodes: BTreeMap::new(), guard: guard.unwrap() };
        if (2..9).contains(&lesson) {
            cluster.spawn("registry");
        }
        cluster
    }

    /// Starts nodes, and waits until they know each other.
    pub fn start(&mut self, names: &[&str]) {
        names.iter().for_each(|name| self.spawn(name));
        let is_listening = |name: &&str| TcpStream::connect((Ipv4Addr::LOCALHOST, port(name))).is_ok();
        let knows_all = |name: &str| {
            let list = self.send(name, "GET", "/nodes", "");
            self.nodes.keys().all(|name| name == "registry" || list.contains(name))
        };
        let all_found = || match self.lesson {
            1 => true,
            2..9 => knows_all("registry"),
            _ => self.nodes.keys().all(|name| knows_all(name)),
        };
        if !within(10.0, || names.iter().all(is_listening) && all_found()) {
            give_up("The nodes have not found each other within ten seconds.");
        }
    }

    pub fn spawn(&mut self, name: &str) {
        let port = port(name).to_string();
        let args = match (self.lesson, name) {
            (1, _) => vec![&*port],
            (_, "registry") => vec![name],
            (2..9, _) | (_, "n1") => vec![name, &port],
            _ => vec![name, &port, "8001"],
        };
        println!("$ store {} & {}=$!", args.join(" "), name.to_uppercase());
        let mut store = Command::new(self.files.with_file_name("debug/store"));
        let node = store.args(args).current_dir(&self.files).process_group(self.guard.id() as i32).spawn();
        self.nodes.insert(name.to_owned(), node.unwrap());
    }

    pub fn kill(&mut self, name: &str) {
        self.signal("9", name);
        self.nodes.remove(name).unwrap().wait().unwrap();
    }

    pub fn pause(&self, name: &str) {
        self.signal("STOP", name);
    }

    pub fn resume(&self, name: &str) {
        self.signal("CONT", name);
    }

    fn signal(&self, signal: &str, name: &str) {
        println!("$ kill -{signal} ${}", name.to_uppercase());
        let kill = format!("kill -{signal} {}", self.nodes[name].id());
        Command::new("sh").args(["-c", &kill]).status().unwrap();
    }

    /// Returns whether the node exits by itself.
    pub fn ends(&mut self, name: &str) -> bool {
        let node = self.nodes.get_mut(name).unwrap();
        let ended = within(2.0, || node.try_wait().unwrap().is_some());
        if ended {
            self.nodes.remove(name);
        }
        ended
    }

    pub fn lose_disk(&self, name: &str) {
        println!("$ rm {name}.json");
        fs::remove_file(self.files.join(format!("{name}.json"))).unwrap();
    }

    pub fn corrupt_disk(&self, name: &str, old: &str, new: &str) {
        println!("$ sed -i s/{old}/{new}/ {name}.json");
        let file = self.files.join(format!("{name}.json"));
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(old, new)).unwrap();
    }

    /// Counts the bytes that a node receives from the leader. The node is registered a second time, behind a proxy, so
    /// every message reaches it twice and the judge sees one of the copies.
    pub fn count_bytes(&self, name: &str, seconds: f64) -> u64 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 8004)).unwrap();
        let (node, bytes) = (port(name), Arc::new(AtomicU64::new(0)));
        let counted = bytes.clone();
        thread::spawn(move || {
            for sender in listener.incoming().flatten() {
                let Ok(receiver) = TcpStream::connect((Ipv4Addr::LOCALHOST, node)) else { continue };
                let (mut requests, mut responses) = (sender.try_clone().unwrap(), receiver.try_clone().unwrap());
                let (mut sender, mut receiver, counted) = (sender, receiver, counted.clone());
                thread::spawn(move || io::copy(&mut responses, &mut sender));
                thread::spawn(move || {
                    counted.fetch_add(io::copy(&mut requests, &mut receiver).unwrap_or(0), Ordering::Relaxed);
                    receiver.shutdown(Shutdown::Both)
                });
            }
        });
        self.send("registry", "PUT", "/nodes/n4", "8004");
        thread::sleep(Duration::from_secs(1));
        bytes.store(0, Ordering::Relaxed);
        thread::sleep(Duration::from_secs_f64(seconds));
        bytes.load(Ordering::Relaxed)
    }

    pub fn get(&self, name: &str, path: &str) -> String {
        self.ask(name, "GET", path, "")
    }

    pub fn put(&self, name: &str, path: &str, body: &str) -> String {
        self.ask(name, "PUT", path, body)
    }

    pub fn post(&self, name: &str, path: &str, body: &str) -> String {
        self.ask(name, "POST", path, body)
    }

    /// Sends a request, and prints it with its response.
    fn ask(&self, name: &str, method: &str, path: &str, body: &str) -> String {
        let method_flag = if method == "GET" { String::new() } else { format!("-X {method} ") };
        let body_flag = match body {
            "" => String::new(),
            json if json.contains('{') => format!("-d '{json}' "),
            word => format!("-d {word} "),
        };
        let url = format!("localhost:{}{path}", port(name));
        let url = if path.contains('{') { format!("-g '{url}'") } else { url };
        let response = self.send(name, method, path, body);
        println!("$ curl {method_flag}{body_flag}{url}\n{response}");
        response
    }

    /// Sends a request without printing it.
    pub fn send(&self, name: &str, method: &str, path: &str, body: &str) -> String {
        let url = format!("http://127.0.0.1:{}{path}", port(name));
        let request = Request::new(Method::Custom(method.to_owned()), url).with_body(body).with_timeout(20);
        match request.send() {
            Ok(response) => response.as_str().unwrap_or_default().trim_end().to_owned(),
            Err(error) => error.to_string(),
        }
    }

    pub fn status(&self, name: &str) -> Value {
        serde_json::from_str(&self.send(name, "GET", "/status", "")).unwrap_or_default()
    }

    /// Waits up to two seconds until these nodes have this colour. Returns the colours that they have then.
    pub fn wait_for_colour(&self, names: &[&str], wanted: &str) -> Vec<String> {
        let mut colours = Vec::new();
        within(2.0, || {
            colours = names.iter().map(|name| self.send(name, "GET", "/kv/colour", "")).collect();
            colours.iter().all(|colour| colour == wanted)
        });
        colours
    }

    /// Waits until these nodes agree that one of them leads.
    pub fn leader(&self, names: &[&'static str]) -> &'static str {
        let mut leader = None;
        let agree = || {
            let leaders: Vec<Value> = names.iter().map(|name| self.status(name)["leader"].take()).collect();
            leader = names.iter().find(|name| leaders.iter().all(|leader| leader == **name));
            leader.is_some()
        };
        if !within(15.0, agree) {
            give_up(format!("{} have not agreed on a leader within 15 seconds.", names.join(", ")));
        }
        println!("# {} leads.", leader.unwrap());
        leader.unwrap()
    }
}

fn port(name: &str) -> u16 {
    // The registry has port 8000.
    8000 + name[1..].parse().unwrap_or(0)
}

/// Runs one client for each of these nodes, all concurrently. Each client repeats the action.
pub fn at_once(names: &[&str], times: u32, action: impl Fn(&str) + Sync) {
    thread::scope(|scope| {
        for name in names {
            scope.spawn(|| (0..times).for_each(|_| action(name)));
        }
    });
}

/// Waits until the condition holds. Returns `false` on a timeout.
pub fn within(seconds: f64, mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed().as_secs_f64() > seconds {
            return false;
        }
        thread::sleep(Duration::from_millis(20));
    }
    true
}

/// Exits because of an error that says nothing about the solution.
pub fn give_up(why: impl Display) -> ! {
    eprintln!("{why}");
    exit(2)
}
