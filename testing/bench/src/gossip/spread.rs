//! Repeats the table of the Go library `membership`: how long a crash and a join take to become known.

use muster_cluster::swim::Parameters;
use rand::RngExt;

use super::foca;
use super::group::{Group, after, group, observe};
use crate::chart::{Chart, Line};
use crate::options::Options;
use crate::report::{Section, one};
use crate::statistics::{largest, mean, median};

const SIZES: [usize; 12] = [8, 16, 32, 64, 128, 256, 512, 1_024, 2_048, 4_096, 8_192, 16_384];

/// The published figures: members, first detection, known by all; as text and as numbers.
const CRASH: [(usize, &str, &str, f64, f64); 8] = [
    (8, "8.3", "10.2", 8.3, 10.2),
    (16, "10.5", "12.6", 10.5, 12.6),
    (64, "14.5", "17.9", 14.5, 17.9),
    (128, "16.5", "20.5", 16.5, 20.5),
    (256, "18.5", "22.5", 18.5, 22.5),
    (512, "-", "26.3", f64::NAN, 26.3),
    (1_024, "-", "27 to 28", f64::NAN, 27.0),
    (2_048, "-", "30 to 33", f64::NAN, 30.0),
];

/// The published figures for joins: members, known by the median member, known by all.
const JOIN: [(usize, f64, f64); 4] = [(8, 2.9, 3.7), (64, 4.6, 6.4), (256, 5.2, 7.2), (512, 6.1, 8.4)];

/// The result of a run, in periods.
pub(crate) struct Times {
    pub(crate) first: f64,
    pub(crate) median: f64,
    pub(crate) all: f64,
    /// Members that never learned of it.
    pub(crate) missing: usize,
    /// How often a live member was declared failed.
    pub(crate) wrong: u64,
}

pub(crate) fn measure(options: &Options) -> Section {
    let mut section = Section::new("Crashes and joins, compared with the Go library `membership`");
    section.note(
        "Mean times in protocol periods. For a crash at a random moment: until the first and the last member \
         declare the crashed one failed. For a join through a known member: until the median and the last member \
         know of it. The Go library sends no gossip packets of its own, and its members run in lock step. `lan` is \
         Muster as shipped: 1 s, suspicion time-out 4 log10(N + 1) periods once confirmed, gossip to three members \
         every 200 ms. `piggyback` is the same without gossip packets, like the Go library. `foca` 2.0 runs in the \
         same simulator with its own `new_lan`, which sends gossip packets as well.",
    );
    let lan = Parameters::LAN;
    let piggyback = Parameters { gossip_fanout: 0, ..lan };
    crashes(options, &mut section, lan, piggyback);
    joins(options, &mut section, lan, piggyback);
    section
}

fn runs_for(options: &Options, members: usize) -> u64 {
    options.rounds(match members {
        0..=128 => 100,
        129..=512 => 30,
        513..=2_048 => 10,
        _ => 3,
    })
}

/// Describes a row in which Muster is not faster than the published figures.
fn not_faster(name: &str, members: usize, ours: (f64, f64), published: (f64, f64)) -> Option<String> {
    let [a, b, c, d] = [ours.0, ours.1, published.0, published.1].map(one);
    let slower = ours.0 >= published.0 || ours.1 >= published.1;
    slower.then(|| format!("{name} at N = {members}: {a} and {b} against {c} and {d}"))
}

fn check(section: &mut Section, missed: &[String]) {
    let except = if missed.is_empty() { String::new() } else { format!(", except {}", missed.join("; ")) };
    section.check(missed.is_empty(), format!("faster than the Go library in every row{except}"));
}

fn crashes(options: &Options, section: &mut Section, lan: Parameters, piggyback: Parameters) {
    let mut rows = Vec::new();
    let mut lines = [Vec::new(), Vec::new(), Vec::new(), Vec::new(), Vec::new()];
    let mut wrong = 0;
    let mut missing = 0;
    let mut missed = Vec::new();
    for members in options.sizes(&SIZES) {
        let seeds = options.seed..options.seed + runs_for(options, members);
        let ours: Vec<Times> = seeds.clone().map(|seed| crash(lan, members, seed)).collect();
        let plain: Vec<Times> = seeds.clone().map(|seed| crash(piggyback, members, seed)).collect();
        let peers: Vec<Times> = if members <= foca::MAX_MEMBERS {
            seeds.clone().map(|seed| foca::crash(members, seed)).collect()
        } else {
            Vec::new()
        };
        let of = |times: &[Times], what: fn(&Times) -> f64| mean(&times.iter().map(what).collect::<Vec<_>>());
        let published = CRASH.iter().find(|row| row.0 == members);
        for (name, times) in [("lan", &ours), ("piggyback", &plain)] {
            wrong += times.iter().map(|run| run.wrong).sum::<u64>();
            missing += times.iter().map(|run| run.missing).sum::<usize>();
            let ours = (of(times, |run| run.first), of(times, |run| run.all));
            missed.extend(published.and_then(|row| not_faster(name, members, ours, (row.3, row.4))));
        }
        let n = members as f64;
        lines[0].push((n, of(&ours, |run| run.first)));
        lines[1].push((n, of(&ours, |run| run.all)));
        lines[2].push((n, of(&plain, |run| run.all)));
        lines[3].push((n, of(&peers, |run| run.all)));
        lines[4].extend(published.map(|row| (n, row.4)));
        rows.push(vec![
            members.to_string(),
            one(of(&ours, |run| run.first)),
            one(of(&ours, |run| run.all)),
            one(of(&plain, |run| run.first)),
            one(of(&plain, |run| run.all)),
            published.map_or("-", |row| row.1).to_owned(),
            published.map_or("-", |row| row.2).to_owned(),
            one(of(&peers, |run| run.first)),
            one(of(&peers, |run| run.all)),
            ours.len().to_string(),
        ]);
        eprintln!("spread: crash, N = {members} done");
    }
    section.note("**A crash**:");
    section.table(
        &["N", "lan: first", "all", "piggyback: first", "all", "Go: first", "all", "foca: first", "all", "runs"],
        &rows,
    );
    check(section, &missed);
    section.check(wrong == 0, format!("no live member was declared failed: {wrong} were"));
    section.check(missing == 0, format!("all members learned of every crash: {missing} did not"));
    let names = ["Muster lan: first", "Muster lan: all", "Muster piggyback: all", "foca: all", "Go library: all"];
    section.chart(Chart {
        file: "papers-crash.svg",
        title: "A crash is known".to_owned(),
        axes: ["members", "periods"],
        lines: names
            .iter()
            .zip(lines)
            .map(|(name, points)| Line::new(name, points, name.contains("foca") || name.contains("Go")))
            .collect(),
    });
}

