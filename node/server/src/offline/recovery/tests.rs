use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::sync::mpsc;

use muster_replication::raft::offline::SKIPPED_REVISIONS;
use muster_replication::raft::types::{Batch, LogId, Membership, Node, NodeId, Payload, StoredMembership, Vote};
use muster_store::log::{Callback, LogRecord};
use muster_store::model::{ClusterOperation, Command, Operation, Position, Put};
use muster_store::state::{StateChange, StateEntry};

use super::*;

const OLD: Uuid = Uuid::from_u128(100);
const OTHERS: [Uuid; 2] = [Uuid::from_u128(2), Uuid::from_u128(3)];
/// Entries 0 to 1 are memberships, the others a put each; up to 8 they are applied.
const LAST: Position = Position { term: 3, index: 12 };

fn lock(dir: &Path) -> LockedDir {
    LockedDir::lock_without_anchor(dir).unwrap()
}

fn open_storage(dir: &Path) -> Result<Storage, RecoveryError> {
    super::open_storage(&lock(dir))
}

fn is_recovery_unfinished(dir: &Path) -> bool {
    dir.join(RECOVERY_MARKER).exists()
}

fn done(ask: impl FnOnce(Callback)) {
    let (sender, answer) = mpsc::channel();
    ask(Box::new(move |result| sender.send(result).unwrap()));
    answer.recv().unwrap().unwrap();
}

fn payload(index: u64, me: Uuid) -> Payload {
    let voters: &[Uuid] = if index == 0 { &[me] } else { &[me, OTHERS[0], OTHERS[1]] };
    if index < 2 {
        let ids: BTreeSet<NodeId> = voters.iter().copied().map(NodeId).collect();
        let nodes: BTreeMap<NodeId, Node> = ids.iter().map(|id| (*id, Node { name: "n".to_owned() })).collect();
        return Payload::Membership(Membership::new(vec![ids], nodes).unwrap());
    }
    let operation = Operation::from(Put::new(format!("k{index}"), "v"));
    Payload::Normal(Batch::new(0, vec![operation.into()]))
}

/// A data dir of one of three voters, and its id.
fn filled() -> (tempfile::TempDir, Uuid) {
    let dir = tempfile::tempdir().unwrap();
    let storage = open_storage(dir.path()).unwrap();
    let mut identity = Identity::open(dir.path(), false).unwrap();
    identity.set_cluster_name("muster").unwrap();
    let me = identity.id();
    storage.set_cluster_id(OLD).unwrap();
    let mut records = Vec::new();
    for index in 0..=LAST.index {
        let position = Position { index, ..LAST };
        let payload = payload(index, me);
        records.push(LogRecord { position, payload: postcard::to_vec(&payload).unwrap().into() });
        let change = match payload {
            Payload::Membership(membership) => {
                let stored = StoredMembership::new(Some(LogId::new_term_index(position.term, index)), membership);
                StateChange::Membership(postcard::to_vec(&stored).unwrap().into())
            }
            Payload::Normal(command) => StateChange::Writes { log_time_ms: 0, writes: command.writes },
            Payload::Blank => StateChange::Nothing,
        };
        if index <= 8 {
            storage.state().apply(&[StateEntry { position, change }]).unwrap();
        }
    }
    let vote = postcard::to_vec(&Vote::new_committed(3, NodeId(OTHERS[0]))).unwrap();
    done(|done| storage.log().save_vote(vote.into(), done));
    done(|done| storage.log().append(records, done).unwrap());
    fs::write(dir.path().join("witness"), b"whatever it was").unwrap();
    (dir, me)
}

fn recover(confirm: Option<Uuid>) -> Recover {
    Recover { confirm, replace: true, ..Recover::default() }
}

/// All of the log that a node would go on with.
fn log_of(dir: &Path) -> Vec<(Position, Payload)> {
    let storage = open_storage(dir).unwrap();
    let records = storage.log().read(0, u64::MAX, u64::MAX).unwrap();
    records.into_iter().map(|record| (record.position, postcard::from_bytes(&record.payload).unwrap())).collect()
}

