//! One function for each exercise. It plays a scenario, and checks the nodes' responses.

use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;

use crate::cluster::{Cluster, at_once, within};

/// The idea behind the exercise, or what the judge saw and a hint.
type Verdict = Result<&'static str, String>;

pub type Exercise = fn(&mut Cluster) -> Verdict;

pub const EXERCISES: [(&str, Exercise); 23] = [
    ("1.1", list_keys),
    ("1.2", count_with_a_lock),
    ("2.1", stop_a_node),
    ("2.2", notice_a_death_sooner),
    ("3.1", copy_the_data_first),
    ("3.2", wait_for_the_next_leader),
    ("4.1", find_the_majority),
    ("4.2", keep_what_was_sent),
    ("5.1", vote_twice),
    ("5.2", vote_for_an_up_to_date_node),
    ("6.1", count_with_a_log),
    ("6.2", keep_what_was_confirmed),
    ("7.1", lose_a_disk),
    ("7.2", notice_a_corrupt_disk),
    ("8.1", read_the_latest),
    ("8.2", remember_what_is_committed),
    ("8.3", send_what_is_missing),
    ("9.1", ask_another_voter),
    ("9.2", leave),
    ("10.1", stand_in),
    ("10.2", survive_a_wrong_clock),
    ("11.1", merge_siblings),
    ("11.2", count_without_a_leader),
];

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];

fn expect(fact: bool, observation: impl Into<String>, hint: &str) -> Result<(), String> {
    if fact { Ok(()) } else { Err(format!("{}\nHint: {hint}", observation.into())) }
}

fn list_keys(store: &mut Cluster) -> Verdict {
    store.start(&["n1"]);
    store.put("n1", "/kv/shape", "round");
    store.put("n1", "/kv/colour", "blue");
    let keys = store.get("n1", "/kv");
    expect(
        keys == "colour\nshape",
        format!("The server has the keys `colour` and `shape`, and answered `{keys}`."),
        "compare `request.path` with `/kv` before the server looks for a key in it.",
    )?;
    Ok("A request is only text, and the server decides what it means.")
}

fn count_with_a_lock(store: &mut Cluster) -> Verdict {
    store.start(&["n1"]);
    println!("# Eight clients add 1, 25 times each: they read the value, and write it back.");
    at_once(&["n1"; 8], 25, |name| {
        let visits = store.send(name, "GET", "/kv/visits", "").parse().unwrap_or(0) + 1;
        store.send(name, "PUT", "/kv/visits", &visits.to_string());
    });
    store.get("n1", "/kv/visits");
    println!("# Without lost writes, that would be 200. Now the clients send `POST /add/visits`, 500 times each.");
    store.put("n1", "/kv/visits", "0");
    at_once(&["n1"; 8], 500, |name| drop(store.send(name, "POST", "/add/visits", "")));
    let visits = store.get("n1", "/kv/visits");
    expect(
        visits == "4000",
        format!("The clients added 1 four thousand times, and the value is `{visits}`."),
        "read the value, add 1 and store it, all while you hold the lock. A missing value counts as 0.",
    )?;
    Ok("No client can come between the reading and the writing, because both happen under one lock.")
}

fn stop_a_node(store: &mut Cluster) -> Verdict {
    store.start(&["n1", "n2"]);
    store.post("n1", "/stop", "");
    expect(store.ends("n1"), "`n1` still runs.", "`std::process::exit(0)` ends the program.")?;
    let nodes = store.get("registry", "/nodes");
    expect(
        !nodes.contains("n1"),
        "`n1` has ended, and the registry still lists it.",
        "the registry needs a request that removes a node, such as `DELETE /nodes/n1`. `n1` sends it before it ends.",
    )?;
    Ok("A node that stops on purpose can say so, and only a crash needs the timeout.")
}

