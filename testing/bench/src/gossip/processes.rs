//! Compares gossip between real processes with the simulator. It needs root, `ip` and `nft`.

use std::env;
use std::time::Duration;

use muster_e2e::Process;
use muster_e2e::gossip::real::Agents;
use muster_e2e::gossip::{Detection, Settings};

use super::simulated::Members;
use crate::machine;
use crate::options::Options;
use crate::report::{Section, two};
use crate::statistics::{largest, mean, median};

const CONDITIONS: &str = "Each member is a process in its own network namespace. Gossip runs five times as fast as by \
     default, with a period of 200 ms. *Lifeguard* means all of its parts, *plain* none of them. The simulator has the \
     same settings.";

const BOTH: [Settings; 2] = [Settings::Lifeguard, Settings::Plain];

fn members(options: &Options) -> usize {
    if options.quick { 5 } else { 24 }
}

fn start(members: usize, settings: Settings) -> Agents {
    let program = env::current_exe().expect("this program has a file");
    Agents::start_with(program, &["agent"], members, settings).expect("this benchmark needs root, `ip` and `nft`")
}

pub(crate) fn deaths(options: &Options) -> Section {
    let members = members(options);
    let mut rows = Vec::new();
    for settings in BOTH {
        for victims in [1, 2] {
            let name = format!("{}, {victims} killed", settings.name());
            let mut agents = start(members, settings);
            let joins = vec![agents.joined().unwrap()];
            let mut deaths = Vec::new();
            for _ in 0..options.rounds(10) {
                deaths.extend(agents.kill(victims).unwrap());
                agents.revive(victims).unwrap();
            }
            rows.push(row(format!("{name}: real"), joins, &deaths));

            let mut joins = Vec::new();
            let mut deaths = Vec::new();
            for run in 0..options.rounds(100) {
                let mut simulated = Members::start(members, settings, options.seed + run);
                joins.push(simulated.joined());
                deaths.extend(simulated.kill(victims));
            }
            rows.push(row(format!("{name}: simulated"), joins, &deaths));
        }
    }
    let mut section = Section::new(&format!("Joins and deaths among {members} processes"));
    section.note(CONDITIONS);
    section.note(
        "A join lasts from the start of the last process until all members see each other. The other columns count \
         from the SIGKILL. Times are the median and the maximum in milliseconds.",
    );
    section.table(&["", "join", "first suspected", "first declared failed", "known by all"], &rows);
    section
}

fn row(name: String, joins: Vec<Duration>, deaths: &[Detection]) -> Vec<String> {
    let cell = |times: Vec<Duration>| {
        let millis: Vec<f64> = times.iter().map(|time| time.as_secs_f64() * 1e3).collect();
        format!("{:.0} / {:.0}", median(&millis), largest(&millis))
    };
    let column = |time: fn(&Detection) -> Duration| cell(deaths.iter().map(time).collect());
    vec![name, cell(joins), column(|death| death.suspected), column(|death| death.failed), column(|death| death.known)]
}

pub(crate) fn accuracy(options: &Options) -> Section {
    let members = members(options);
    let duration = options.duration(30);
    let mut rows = Vec::new();
    for (percent, loops) in [(0, 0), (10, 0), (30, 0), (0, 1), (0, 8)] {
        for settings in BOTH {
            let agents = start(members, settings);
            agents.joined().unwrap();
            let _loops: Vec<Process> = (0..loops * machine::cores()).map(|_| busy_loop()).collect();
            let (real, dropped) = agents.lose(percent, duration).unwrap();
            rows.push(vec![
                format!("{percent} % lost, {loops} busy loops per core, {}", settings.name()),
                dropped.to_string(),
                format!("{} / {}", real.suspected, real.failed),
                if loops == 0 { simulate_loss(options, settings, percent, duration) } else { "-".to_owned() },
            ]);
        }
    }
    let mut section = Section::new(&format!("False positives among {members} processes"));
    section.note(CONDITIONS);
    section.note(format!(
        "Each row takes {duration:?}, and counts each incarnation once. The processes lose UDP and TCP packets. The \
         simulator loses only datagrams, and its figures are means. `gossip/exhaustion` simulates busy processors."
    ));
    section.table(&["", "packets dropped", "suspected / declared failed", "simulated"], &rows);
    section
}

fn busy_loop() -> Process {
    let mut process = Process::new("loop", "sh".into(), ["-c", "while :; do :; done"].map(str::to_owned));
    process.spawn();
    process
}

fn simulate_loss(options: &Options, settings: Settings, percent: u32, duration: Duration) -> String {
    let mut suspected = Vec::new();
    let mut failed = Vec::new();
    for run in 0..options.rounds(20) {
        let mut simulated = Members::start(members(options), settings, options.seed + run);
        simulated.joined();
        let false_positives = simulated.lose(f64::from(percent) / 100.0, duration);
        suspected.push(false_positives.suspected as f64);
        failed.push(false_positives.failed as f64);
    }
    format!("{} / {}", two(mean(&suspected)), two(mean(&failed)))
}