/// The disk of the only voter of another cluster, that lacks nothing which was there.
fn check(dir: &Path, me: Uuid) {
    assert!(!is_recovery_unfinished(dir) && !dir.join("witness").exists());
    let identity = Identity::open(dir, true).unwrap();
    assert_ne!(identity.id(), me);
    assert_eq!(identity.predecessor().unwrap().clusters, BTreeSet::from([OLD]));
    {
        assert!(storage::read_cluster_id(dir).unwrap().is_some_and(|id| id != OLD));
        let found = read_disk_contents(dir).unwrap();
        assert_eq!(found.voters.keys().copied().collect::<Vec<_>>(), [identity.id()]);
        assert_eq!((found.replaced_clusters, found.term, found.unapplied_writes), (BTreeSet::from([OLD]), 4, 4));
    }
    let log = log_of(dir);
    for (at, (position, entry)) in log.iter().take(13).enumerate() {
        assert_eq!((position.term, position.index), (3, at as u64));
        assert_eq!(*entry, payload(at as u64, me));
    }
    assert_eq!(log.len(), 15);
    assert_eq!([log[13].0, log[14].0], [13, 14].map(|index| Position { term: 4, index }));
    let Payload::Normal(last) = &log[14].1 else { panic!("{:?}", log[14]) };
    let skip = Command::Cluster(ClusterOperation::SkipRevisions { count: SKIPPED_REVISIONS });
    assert!(last.writes.iter().any(|write| write.command == skip), "{:?}", last.writes);
}

#[test]
fn a_recovery_needs_a_purpose() {
    let (dir, _) = filled();
    let refused = run_recover_command(dir.path(), &Recover { replace: false, ..recover(Some(OLD)) });
    assert!(matches!(refused, Err(RecoveryError::NoPurpose)), "{refused:?}");
    assert_eq!(open_storage(dir.path()).unwrap().cluster_id(), Some(OLD));
}

#[test]
fn a_look_shows_what_survived_and_changes_nothing() {
    let (dir, me) = filled();
    let before = log_of(dir.path());
    let text = run_recover_command(dir.path(), &recover(None)).unwrap();
    for part in [
        format!("{OLD} (named muster)"),
        format!("n {me} (this node)"),
        "entry 12 of term 3".to_owned(),
        "applied up to entry 8".to_owned(),
        "8 is applied, and 4 further writes".to_owned(),
        format!("--replace --confirm {OLD}"),
        "PERMANENTLY LOST".to_owned(),
        "2 of the 3 voters".to_owned(),
    ] {
        assert!(text.contains(&part), "`{part}` is not in\n{text}");
    }
    assert_eq!(log_of(dir.path()), before);
    assert_eq!(Identity::open(dir.path(), true).unwrap().id(), me);
    assert_eq!(open_storage(dir.path()).unwrap().cluster_id(), Some(OLD));
}

#[test]
fn the_survivor_becomes_the_only_voter_of_another_cluster_and_keeps_all_that_it_has() {
    let (dir, me) = filled();
    let told = run_recover_command(dir.path(), &recover(Some(OLD))).unwrap();
    assert!(told.contains("Done.") && told.contains("empty data directories"), "{told}");
    check(dir.path(), me);
    // Once more: nothing to do, whether it is asked for the old cluster or for the new one.
    let again = run_recover_command(dir.path(), &recover(Some(OLD))).unwrap();
    assert!(again.contains("already done"), "{again}");
    let now = open_storage(dir.path()).unwrap().cluster_id();
    assert!(matches!(run_recover_command(dir.path(), &recover(now)), Err(RecoveryError::NotNeeded)));
    assert!(run_recover_command(dir.path(), &recover(None)).unwrap().contains("needs no recovery"));
    check(dir.path(), me);
}