fn notice_a_death_sooner(store: &mut Cluster) -> Verdict {
    store.start(&["n1", "n2"]);
    store.kill("n1");
    let is_listed = |name| store.send("registry", "GET", "/nodes", "").contains(name);
    expect(
        within(1.2, || !is_listed("n1")),
        "More than a second after its death, the registry still lists `n1`.",
        "`SILENCE` in `src/registry.rs` is the timeout.",
    )?;
    println!("# The registry has noticed in time. Now `n2` is busy three times, for 0.4 seconds each.");
    for _ in 0..3 {
        store.pause("n2");
        let is_lost = within(0.4, || !is_listed("n2"));
        store.resume("n2");
        expect(
            !is_lost && !within(0.2, || !is_listed("n2")),
            "`n2` is alive, and vanished from the list for a moment.",
            "its reports are too infrequent for the new timeout. See `run` in `src/node.rs`.",
        )?;
    }
    Ok("A shorter timeout needs more messages, or live nodes count as dead.")
}

fn copy_the_data_first(store: &mut Cluster) -> Verdict {
    store.start(&["n1", "n2"]);
    store.leader(&["n1", "n2"]);
    store.put("n1", "/kv/colour", "blue");
    store.start(&["n3"]);
    store.leader(&VOTERS);
    let colour = store.get("n3", "/kv/colour");
    expect(
        colour == "blue",
        format!("`n3` leads, and answered `{colour}`. The other nodes have `blue`."),
        "before `n3` sends its first heartbeat, it can get the nodes from the registry, and the data from one of them.",
    )?;
    Ok("A node must know what the others know before it leads.")
}

fn wait_for_the_next_leader(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    store.leader(&VOTERS);
    store.kill("n3");
    let response = store.put("n1", "/kv/colour", "green");
    expect(
        response == "done",
        format!("The leader had just died, and `n1` answered `{response}`."),
        "in `write`, `n1` can wait for a tick and try again. After some ticks, it follows another leader.",
    )?;
    Ok("The nodes need time to notice a death, and a retry hides that from the client.")
}

fn find_the_majority(store: &mut Cluster) -> Verdict {
    store.start(&["n1"]);
    expect(
        store.put("n1", "/kv/colour", "red") != "done",
        "`n1` is alone, and answered `done`.",
        "a node that has just started knows only itself. It must not take changes alone.",
    )?;
    store.start(&["n2", "n3"]);
    store.leader(&VOTERS);
    store.kill("n1");
    let response = store.put("n3", "/kv/colour", "blue");
    expect(
        response == "done",
        format!("Two of three nodes run, and the leader answered `{response}`."),
        "with three nodes, the majority is two.",
    )?;
    store.start(&["n1", "n4", "n5"]);
    store.leader(&["n1", "n2", "n3", "n4", "n5"]);
    VOTERS.iter().for_each(|name| store.kill(name));
    println!("# For two seconds, a client tries to write to `n5`.");
    expect(
        !within(2.0, || store.send("n5", "PUT", "/kv/colour", "red") == "done"),
        "Only two of five nodes run, and `n5` answered `done`. Perhaps the other three follow another leader.",
        "the majority is more than half of all nodes that this node knows. Dead nodes count, too.",
    )?;
    Ok("A majority is more than half of all nodes, not of those that answer.")
}

fn keep_what_was_sent(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    store.leader(&VOTERS);
    store.put("n3", "/kv/colour", "blue");
    // The leader waits for only one node. At the other one, `green` could overtake `blue`.
    store.wait_for_colour(&VOTERS, "blue");
    store.pause("n1");
    store.pause("n2");
    let response = store.put("n3", "/kv/colour", "green");
    expect(
        response != "done",
        "`n3` answered `done` without a majority.",
        "it cannot promise that the change counts.",
    )?;
    store.resume("n1");
    store.resume("n2");
    let colours = store.wait_for_colour(&VOTERS, "green");
    expect(
        colours == ["green"; 3],
        format!("`n1`, `n2` and `n3` have the colours {}.", colours.join(", ")),
        "`n1` and `n2` got the message late. The leader has sent it, so it should store the change, too.",
    )?;
    Ok("A leader cannot take back what it has sent, so it keeps the change, too.")
}

