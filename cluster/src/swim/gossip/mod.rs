//! Dissemination of updates and user broadcasts over UDP.
//!
//! | module | contains |
//! |---|---|
//! | `packets` | building, sending and handling datagrams |
//! | `dissemination`, `updates` | the queues of what to piggyback on outgoing packets |
//! | `seal`, `seen` | packet encryption and replay detection |
//! | `buffers` | reusable packet buffers |

pub(crate) mod buffers;
pub(crate) mod dissemination;
pub(crate) mod packets;
pub(crate) mod seal;
pub(crate) mod seen;
pub(crate) mod updates;