#[test]
fn wherever_a_crash_stops_it_the_next_start_does_the_rest() {
    for steps in 0..=5 {
        let (dir, me) = filled();
        let plan = {
            let plan = plan_new_cluster(&read_disk_contents(dir.path()).unwrap(), OLD, me);
            let storage = open_storage(dir.path()).unwrap();
            plan.write(dir.path()).unwrap();
            let how = plan.to_recovery_entries();
            match steps {
                0 => {}
                1 => {
                    let vote = postcard::to_vec(&Vote::new(plan.term, NodeId(plan.node))).unwrap();
                    done(|done| storage.log().save_vote(vote.into(), done));
                }
                2 => {
                    // The first entry of the two.
                    let half = postcard::to_vec(&payload(0, plan.node)).unwrap().into();
                    done(|done| {
                        storage.log().append(vec![LogRecord { position: how.at, payload: half }], done).unwrap()
                    });
                }
                _ => offline::force_single_voter(&storage, &how).unwrap(),
            }
            if steps >= 4 {
                Identity::open(dir.path(), true).unwrap().reset_for_recovery(plan.node, OLD, false).unwrap();
            }
            if steps >= 5 {
                fs::remove_file(dir.path().join("witness")).unwrap();
                storage.replace_cluster_id(plan.from, plan.to).unwrap();
            }
            plan
        };
        assert!(is_recovery_unfinished(dir.path()));
        finish_interrupted_recovery(&lock(dir.path())).unwrap();
        check(dir.path(), me);
        assert_eq!(Identity::open(dir.path(), true).unwrap().id(), plan.node);
        assert_eq!(open_storage(dir.path()).unwrap().cluster_id(), Some(plan.to));
    }
}

#[test]
fn the_command_finishes_what_was_interrupted_as_well() {
    let (dir, me) = filled();
    plan_new_cluster(&read_disk_contents(dir.path()).unwrap(), OLD, me).write(dir.path()).unwrap();
    let preview = run_recover_command(dir.path(), &recover(None)).unwrap_err().to_string();
    assert!(preview.contains("interrupted") && is_recovery_unfinished(dir.path()), "{preview}");
    let told = run_recover_command(dir.path(), &recover(Some(OLD))).unwrap();
    assert!(told.contains("interrupted") && told.contains("Done."), "{told}");
    check(dir.path(), me);
}

#[test]
fn what_is_no_survivor_or_may_not_be_alone_is_refused_and_left_as_it_is() {
    let empty = tempfile::tempdir().unwrap();
    assert!(matches!(
        run_recover_command(empty.path(), &recover(None)),
        Err(RecoveryError::Refused(DirError::Refused(_, DirRefusal::NoData)))
    ));
    assert_eq!(fs::read_dir(empty.path()).unwrap().count(), 0);

    let fresh = tempfile::tempdir().unwrap();
    drop(open_storage(fresh.path()).unwrap());
    Identity::open(fresh.path(), false).unwrap();
    assert!(matches!(
        run_recover_command(fresh.path(), &recover(None)),
        Err(RecoveryError::Refused(DirError::Refused(_, DirRefusal::NoCluster)))
    ));

    let (dir, me) = filled();
    let before = log_of(dir.path());
    let running = open_storage(dir.path()).unwrap();
    let locked = run_recover_command(dir.path(), &recover(Some(OLD))).unwrap_err().to_string();
    assert!(locked.contains("another process uses this data dir"), "{locked}");
    drop(running);
    let other = run_recover_command(dir.path(), &recover(Some(Uuid::from_u128(9)))).unwrap_err().to_string();
    assert!(other.contains("nothing was changed"), "{other}");

    let member = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = member.local_addr().unwrap().to_string();
    Identity::open(dir.path(), true).unwrap().set_peer_addresses(vec![at.clone()]).unwrap();
    assert!(
        run_recover_command(dir.path(), &recover(None)).unwrap().contains(&format!("A PROCESS IS LISTENING at {at}"))
    );
    let reached = run_recover_command(dir.path(), &recover(Some(OLD))).unwrap_err().to_string();
    assert!(reached.contains(&at) && reached.contains("nothing was changed"), "{reached}");
    assert_eq!(log_of(dir.path()), before);
    assert_eq!(Identity::open(dir.path(), true).unwrap().id(), me);
    run_recover_command(dir.path(), &Recover { even_if_reached: true, ..recover(Some(OLD)) }).unwrap();
    check(dir.path(), me);
}