fn vote_twice(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    store.leader(&VOTERS);
    let term = store.status("n1")["term"].as_u64().unwrap_or(0) + 1;
    println!("# Two candidates ask `n1` for its vote in term {term}.");
    store.post("n1", &format!("/vote/{term}"), "");
    let second = store.post("n1", &format!("/vote/{term}"), "");
    expect(
        second == "yes",
        format!("`n1` answered the second one `{second}`. For this experiment, it should vote for both."),
        "find the rule for *once in each term* in `handle`, and make an exception for `n1`.",
    )?;
    println!("# `n2` and `n3` campaign at the same moment, until both win.");
    let mut leaders = Vec::new();
    let both_lead = within(10.0, || {
        at_once(&["n2", "n3"], 1, |name| drop(store.send(name, "POST", "/campaign", "")));
        leaders = ["n2", "n3"].map(|name| store.status(name)).to_vec();
        leaders[0]["term"] == leaders[1]["term"] && leaders.iter().all(|status| status["leader"] == status["name"])
    });
    expect(both_lead, "They never led in the same term.", "`n1` must vote for both, and `n2` and `n3` as before.")?;
    leaders.iter().for_each(|status| println!("{status}"));
    Ok("With two leaders in one term, no node can tell whose messages are old.")
}

fn vote_for_an_up_to_date_node(store: &mut Cluster) -> Verdict {
    store.start(&["n1", "n2"]);
    store.leader(&["n1", "n2"]);
    store.put("n1", "/kv/colour", "blue");
    store.start(&["n3"]);
    store.leader(&VOTERS);
    for _ in 0..3 {
        store.post("n3", "/campaign", "");
        expect(
            store.status("n3")["leader"] != "n3",
            "`n3` has missed a change, and the others elected it. Now the leader has no colour.",
            "let each node count its changes. A candidate sends its count, and a voter with a higher one refuses.",
        )?;
    }
    store.leader(&["n1", "n2"]);
    Ok("A majority has each change, so a candidate without it finds no majority.")
}

fn count_with_a_log(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    let leader = store.leader(&VOTERS);
    println!("# Each node has a client that adds 1, and does so 20 times.");
    at_once(&VOTERS, 20, |name| drop(store.send(name, "POST", "/add/visits", "")));
    let visits = store.get(leader, "/kv/visits");
    expect(
        visits == "60",
        format!("The clients added 1 sixty times, and the value is `{visits}`."),
        "only the leader may add. It must count the entries at the end of its log, even if no majority has them yet.",
    )?;
    Ok("The log puts all changes in one order, and each builds on the one before it.")
}

fn keep_what_was_confirmed(store: &mut Cluster) -> Verdict {
    store.start(&["n1"]);
    println!("# We play the leaders. The second message of the first leader is older than its first one, and late.");
    let entry = |term, value| json!({"term": term, "key": "colour", "value": value});
    let (blue, green, red, white) = (entry(100, "blue"), entry(100, "green"), entry(200, "red"), entry(300, "white"));
    for (term, entries, expected, hint) in [
        (100, json!([blue, green]), json!([blue, green]), "a node takes the log of its leader."),
        (
            100,
            json!([blue]),
            json!([blue, green]),
            "the node need not change anything if its log begins with the leader's.",
        ),
        (200, json!([blue, red]), json!([blue, red]), "where the logs differ, the leader is right."),
        (300, json!([white]), json!([white]), "the log of a new leader can be shorter, and still the leader is right."),
    ] {
        store.post("n1", &format!("/append/{term}/n2"), &entries.to_string());
        let log = store.status("n1")["log"].take();
        expect(log == expected, format!("`n1` should have the log {expected}, and has {log}."), hint)?;
    }
    Ok("Messages can overtake each other, so a node must see which ones are old.")
}