fn joins(options: &Options, section: &mut Section, lan: Parameters, piggyback: Parameters) {
    let mut rows = Vec::new();
    let mut missing = [0, 0, 0];
    let mut missed = Vec::new();
    for members in options.sizes(&SIZES) {
        let seeds = options.seed..options.seed + runs_for(options, members);
        let ours: Vec<Times> = seeds.clone().map(|seed| join(lan, members, seed)).collect();
        let plain: Vec<Times> = seeds.clone().map(|seed| join(piggyback, members, seed)).collect();
        let peers: Vec<Times> = if members <= foca::MAX_MEMBERS {
            seeds.clone().map(|seed| foca::join(members, seed)).collect()
        } else {
            Vec::new()
        };
        for (count, times) in missing.iter_mut().zip([&ours, &plain, &peers]) {
            *count += times.iter().map(|run| run.missing).sum::<usize>();
        }
        let of = |times: &[Times], what: fn(&Times) -> f64| mean(&times.iter().map(what).collect::<Vec<_>>());
        let published = JOIN.iter().find(|row| row.0 == members);
        for (name, times) in [("lan", &ours), ("piggyback", &plain)] {
            let ours = (of(times, |run| run.median), of(times, |run| run.all));
            missed.extend(published.and_then(|row| not_faster(name, members, ours, (row.1, row.2))));
        }
        rows.push(vec![
            members.to_string(),
            one(of(&ours, |run| run.median)),
            one(of(&ours, |run| run.all)),
            one(of(&plain, |run| run.median)),
            one(of(&plain, |run| run.all)),
            published.map_or("-".to_owned(), |row| one(row.1)),
            published.map_or("-".to_owned(), |row| one(row.2)),
            one(of(&peers, |run| run.median)),
            one(of(&peers, |run| run.all)),
        ]);
        eprintln!("spread: join, N = {members} done");
    }
    section.note("**A join**:");
    section.table(
        &["N", "lan: median", "all", "piggyback: median", "all", "Go: median", "all", "foca: median", "all"],
        &rows,
    );
    check(section, &missed);
    section.note(format!(
        "Members that did not know of a join after 60 periods: {} with `lan`, {} with `piggyback`, {} with foca. \
         Without list sync, 1 to 2 % of the Go library's joins never reached all members.",
        missing[0], missing[1], missing[2]
    ));
}

fn crash(parameters: Parameters, members: usize, seed: u64) -> Times {
    let period = parameters.probe_interval;
    let mut sim = group(parameters, members, seed);
    let moment = sim.rng().random_range(2.0..3.0);
    sim.run(period.mul_f64(moment));
    let dead = sim.rng().random_range(0..members);
    let crashed = sim.time();
    sim.crash(dead);
    observe(&mut sim, dead);
    sim.run_until(200 * period, period, |sim| sim.observer.failed.len() == members - 1);
    let id = sim.host(dead).id;
    let wrong = sim.observer.given_up.iter().filter(|((_, accused), _)| *accused != id).map(|(_, times)| times).sum();
    times(&after(&sim.observer.failed, crashed, period), members - 1, wrong)
}

fn join(parameters: Parameters, members: usize, seed: u64) -> Times {
    let period = parameters.probe_interval;
    let mut sim: Group = group(parameters, members - 1, seed);
    let moment = sim.rng().random_range(2.0..3.0);
    sim.run(period.mul_f64(moment));
    let guide = sim.rng().random_range(0..members - 1);
    let seeds = vec![sim.host(guide).address];
    let host = sim.add_next_host();
    let begun = sim.time();
    observe(&mut sim, host);
    sim.start(host, seeds);
    sim.run_until(60 * period, period, |sim| sim.observer.joined.len() == members - 1);
    times(&after(&sim.observer.joined, begun, period), members - 1, 0)
}

pub(crate) fn times(all: &[f64], expected: usize, wrong: u64) -> Times {
    Times {
        first: all.iter().copied().fold(f64::INFINITY, f64::min),
        median: median(all),
        all: largest(all),
        missing: expected - all.len(),
        wrong,
    }
}
