//! Reads `testdata/failures.txt`, which explains its format, and plays the part of its servers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use muster_test_support::stand_in::{Action, Request, StandIn, id};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

pub(crate) type Fields = BTreeMap<String, String>;

const SERVERS: [&str; 6] = ["A", "B", "C", "D", "E", "R"];

/// Returns the name and the lines of each scenario, after those that all share, with the defined words replaced.
pub(crate) fn read_scenarios() -> Vec<(String, Vec<&'static str>)> {
    let text = std::fs::read_to_string("testdata/failures.txt").unwrap();
    let mut definitions = BTreeMap::<&str, String>::new();
    let mut scenarios = vec![(String::new(), Vec::new())];
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let expand = |words: &str| {
            let words = words.split_whitespace().map(|word| definitions.get(word).map_or(word, String::as_str));
            words.collect::<Vec<_>>().join(" ")
        };
        if let Some(name) = line.strip_prefix("== ") {
            scenarios.push((name.to_owned(), scenarios[0].1.clone()));
        } else if let Some(definition) = line.strip_prefix("define ") {
            let (name, words) = definition.split_once(' ').unwrap();
            let words = expand(words);
            definitions.insert(name, words);
        } else {
            let expanded = line.split_once(" -> ").map(|(left, right)| format!("{left} -> {}", expand(right)));
            // The stand-ins need header names that live forever.
            scenarios.last_mut().unwrap().1.push(&*expanded.unwrap_or_else(|| line.to_owned()).leak());
        }
    }
    scenarios.split_off(1)
}

pub(crate) fn to_fields<'a>(words: impl IntoIterator<Item = &'a str>) -> Fields {
    let pairs = words.into_iter().map(|word| word.split_once('=').unwrap_or((word, "")));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

pub(crate) fn to_duration(text: &str) -> Duration {
    Duration::from_millis(text.trim_end_matches("ms").parse().unwrap())
}

/// A request that the client may or must send, and the response.
pub(crate) struct Rule {
    line: &'static str,
    allowed: RangeInclusive<usize>,
    count: usize,
    /// The server, the method, the path, and then the patterns.
    request: Vec<&'static str>,
    response: &'static str,
}

impl Rule {
    pub(crate) fn parse(line: &'static str) -> Option<Self> {
        let (request, response) = line.split_once(" -> ")?;
        let mut request = Vec::from_iter(request.split_whitespace());
        let count = if request[0].starts_with(char::is_numeric) { request.remove(0) } else { "1" };
        let (least, most) = count.split_once("..").unwrap_or((count, count));
        let allowed = least.parse().unwrap()..=most.parse().unwrap_or(usize::MAX);
        (request[0] == "any" || SERVERS.contains(&request[0])).then_some(Self {
            line,
            allowed,
            count: 0,
            request,
            response,
        })
    }

    fn is_missing(&self) -> bool {
        self.count < *self.allowed.start()
    }
}

/// What the servers of one scenario expect.
#[derive(Default)]
pub(crate) struct Script {
    /// The address of each server, by its letter.
    pub(crate) addresses: BTreeMap<&'static str, String>,
    /// The rules that hold for the rest of the scenario, latest first.
    pub(crate) standing: Vec<Rule>,
    /// The rules of the current call, in order.
    pub(crate) expected: Vec<Rule>,
    pub(crate) unexpected: Vec<String>,
    variables: Fields,
    last_request_at: Option<Instant>,
    used_connections: BTreeSet<(String, usize)>,
}

impl Script {
    /// Starts the servers, which end when they are dropped.
    pub(crate) async fn start() -> (Arc<Mutex<Self>>, Vec<StandIn>) {
        let script = Arc::new(Mutex::new(Self::default()));
        let mut servers = Vec::new();
        for name in SERVERS {
            let shared = script.clone();
            let server = StandIn::start(move |request| shared.lock().unwrap().respond(request)).await;
            script.lock().unwrap().addresses.insert(name, server.address.clone());
            servers.push(server);
        }
        (script, servers)
    }

    /// Returns the requests that the current call has not yet sent.
    pub(crate) fn missing(&self) -> Vec<String> {
        let missing = self.expected.iter().filter(|rule| rule.is_missing());
        missing.map(|rule| format!("{} (got {})", rule.line.trim(), rule.count)).collect()
    }

    /// Renames the nodes, so that the client tries A first.
    pub(crate) fn name_in_order(&mut self, endpoints: &[String]) {
        let addresses = endpoints.iter().map(|endpoint| endpoint.trim_start_matches("http://"));
        let known: Vec<_> =
            addresses.filter_map(|address| Some((self.name_of(address)?, address.to_owned()))).collect();
        let names = BTreeSet::from_iter(known.iter().map(|(name, _)| *name));
        self.addresses.extend(names.into_iter().zip(known.into_iter().map(|(_, address)| address)));
    }

    /// Returns whether all patterns match, and if so, keeps the values of their variables.
    pub(crate) fn matches(&mut self, patterns: &[&str], fields: &Fields) -> bool {
        let mut variables = self.variables.clone();
        let is_match = patterns.iter().all(|pattern| matches(&self.fill(pattern), fields, &mut variables));
        if is_match {
            self.variables = variables;
        }
        is_match
    }

    fn name_of(&self, address: &str) -> Option<&'static str> {
        self.addresses.iter().find(|(_, known)| *known == address).map(|(name, _)| *name)
    }

    fn fill(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (name, address) in &self.addresses {
            text = text.replace(&format!("<{name}.port>"), address.rsplit_once(':').unwrap().1);
        }
        ('A'..='Z').fold(text, |text, letter| text.replace(&format!("<{letter}>"), &id(letter.into())))
    }

    fn respond(&mut self, request: &Request) -> Action {
        let address = request.header("host").unwrap();
        let server = self.name_of(address).unwrap();
        let mut fields = to_fields(request.target.split(['?', '&']).skip(1));
        fields.extend(request.headers.clone());
        let pause = self.last_request_at.replace(Instant::now()).map(|last| last.elapsed()).unwrap_or_default();
        fields.insert("pause".to_owned(), format!("{}ms", pause.as_millis()));
        if !self.used_connections.insert((address.to_owned(), request.connection)) {
            fields.insert("reused".to_owned(), String::new());
        }

        let (mut expected, mut standing) = (std::mem::take(&mut self.expected), std::mem::take(&mut self.standing));
        let due = expected.iter().position(Rule::is_missing).map_or(expected.len(), |first| first + 1);
        let found = expected[..due].iter_mut().chain(&mut standing).find(|rule| {
            [server, "any"].contains(&rule.request[0])
                && rule.request[1..3] == [request.method.as_str(), request.path()]
                && rule.count < *rule.allowed.end()
                && self.matches(&rule.request[3..], &fields)
        });
        let response = if let Some(rule) = found {
            rule.count += 1;
            rule.response
        } else {
            self.unexpected.push(format!("{server} {} {} {fields:?}", request.method, request.path()));
            r#"400 {"error":{"code":"bad_request","message":"unexpected"}}"#
        };
        (self.expected, self.standing) = (expected, standing);
        self.to_action(response, server, &fields)
    }

    fn to_action(&self, response: &'static str, server: &str, request: &Fields) -> Action {
        let mut words = response.split_whitespace();
        let status = match words.next().unwrap() {
            "hang" => return Action::Hang,
            "close" => return Action::BreakOff,
            status => status.parse().unwrap(),
        };
        let fill = |text: &str| self.fill(&text.replace("<self>", &format!("<{server}>")));
        let (mut headers, mut body) = (BTreeMap::new(), String::new());
        for word in words {
            if let Some(name) = word.strip_prefix('!') {
                headers.remove(name);
            } else if let Some((name, value)) = word.split_once('=') {
                headers.insert(name, fill(value));
            } else {
                body = fill(word);
            }
        }
        let delay = headers.remove("after").map(|delay| to_duration(request.get(&delay).unwrap_or(&delay)));
        let answer = Action::Answer(status, headers.into_iter().collect(), body);
        match delay {
            Some(delay) => Action::Late(delay, Box::new(answer)),
            None => answer,
        }
    }
}