fn lose_a_disk(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    let leader = store.leader(&VOTERS);
    let others: Vec<_> = VOTERS.into_iter().filter(|name| *name != leader).collect();
    let (late, broken) = (others[0], others[1]);
    store.put(leader, "/kv/colour", "blue");
    store.wait_for_colour(&[late], "blue");
    store.kill(late);
    store.put(leader, "/kv/colour", "green");
    println!("# `{leader}` and `{broken}` are a majority, and have `green`. Now `{broken}` loses its disk.");
    store.kill(leader);
    store.kill(broken);
    store.lose_disk(broken);
    store.start(&[late, broken]);
    println!("# `{late}` campaigns.");
    let is_elected = within(1.0, || {
        store.send(late, "POST", "/campaign", "");
        store.status(late)["leader"] == late
    });
    expect(
        !is_elected,
        format!("`{broken}` voted for `{late}`, which lacks `green`. But the client was told that `green` is done."),
        "a node without entries may have lost them. It should not vote for a candidate that has some.",
    )?;
    store.start(&[leader]);
    store.post(leader, "/campaign", "");
    store.leader(&VOTERS);
    store.get(leader, "/kv/colour");
    Ok("A voter confirms that the candidate lacks nothing, and a node that has lost its disk cannot.")
}

fn notice_a_corrupt_disk(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    store.leader(&VOTERS);
    store.put("n1", "/kv/colour", "blue");
    store.wait_for_colour(&["n3"], "blue");
    VOTERS.iter().for_each(|name| store.kill(name));
    store.corrupt_disk("n3", "blue", "glue");
    store.spawn("n3");
    expect(
        store.ends("n3"),
        format!("`n3` runs, and answers `{}`.", store.send("n3", "GET", "/kv/colour", "")),
        "`save` can write a hash of the text before the text itself, and `open` can compare it.",
    )?;
    println!("# `n3` has noticed it. The other two have intact files.");
    store.start(&["n1", "n2"]);
    store.leader(&["n1", "n2"]);
    let colour = store.get("n1", "/kv/colour");
    expect(colour == "blue", format!("`n1` answered `{colour}`."), "an intact file must still be read.")?;
    Ok("A node that stops can be replaced, but a wrong value can spread.")
}

fn read_the_latest(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    let old = store.leader(&VOTERS);
    let others: Vec<_> = VOTERS.into_iter().filter(|name| *name != old).collect();
    store.put(others[0], "/kv/colour", "blue");
    let colour = store.get(others[0], "/latest/colour");
    expect(
        colour == "blue",
        format!("`{}` answered `{colour}` instead of `blue`.", others[0]),
        "a node that does not lead forwards the request to the leader, like a write.",
    )?;
    store.pause(old);
    println!("# A client asks `{old}` for the latest colour, and has to wait.");
    let colour = thread::scope(|scope| {
        let colour = scope.spawn(|| store.get(old, "/latest/colour"));
        store.leader(&others);
        store.put(others[0], "/kv/colour", "green");
        store.resume(old);
        colour.join().unwrap()
    });
    expect(
        colour != "blue",
        format!("`{old}` woke up, and answered `blue`. The others had changed the colour to `green` before."),
        "only a majority can tell a node that it still leads. Let it commit an empty entry before it reads.",
    )?;
    Ok("No leader can know alone that it still leads, so it needs a majority to read, too.")
}

