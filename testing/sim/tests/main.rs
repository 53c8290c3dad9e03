//! All tests of whole nodes, in one program: it is built faster than one for each file.
#![cfg(simulated)]

mod archive;
mod bad_blocks;
mod crash_points;
mod distance;
mod evidence;
mod heartbeats;
mod kept_versions;
mod late_uploads;
mod layouts;
mod lost_majority;
mod operator;
mod partial_failures;
mod paused_nodes;
mod rare_rules;
mod read_index;
mod rebuilds;
mod ring;
mod rollbacks;
mod seeds;
mod slow_disks;
mod starved;
mod stopped_raft;
mod two_clusters;
mod upgrades;
mod voters;
