//! Crashes and joins in clusters for which the Go library has no published figures.

use muster_cluster::swim::Parameters;

use crate::go::{Times, crash, join};
use crate::options::Options;
use crate::report::{Section, one};
use crate::statistics::mean;

const SIZES: [usize; 3] = [4_096, 8_192, 16_384];

pub(crate) fn measure(options: &Options) -> Section {
    let mut section = Section::new("The same beyond 2,048 members");
    let runs = options.runs(30).min(3);
    section.note(format!(
        "The same measurements as in the table of the Go library, which ends at 2,048 members with 30 to 33 periods \
         until all know of a crash. Means of {runs} runs. These are too few to show the variation."
    ));
    let lan = Parameters::LAN;
    let piggyback = Parameters { gossip_fanout: 0, ..lan };
    let mut rows = Vec::new();
    let mut wrong = 0;
    let mut missing = 0;
    for members in options.sizes(&SIZES) {
        let mut row = vec![members.to_string()];
        for parameters in [lan, piggyback] {
            let seeds = options.seed..options.seed + runs;
            let crashes: Vec<Times> = seeds.clone().map(|seed| crash(parameters, members, seed)).collect();
            let joins: Vec<Times> = seeds.map(|seed| join(parameters, members, seed)).collect();
            let of = |times: &[Times], what: fn(&Times) -> f64| one(mean(&times.iter().map(what).collect::<Vec<_>>()));
            row.extend([
                of(&crashes, |run| run.first),
                of(&crashes, |run| run.all),
                of(&joins, |run| run.median),
                of(&joins, |run| run.all),
            ]);
            wrong += crashes.iter().map(|run| run.wrong).sum::<u64>();
            missing += joins.iter().chain(&crashes).map(|run| run.missing).sum::<usize>();
        }
        println!("large: N = {members}: {}", row.join(" | "));
        rows.push(row);
    }
    section.table(
        &[
            "N",
            "lan: crash, first",
            "all",
            "join, median",
            "all",
            "piggyback: crash, first",
            "all",
            "join, median",
            "all",
        ],
        &rows,
    );
    section.goal(wrong == 0, format!("no live member was declared failed: {wrong} were"));
    section.goal(missing == 0, format!("all members learned of every crash and join: {missing} did not"));
    section
}
