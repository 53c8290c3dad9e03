//! Costs that grow with the age and the size of a store, compared with etcd or with another build.
//!
//! Each measurement uses up its store, so each round starts a new store with one node.

pub(crate) mod churn;
pub(crate) mod growth;
