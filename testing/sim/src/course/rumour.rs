//! Records gossip: the news of one member reaches all others. Runs the production SWIM core in its own simulator.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::sim::{Latency, Observation, Sim, SimObserver};
use muster_cluster::swim::{Event, Input, Parameters};
use muster_sim_runtime::Millis;
use serde_json::json;

use super::recording::Recording;

/// With this seed, one message with news gets lost.
const SEED: u64 = 22;
const MEMBERS: usize = 14;
const NEWS: &[u8] = b"news";
/// How long each packet travels.
const FLIGHT: Duration = Duration::from_millis(60);

/// The packets with the news, and the members that have heard it.
#[derive(Debug, Default)]
struct Listener {
    packets: Vec<Packet>,
    heard: Vec<(Duration, usize)>,
}

#[derive(Debug)]
struct Packet {
    sent: Duration,
    from: usize,
    to: SocketAddr,
    lost: bool,
}

impl SimObserver for Listener {
    fn observe(&mut self, at: Duration, observation: &Observation<'_>) {
        match observation {
            Observation::Sent { host, to, bytes } if bytes.windows(NEWS.len()).any(|part| part == NEWS) => {
                self.packets.push(Packet { sent: at, from: *host, to: *to, lost: false });
            }
            // The network loses a packet at the moment when it is sent.
            Observation::Lost { host } => {
                let last = self.packets.last_mut().filter(|last| (last.sent, last.from) == (at, *host));
                last.into_iter().for_each(|last| last.lost = true);
            }
            Observation::EventEmitted { host, event: Event::Broadcast { .. } } => self.heard.push((at, *host)),
            _ => {}
        }
    }
}

/// Runs the scene.
pub(super) fn record() -> Recording {
    // Muster tells three members at a time. With one, the picture is clearer.
    let parameters = Parameters { gossip_fanout: 1, ..Parameters::LAN };
    let mut sim = Sim::new(parameters, SEED, Listener::default());
    sim.network.latency = Latency::Fixed(FLIGHT);
    sim.network.loss = 0.1;
    for _ in 0..MEMBERS {
        sim.add_next_host();
    }
    sim.start_as_cluster();
    sim.run(Duration::from_secs(5));
    let began = sim.time();
    sim.observer.heard.push((began, 0));
    sim.submit_request(0, Input::Broadcast(Bytes::from_static(NEWS))).expect("a running member");
    let limit = (Duration::from_secs(10), Duration::from_millis(1));
    assert!(sim.run_until(limit.0, limit.1, |sim| sim.observer.heard.len() == MEMBERS), "a member has not heard it");

    let time = |at: Duration| Millis::try_from((at - began).as_millis()).expect("a short scene");
    let mut recording = Recording::new((1..=MEMBERS).map(|member| format!("n{member}")), time(began + FLIGHT));
    recording.length = time(sim.time());
    let heard = &sim.observer.heard;
    for (at, host) in heard {
        recording.set(time(*at), *host, json!({ "role": "knows" }));
    }
    for Packet { sent, from, to, lost } in &sim.observer.packets {
        let to = sim.hosts().position(|host| host.address == *to).expect("a member");
        let arrives = *sent + FLIGHT;
        if arrives > sim.time() {
            continue;
        }
        let knows = heard.iter().any(|(at, host)| *host == to && *at < arrives);
        recording.send(time(*sent), (*from, to), if knows { "" } else { "news" }, *lost);
        if *lost && !knows {
            let text =
                format!("A message to n{} gets lost. That does no harm, because other nodes tell it as well.", to + 1);
            recording.say(time(*sent + FLIGHT * 2 / 3), &text);
        }
    }
    for (count, text) in [
        (1, "n1 has news. From time to time, each node that knows the news tells it to a random other one."),
        (2, "Two nodes know it, and both pass it on."),
        (4, "Four nodes know it. The more nodes know it, the faster it spreads."),
        (8, "Eight nodes know it. More and more messages reach a node that has heard it before."),
        (MEMBERS, "All nodes know it. No node had a list of those that were missing."),
    ] {
        recording.say(time(heard[count - 1].0), text);
    }
    recording
}
