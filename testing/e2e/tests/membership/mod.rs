//! Nodes find each other, join, leave and are replaced.

mod assembly;
mod bootstrap;
mod changes;
mod containers;
mod gossip;
mod growth;
mod lost_disk;
mod modes;
mod replacements;
mod replicas;
mod ring_growth;
mod two_clusters;
