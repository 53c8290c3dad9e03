//! Anti-entropy: state exchanges over streams, which repair whatever gossip missed.
//!
//! | module | contains |
//! |---|---|
//! | `exchange` | the paged exchange of the full state, which a new member uses to join |
//! | `differences` | the digest-based exchange of only the rows that differ |
//! | `merge` | incremental merging of received frames |

pub(crate) mod differences;
pub(crate) mod exchange;
pub(crate) mod merge;
