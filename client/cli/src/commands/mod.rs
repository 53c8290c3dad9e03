//! The commands, with one module for each. The directories group them by topic.

pub(crate) mod backups;
pub(crate) mod cluster;
pub(crate) mod configuration;
pub(crate) mod coordination;
pub(crate) mod data;
pub(crate) mod monitoring;
pub(crate) mod overwrite;
pub(crate) mod security;
pub(crate) mod tools;