fn remember_what_is_committed(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    let leader = store.leader(&VOTERS);
    store.put(leader, "/kv/colour", "blue");
    VOTERS.iter().filter(|name| **name != leader).for_each(|name| store.kill(name));
    store.put(leader, "/kv/colour", "red");
    store.kill(leader);
    store.start(&[leader]);
    let colour = store.get(leader, "/kv/colour");
    expect(
        colour != "red",
        format!("`{leader}` answered `red`, although no other node has that entry."),
        "not all entries on the disk are committed. The node must also save how many are.",
    )?;
    expect(
        colour == "blue",
        format!("`{leader}` runs alone, and answered `{colour}`. It knew that `blue` was committed, and forgot it."),
        "move `committed` from `State` to `Log`. Then each `save` includes it.",
    )?;
    Ok("A committed entry stays committed, so the number on the disk may be old, but never too high.")
}

fn send_what_is_missing(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    let leader = store.leader(&VOTERS);
    let others: Vec<_> = VOTERS.into_iter().filter(|name| *name != leader).collect();
    println!("# A client writes 50 values of 2,000 letters.");
    for key in 0..50 {
        store.send(leader, "PUT", &format!("/kv/{key}"), &"x".repeat(2000));
    }
    let bytes = store.count_bytes(others[0], 3.0);
    expect(
        bytes < 100_000,
        format!("In three seconds without a change, a node got {bytes} bytes from `{leader}`."),
        "the leader can remember how many entries each node has confirmed in this term, and send only later ones.",
    )?;
    let have_same_log = |store: &Cluster| {
        within(8.0, || {
            let logs = VOTERS.map(|name| store.status(name)["log"].take());
            logs[0].is_array() && logs.iter().all(|log| *log == logs[0])
        })
    };
    println!("# That is {bytes} bytes in three seconds. Now `{}` loses its disk.", others[0]);
    store.kill(others[0]);
    store.lose_disk(others[0]);
    store.start(&[others[0]]);
    expect(
        have_same_log(store),
        format!("`{}` has not got the entries back that it had confirmed before.", others[0]),
        "a node that lacks earlier entries must say so. Then the leader sends everything again.",
    )?;
    println!("# `{leader}` gets a change that no other node has. Then the others elect a new leader.");
    others.iter().for_each(|name| store.kill(name));
    store.put(leader, "/kv/colour", "red");
    store.kill(leader);
    store.start(&others);
    store.leader(&others);
    store.put(others[0], "/kv/colour", "green");
    store.start(&[leader]);
    expect(
        have_same_log(store),
        format!("`{leader}` still has an entry that the new leader does not have."),
        "a new leader does not know what the others have. So it begins with the whole log.",
    )?;
    Ok("The leader must know what each node has, and must notice when it is wrong about that.")
}

fn ask_another_voter(store: &mut Cluster) -> Verdict {
    store.start(&["n1", "n2", "n3", "n4"]);
    store.leader(&VOTERS);
    store.put("n4", "/kv/colour", "blue");
    store.wait_for_colour(&VOTERS, "blue");
    store.kill("n1");
    let colour = store.get("n4", "/kv/colour");
    expect(
        colour == "blue",
        format!("`n1` had just died, and `n4` answered `{colour}`. `n2` and `n3` have the colour."),
        "in `handle`, `n4` forwards the request to the first voter in its list. If that fails, it can try another.",
    )?;
    Ok("Gossip is always a little old, so a node must be ready to ask another one.")
}

fn leave(store: &mut Cluster) -> Verdict {
    store.start(&["n1", "n2", "n3", "n4"]);
    let old_news = store.send("n1", "POST", "/gossip", "{}");
    store.post("n4", "/stop", "");
    expect(store.ends("n4"), "`n4` still runs.", "`std::process::exit(0)` ends the program.")?;
    let lists_n4 = |name| store.send(name, "GET", "/nodes", "").contains("n4");
    for name in VOTERS {
        expect(
            !lists_n4(name),
            format!("`n4` has ended, and `{name}` still lists it."),
            "add a mark to `Member`, such as `left: bool`. Before `n4` ends, it sends all others news with that mark.",
        )?;
    }
    println!("# A node has not heard that `n4` left. It tells `n1` what it knows.");
    store.send("n1", "POST", "/gossip", &old_news);
    expect(
        !lists_n4("n1"),
        "`n1` lists `n4` again.",
        "do not remove `n4` from the members. Keep it with a mark, so that the mark wins against older news.",
    )?;
    store.start(&["n4"]);
    Ok("Others repeat what they know, so a departure must be news, too.")
}