#[test]
fn a_note_of_a_newer_release_is_refused() {
    let (dir, _) = filled();
    fs::write(dir.path().join("recovering"), r#"{"version":3,"and":"more"}"#).unwrap();
    let refused = finish_interrupted_recovery(&lock(dir.path())).unwrap_err().to_string();
    assert!(refused.contains("newer release"), "{refused}");
    assert!(is_recovery_unfinished(dir.path()));
}

/// Flips a bit in the entry that writes `key`.
fn corrupt_entry(dir: &Path, key: &str) {
    let path = dir.join("log/0000000001.seg");
    let mut bytes = fs::read(&path).unwrap();
    let key = [&[key.len() as u8], key.as_bytes()].concat();
    let offset = bytes.windows(key.len()).position(|bytes| bytes == key).unwrap();
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_corrupt_entry_is_purged_only_if_the_state_is_intact() {
    let (dir, _) = filled();
    corrupt_entry(dir.path(), "k4");
    // Only a full check of the table notices an additional byte before its trailer.
    let table = dir.path().join("state/1/tables/0");
    let intact = fs::read(&table).unwrap();
    let trailer = intact.len() - 38;
    fs::write(&table, [&intact[..trailer], &[0], &intact[trailer..]].concat()).unwrap();
    assert!(open_storage(dir.path()).unwrap_err().to_string().contains("muster-node recover"));
    fs::write(&table, intact).unwrap();
    assert!(log_of(dir.path()).iter().map(|(position, _)| position.index).eq(5..=12));
}

#[test]
fn an_interrupted_salvage_ends_in_a_new_cluster() {
    for (steps, keep_later_entries) in [(0, false), (1, true), (2, false)] {
        let (dir, _) = filled();
        let dir = dir.path();
        corrupt_entry(dir, "k10");
        let text = run_recover_command(dir, &recover(None)).unwrap();
        assert!(text.contains("LOST  entry 10,") && text.contains("LOST  2 intact entries"), "{text}");

        let corrupt = muster_store::integrity::salvage::Salvage::inspect(dir).unwrap();
        salvage::begin(dir, OLD, &corrupt, &Recover { keep_later_entries, ..Recover::default() }).unwrap();
        let plan = Plan::read(dir).unwrap();
        match steps {
            0 => {}
            1 => fs::rename(dir.join("log"), dir.join(format!("set-aside-{}-original/log", plan.to))).unwrap(),
            _ => plan.salvage.unwrap().execute(dir, plan.to).unwrap(),
        }
        run_recover_command(dir, &recover(Some(OLD))).unwrap();
        let found = read_disk_contents(dir).unwrap();
        let storage = open_storage(dir).unwrap();
        assert_eq!((storage.cluster_id(), found.voters.len()), (Some(plan.to), 1));
        assert_eq!(found.unapplied_writes, if keep_later_entries { 3 } else { 1 });
    }
}

#[test]
fn a_log_without_its_control_file_is_salvaged() {
    let (dir, _) = filled();
    fs::remove_file(dir.path().join("log/control")).unwrap();
    let text = run_recover_command(dir.path(), &recover(Some(OLD))).unwrap();
    assert!(text.contains("kept  4 intact entries") && text.contains("cannot tell"), "{text}");
    assert_eq!(read_disk_contents(dir.path()).unwrap().unapplied_writes, 4);
}
