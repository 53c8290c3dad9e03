//! Tests gossip without a store, with real processes. `testing/bench` contains the measurements.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

use std::time::Duration;

use muster_e2e::figures::figure;
use muster_e2e::gossip::Settings;
use muster_e2e::gossip::real::Agents;

/// Far longer than the two seconds or so that each step takes. The benchmark measures the speed.
const SOON: Duration = Duration::from_secs(20);

#[test]
#[ignore = "needs root"]
fn members_detect_crashes_and_tolerate_packet_loss() {
    let agents = Agents::start(env!("CARGO_BIN_EXE_gossip_agent").into(), 8, Settings::Lifeguard);
    let mut agents = agents.expect("this test needs root and network namespaces");
    let joined = agents.joined().unwrap();
    figure("8 processes see each other after", &format!("{} ms", joined.as_millis()));
    let deaths = agents.kill(2).unwrap();
    agents.revive(2).unwrap();
    assert_eq!(deaths.len(), 2);
    for death in deaths {
        figure("all members know of a death after", &format!("{} ms", death.known.as_millis()));
        assert!(death.suspected <= death.failed && death.failed <= death.known && death.known < SOON, "{death:?}");
        // A suspected member gets time to refute, so it must not be declared failed within the same protocol period.
        assert!(death.failed > Settings::Lifeguard.parameters().probe_interval, "{death:?}");
    }
    let (false_positives, dropped) = agents.lose(10, Duration::from_secs(3)).unwrap();
    figure("false accusations at 10 % packet loss", &format!("{false_positives:?}, {dropped} packets dropped"));
    assert_eq!(false_positives.failed, 0);
}
