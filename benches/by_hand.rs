//! Per-key ordering as one would write it by hand: keys hashed into bounded channels.

use std::hash::Hash;
use std::sync::mpsc::sync_channel;
use std::thread;

/// Handles the messages on `threads` threads, in order per key. It has no retries and no commits.
///
/// # Panics
///
/// If `handle` panics.
pub fn by_hand<K: Hash, M: Send>(
    threads: usize,
    capacity: usize,
    messages: impl Iterator<Item = (K, M)>,
    handle: impl Fn(M) + Sync,
) {
    let hasher = ahash::RandomState::new();
    thread::scope(|scope| {
        let spawn = |_| {
            let (sender, receiver) = sync_channel(capacity);
            scope.spawn(|| receiver.into_iter().for_each(&handle));
            sender
        };
        let senders: Vec<_> = (0..threads).map(spawn).collect();
        for (key, message) in messages {
            let shard = usize::try_from(hasher.hash_one(key) % threads as u64).expect("it fits");
            senders[shard].send(message).expect("its thread is running");
        }
    });
}
