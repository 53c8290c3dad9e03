//! The scenes with whole nodes.

use super::observer::Observer;
use super::recording::Recording;

/// With this seed, n1 leads first, and n3 leads after it.
const SEED: u64 = 1;

/// The leader dies, and the others elect a new one.
pub(super) fn election() -> Recording {
    let mut it = Observer::start(SEED, 3, &[]);
    it.say("n1 leads. It sends heartbeats to the others, so they know that it is alive.");
    it.record_heartbeats();
    it.record_heartbeats();
    it.cluster.stop(0, true);
    it.run_for(1);
    it.say("The machine of n1 loses its power. No message tells the others.");
    it.run_for(150);
    it.say("n2 and n3 receive no heartbeats any more. They wait a little, because n1 may only be slow.");
    it.until_sent("vote?");
    it.say("n3 has waited long enough. It becomes a candidate in term 2, and asks for votes.");
    it.until_sent("yes");
    it.say("n2 has not voted in term 2 yet, so it says yes.");
    it.until("a new leader", |it| it.leads(2));
    it.say("n3 has two of three votes: its own and that of n2. That is a majority, so it leads.");
    it.record_heartbeats();
    it.say("The cluster works again. If n1 returns, the others will tell it about term 2, and it will follow n3.");
    it.finish()
}

/// A client writes through a follower.
pub(super) fn write() -> Recording {
    let mut it = Observer::start(SEED, 3, &["client"]);
    it.say("A client writes the value green. It asks n3, which does not lead.");
    it.write(3, 2, "green");
    it.until_sent("write");
    it.say("n3 passes the write on to the leader, n1.");
    it.until_sent("entry 2");
    it.say("n1 appends it to its log as entry 2, and sends the entry to the others.");
    it.until_sent("stored");
    it.say("n2 and n3 store the entry, and say so.");
    it.until_sent("done");
    it.say("A majority has the entry now, so it is committed. n1 tells the others.");
    it.until_sent("done");
    it.say("n3 tells the client that the write is done. Every later leader will have it.");
    it.run_for(15);
    it.finish()
}

/// The network is cut between two groups of nodes, and repaired.
pub(super) fn partition() -> Recording {
    let mut it = Observer::start(SEED, 5, &["client A", "client B"]);
    it.say("n1 leads. Its heartbeats reach all other nodes.");
    it.record_heartbeats();
    it.cut(2);
    it.say("The network breaks between two groups. No message gets through.");
    it.record_heartbeats();
    it.say("Client A writes red. n1 does not know that it has lost the others, so it goes on as always.");
    it.write(5, 0, "red");
    it.until_sent("stored");
    it.say("Only n2 stores the entry. Two of five nodes are no majority. Red is not committed, and client A waits.");
    it.until_sent("vote?");
    it.say("The other group hears no leader. n3 becomes a candidate in term 2.");
    it.until_sent("yes");
    it.say("n3 gets two votes, and has its own. Three of five are a majority.");
    it.until("a new leader", |it| it.leads(2));
    it.say("n3 leads. Like every new leader, it begins with an empty entry, and sends its log.");
    it.until_sent("committed");
    it.run_for(50);
    it.say("Client B writes green on this side.");
    it.write(6, 3, "green");
    it.until_sent("stored");
    it.say("Three of five nodes store it, so it is committed.");
    it.until_sent("done");
    it.until_sent("done");
    it.run_for(50);
    it.say("Client A still waits. After two seconds, n1 gives up. It cannot know whether red will ever count.");
    it.until_sent("no answer");
    it.run_for(100);
    it.cut(0);
    it.say("The network works again. There are two leaders, but n3 has the higher term.");
    it.until_sent("term 2");
    it.say("n1 and n2 learn about term 2. So n1 does not lead any more.");
    it.until_sent("entries");
    it.say("n3 sends its log. It replaces red, which was never committed.");
    it.until_sent("stored");
    it.run_for(50);
    it.say("All five nodes have the same log. Client A can try again.");
    it.finish()
}