fn matches(pattern: &str, fields: &Fields, variables: &mut Fields) -> bool {
    if let Some(name) = pattern.strip_prefix('!') {
        return !fields.contains_key(name);
    }
    let Some(at) = pattern.find(['=', '~', '<', '>']) else { return fields.contains_key(pattern) };
    let (name, operator, wanted) = (&pattern[..at], &pattern[at..=at], &pattern[at + 1..]);
    let Some(value) = fields.get(name) else { return false };
    if wanted.starts_with('$') {
        let (variable, suffix) = wanted.split_at(2);
        let Some(text) = value.strip_suffix(suffix) else { return false };
        if !variables.values().any(|known| known == text) {
            variables.entry(variable.to_owned()).or_insert_with(|| text.to_owned());
        }
        return variables.get(variable).is_some_and(|known| known == text);
    }
    match operator {
        "=" => value == wanted,
        "<" => to_duration(value) < to_duration(wanted),
        ">" => to_duration(value) > to_duration(wanted),
        _ => value.contains(wanted),
    }
}

/// An address that accepts no connections. Its port stays bound, so that no other test gets it.
pub(crate) struct Unreachable {
    pub(crate) address: String,
    _socket: Option<TcpSocket>,
    _queue: Option<(TcpListener, [TcpStream; 2])>,
}

impl Unreachable {
    /// Refuses connections.
    pub(crate) fn nobody() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        Self { address: socket.local_addr().unwrap().to_string(), _socket: Some(socket), _queue: None }
    }

    /// Ignores connections, as Linux does while the listen queue is full.
    pub(crate) async fn deaf() -> Self {
        let Self { address, _socket: socket, .. } = Self::nobody();
        let listener = socket.unwrap().listen(1).unwrap();
        let queue = [TcpStream::connect(&address).await.unwrap(), TcpStream::connect(&address).await.unwrap()];
        Self { address, _socket: None, _queue: Some((listener, queue)) }
    }
}
