//! `muster wait`

use std::num::NonZeroUsize;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use muster_client::api::Key;
use muster_client::api::cluster::MemberState;
use muster_client::api::health::{Code, Level};
use muster_client::api::quantity::Span;
use muster_client::{Client, Consistency};
use muster_common::flags;
use tokio::time::{Instant, sleep, timeout_at};

use crate::commands::configuration::value_as_text;
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::node;
use crate::output::{self, Format};

/// The default timeout of `muster wait`. It is long enough for gossip to declare a dead member failed, which usually
/// takes 6 s and at most 26 s.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The default timeout for `safe-to-stop`. It is long because the slots of a stopped node only start moving after five
/// minutes.
const SAFE_TO_STOP_TIMEOUT: Duration = Duration::from_secs(900);
/// The timeout of one check of the condition. It is short so that the state reported on timeout is recent.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of one `safe-to-stop` check.
const PROBE_TIMEOUT: Duration = muster_api::health::MAX_SAFE_TO_STOP_TIME.saturating_add(Duration::from_secs(5));
/// How often a long wait prints what it is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// The pause between checks.
const PAUSE: Duration = Duration::from_millis(100);

/// Wait until a condition of the cluster holds
///
/// Prints one line once the condition holds. On timeout, it prints the last state that it saw and exits with 4. It
/// exits with 3 if NODE is not a member, and with 5 if there is no leader or no node responds.
#[derive(Debug, Args)]
#[command(after_help = "Conditions:
  leader              a node leads
  leader=NODE         this node leads
  members=N           exactly N members are up
  voters=N            exactly N members vote, all of them are up, and one leads
  down=NODE           this member is down
  safe-to-stop        any one node may stop, and lose its disk; waits 15m by default
  safe-to-stop=NODE   this node may stop, and lose its disk, even if it is unhealthy
  key=KEY             the key exists
  key=KEY=VALUE       the key has this value

Examples:
  muster up & muster wait voters=3
  muster wait down=n3 --timeout 1m
  muster wait safe-to-stop && docker rm --force n1

A stopped node keeps its ring data for `replace-after`, 5m by default, unless a new node replaces it. `muster cluster \
retire` ends that wait.

`muster status ready` checks one node or registry without waiting.")]
pub(crate) struct Wait {
    /// What to wait for; see below
    condition: String,
}

#[derive(Debug)]
enum Condition {
    Leader(Option<String>),
    Members(usize),
    Voters(usize),
    Down(String),
    SafeToStop(Option<String>),
    Key(Key, Option<String>),
}

impl Wait {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let condition: Condition = self.condition.parse().map_err(|why: String| Failure::new(Status::Usage, why))?;
        let awaits_moves = matches!(condition, Condition::SafeToStop(_));
        let client = connect.build_client_with_timeout(if awaits_moves { PROBE_TIMEOUT } else { POLL_TIMEOUT })?;
        let max_wait = connect.timeout_or(if awaits_moves { SAFE_TO_STOP_TIMEOUT } else { DEFAULT_TIMEOUT });
        let mut next_report = Instant::now();
        let deadline = Instant::now() + max_wait;
        let mut last = if awaits_moves {
            Failure::new(
                Status::Unavailable,
                "the first check did not finish; a check takes 2 s or more if any node is unresponsive",
            )
        } else {
            Failure::new(Status::Unavailable, "no node responded")
        };
        // Poll until the condition holds. `last` keeps the latest failure, which is reported on timeout.
        let seen = loop {
            // A registry or a name server may need longer than one poll. The check reports their failures.
            if let Some(time) = (deadline - Instant::now()).checked_sub(2 * POLL_TIMEOUT) {
                let _: Result<_, _> = client.resolve(Some(time)).await;
            }
            // `timeout_at` alone would never interrupt a check that fails without waiting.
            let checked = if Instant::now() < deadline {
                timeout_at(deadline, condition.check(&client)).await.ok()
            } else {
                None
            };
            match checked {
                Some(Ok((true, seen))) => break seen,
                Some(Ok((false, seen))) => {
                    if awaits_moves && Instant::now() >= next_report {
                        next_report = Instant::now() + REPORT_INTERVAL;
                        output::print_to_stderr(&format!("muster: waiting: {seen}"));
                    }
                    last = Failure::new(Status::ConditionNotMet, seen);
                }
                Some(Err(failure)) if failure.is_usage_error() => return Err(failure),
                Some(Err(failure)) => last = failure,
                None => {
                    let mut context = format!("waited {} for {}", Span(max_wait), self.condition);
                    context.extend(explain_missing_nodes(&client).await.map(|why| format!("; {why}")));
                    return Err(last.with_context(&context));
                }
            }
            sleep(PAUSE).await;
        };
        match format {
            Format::Json => output::print_json(&serde_json::json!({ "condition": self.condition, "seen": seen }))?,
            Format::Plain | Format::Table => output::print_line(&seen)?,
        }
        Ok(())
    }
}

