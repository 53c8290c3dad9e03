//! Moves one step of a large copy, such as hashing or fsyncing, to a thread of its own, so that the steps overlap.

use std::fs::File;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::{io, thread};

/// The number of items that may wait for the thread. A full queue blocks the sender.
const QUEUE_CAPACITY: usize = 4;

/// A thread that processes items in order. If the worker is dropped, the thread ends after the queued items.
#[derive(Debug)]
pub struct Worker<Item, State = ()> {
    queue: SyncSender<Item>,
    thread: io::Result<JoinHandle<io::Result<State>>>,
}

impl<Item: Send + 'static, State: Send + 'static> Worker<Item, State> {
    /// Starts a thread that calls `process` for each item, until a call fails.
    pub fn spawn(name: &str, mut state: State, process: fn(&mut State, Item) -> io::Result<()>) -> Self {
        let (queue, items) = sync_channel(QUEUE_CAPACITY);
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            for item in items {
                process(&mut state, item)?;
            }
            Ok(state)
        });
        Self { queue, thread }
    }

    /// Queues an item. Only [`Self::finish`] reports errors.
    pub fn send(&self, item: Item) {
        let _: Result<_, _> = self.queue.send(item);
    }

    /// Waits until all items are processed, and returns the final state.
    ///
    /// # Errors
    /// When an item has failed, or the thread could not be started.
    pub fn finish(self) -> io::Result<State> {
        drop(self.queue);
        self.thread?.join().unwrap_or_else(|_| Err(io::Error::other("a worker thread panicked")))
    }
}

impl Worker<File> {
    /// Starts a worker that fsyncs each file that it is sent.
    pub fn spawn_fsync() -> Self {
        Self::spawn("fsync", (), |(), file| file.sync_all())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_items_do_not_hide_a_failure() {
        let worker =
            Worker::spawn("test", (), |(), item| if item == 1 { Err(io::Error::other("one")) } else { Ok(()) });
        for item in 0..10 * QUEUE_CAPACITY {
            worker.send(item);
        }
        assert_eq!(worker.finish().unwrap_err().to_string(), "one");
    }
}