fn stand_in(store: &mut Cluster) -> Verdict {
    store.start(&["n1", "n2", "n3", "n4", "n5"]);
    store.put("n1", "/d/cart", "milk");
    let owners = store.get("n1", "/owners/cart");
    let dead: Vec<_> = owners.split(' ').skip(1).collect();
    dead.iter().for_each(|name| store.kill(name));
    let alive = ["n1", "n2", "n3"].into_iter().find(|name| !dead.contains(name)).unwrap();
    within(5.0, || dead.iter().all(|name| !store.send(alive, "GET", "/nodes", "").contains(name)));
    println!("# `{alive}` has noticed that two of the owners are dead.");
    let response = store.put(alive, "/d/cart", "milk,eggs");
    expect(
        response == "done",
        format!("Three of five nodes run, and `{alive}` answered `{response}`."),
        "let only live nodes have positions on the ring. Then others become owners.",
    )?;
    Ok("Other nodes can replace dead owners, but if those are only cut off, both sides take writes.")
}

fn survive_a_wrong_clock(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    println!("# The clock of a node is an hour ahead. It takes a write, and sends it to all owners.");
    let time = (UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(3600)).as_millis();
    let record = format!(r#"{{"time":{time},"value":"milk"}}"#);
    VOTERS.iter().for_each(|name| drop(store.post(name, "/copy/cart", &record)));
    store.put("n1", "/d/cart", "milk,eggs");
    let cart = store.get("n1", "/d/cart");
    expect(
        cart == "milk,eggs",
        format!("`n1` said `done` to `milk,eggs`, and the cart still has `{cart}`. For an hour, all writes are lost."),
        "before a write, ask a quorum for its records. The new time must be later than theirs, even by a slow clock.",
    )?;
    Ok("The order of writes counts, and for that, a number that only grows is better than a clock.")
}

fn merge_siblings(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    store.put("n1", "/d/cart", "milk");
    let cart = store.get("n2", "/d/cart");
    let seen = cart.lines().next().unwrap_or_default();
    store.put("n2", &format!("/d/cart/{seen}"), "milk,eggs");
    store.put("n3", &format!("/d/cart/{seen}"), "milk,bread");
    let cart = store.get("n1", "/d/cart");
    let values: Vec<_> = cart.lines().skip(1).collect();
    let mut items: Vec<_> = values.iter().flat_map(|value| value.split(',')).collect();
    items.sort();
    expect(
        values.len() == 1 && items == ["bread", "eggs", "milk"],
        format!("The cart should have one line with milk, eggs and bread. It has: {}.", values.join(" and ")),
        "in `GET /d/KEY`, put the items of all values into a `BTreeSet`.",
    )?;
    Ok("A store that knows what its values mean can merge them.")
}

fn count_without_a_leader(store: &mut Cluster) -> Verdict {
    store.start(&VOTERS);
    println!("# Each node has a client that writes to `page`, and does so 20 times.");
    at_once(&VOTERS, 20, |name| drop(store.send(name, "PUT", "/d/page", "hello")));
    let writes = store.get("n1", "/count/page");
    expect(
        writes != "not found",
        "`n1` does not know the path `/count/page`.",
        "`handle` in `src/node.rs` must pass `count` to `handle_ring` in `src/ring.rs`, which must answer it.",
    )?;
    expect(
        writes == "60",
        format!("The clients wrote 60 times, and `n1` answered `{writes}`."),
        "each owner numbers the writes that it takes. `seen` has the highest number of each owner.",
    )?;
    Ok("Each owner counts for itself, so the sum needs neither a lock nor a leader.")
}