/// Returns why nodes cannot join a cluster that has a leader. Without a leader, the failed call has the reason.
async fn explain_missing_nodes(client: &Client) -> Option<String> {
    let status = tokio::time::timeout(POLL_TIMEOUT / 4, client.admin().status()).await.ok()?.ok()?;
    status.leader?;
    let causes = [Code::WRONG_ADDRESS, Code::PEER_UNREACHABLE, Code::PEER_OUTDATED, Code::OTHER_CLUSTER];
    let mut warnings = status.conditions.iter().filter(|it| causes.contains(&it.code));
    let problem = warnings
        .find(|it| it.level != Level::Note)
        .map(|it| format!("{}: {}. {}", status.name, it.what, it.advice.trim_end_matches('.')));
    problem.or(status.assembling)
}

impl Condition {
    /// Returns whether the condition holds, and a description of the observed state.
    async fn check(&self, client: &Client) -> Result<(bool, String), Failure> {
        let (holds, seen) = match self {
            Self::Leader(node) => {
                let wanted = match node {
                    Some(node) => Some(node::find_by_name_or_id(node, &client.admin().members().await?.members)?.id),
                    None => None,
                };
                let leader = client.admin().leader().await?;
                (wanted.is_none_or(|id| id == leader.id), format!("{} leads", leader.name))
            }
            Self::Members(number) => {
                let mut members = client.admin().members().await?.members;
                members.retain(|member| !is_down(member.state));
                let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
                let alive = output::format_count(names.len(), "member is up", "members are up");
                (names.len() == *number, format!("{alive}: {}", names.join(", ")))
            }
            Self::Voters(number) => {
                client.admin().leader().await?;
                let status = client.admin().status().await?;
                let names: Vec<&str> = status.voters.iter().map(|voter| voter.name.as_str()).collect();
                let vote = output::format_count(names.len(), "member votes", "members vote");
                let spare = status.failures_tolerated as usize;
                let tolerated = output::format_count(spare, "failure is tolerated", "failures are tolerated");
                // Require that the cluster tolerates as many failures as `number` voters should. It tolerates fewer
                // while a voter is down, or until the membership change is committed.
                let all_count = status.voter_failures_tolerated as usize == (number - 1) / 2;
                // A voter with a fault, such as a full disk, also lowers the fault tolerance. Accept that case, because
                // this condition only requires the voters to be alive.
                let voters = || status.voters.iter().filter_map(|voter| status.health_of(voter.id));
                let is_only_faulty = voters().all(|voter| voter.up) && voters().any(|voter| !voter.faults.is_empty());
                let complete = names.len() == *number && (all_count || is_only_faulty) && status.assembling.is_none();
                (complete, format!("{vote}: {}; {tolerated}", names.join(", ")))
            }
            Self::Down(node) => {
                let members = client.admin().members().await?.members;
                let member = node::find_by_name_or_id(node, &members)?;
                (is_down(member.state), format!("{} is {}", member.name, node::member_state_name(member.state)))
            }
            Self::SafeToStop(node) => {
                let check = match node {
                    Some(node) => {
                        client
                            .admin()
                            .safe_to_stop_node(
                                node::find_by_name_or_id(node, &client.admin().members().await?.members)?.id,
                            )
                            .await?
                    }
                    None => client.admin().safe_to_stop().await?,
                };
                (check.ok, check.message)
            }
            Self::Key(key, wanted) => match client.get(key).consistency(Consistency::Linearizable).await? {
                // The value may be a secret, and this output often goes into a log.
                Some(entry) => match wanted {
                    None => (true, format!("key {key} exists")),
                    Some(wanted) if [&entry.value[..], &value_as_text(&entry.value)].contains(&wanted.as_bytes()) => {
                        (true, format!("key {key} has the expected value"))
                    }
                    Some(_) => (false, format!("key {key} has another value")),
                },
                None => (false, format!("key {key} not found")),
            },
        };
        Ok((holds, output::escape_control_chars(&seen)))
    }
}

/// Returns whether a member is known to be down. A suspect member does not count, because it may still be alive.
fn is_down(state: MemberState) -> bool {
    matches!(state, MemberState::Failed | MemberState::Left)
}

impl FromStr for Condition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| flags::parse_positive_count::<NonZeroUsize>(text).map(NonZeroUsize::get);
        match text.split_once('=') {
            None if text == "leader" => Ok(Self::Leader(None)),
            None if text == "safe-to-stop" => Ok(Self::SafeToStop(None)),
            Some(("safe-to-stop", node)) if !node.is_empty() => Ok(Self::SafeToStop(Some(node.to_owned()))),
            Some(("leader", node)) if !node.is_empty() => Ok(Self::Leader(Some(node.to_owned()))),
            Some(("members", text)) => number(text).map(Self::Members),
            Some(("voters", text)) => number(text).map(Self::Voters),
            Some(("down", node)) if !node.is_empty() => Ok(Self::Down(node.to_owned())),
            Some(("key", pair)) => {
                let (key, value) = match pair.split_once('=') {
                    Some((key, value)) => (key, Some(value.to_owned())),
                    None => (pair, None),
                };
                Key::new(key).map(|key| Self::Key(key, value)).map_err(|error| error.to_string())
            }
            _ => Err("`muster wait --help` lists the conditions".to_owned()),
        }
        .map_err(|why| format!("invalid condition `{text}`: {why}"))
    }
}
