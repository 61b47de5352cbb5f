//! The benchmark's messages, and the check of their copies.
//!
//! Messages are numbered from zero. The number determines the key and the input's queue and offset,
//! so the check needs only the next number of each key.

use crate::peers::timed::now_us;

/// A multiple of every number of queues, so that each key has one queue.
const KEYS: u64 = 10_000;
const PAYLOAD_BYTES: usize = 200;

pub(super) fn key(number: u64) -> String {
    format!("key-{}", number % KEYS)
}

pub(super) fn queue(number: u64, queues: u32) -> u32 {
    u32::try_from(number % u64::from(queues)).expect("it is below the number of queues")
}

/// Returns a payload with the message's number, and its send time or zero.
pub(super) fn payload(number: u64, sent_us: u64) -> Vec<u8> {
    let mut payload = [number, sent_us].map(u64::to_be_bytes).concat();
    payload.resize(PAYLOAD_BYTES, b'x');
    payload
}

/// Checks that each key's outputs are the copies of its first messages, in order.
pub(super) struct Check {
    /// The number of each key's next message.
    next: Vec<u64>,
    count: u64,
    repeats: u64,
    violation: Option<String>,
    /// The time from each stamped message's send until its copy was read.
    delays_us: Vec<u64>,
}

impl Check {
    pub(super) fn new() -> Self {
        let next = (0..KEYS).collect();
        Self { next, count: 0, repeats: 0, violation: None, delays_us: Vec::new() }
    }

    pub(super) fn on_output(&mut self, payload: &[u8]) {
        self.count += 1;
        let ([number, sent_us, ..], PAYLOAD_BYTES) = (payload.as_chunks().0, payload.len()) else {
            self.violation.get_or_insert(format!("an output has {} bytes", payload.len()));
            return;
        };
        let number = u64::from_be_bytes(*number);
        let next = &mut self.next[usize::try_from(number % KEYS).expect("there are few keys")];
        if number < *next {
            self.repeats += 1;
        } else if number == *next {
            *next += KEYS;
        } else if self.violation.is_none() {
            self.violation =
                Some(format!("the output of message {number} precedes that of {next}"));
        }
        if let sent_us @ 1.. = u64::from_be_bytes(*sent_us) {
            self.delays_us.push(now_us().saturating_sub(sent_us));
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn repeats(&self) -> u64 {
        self.repeats
    }

    pub(super) fn delays_us(&self) -> &[u64] {
        &self.delays_us
    }

    /// Fails if an output was out of order, or is missing although its message is committed.
    pub(super) fn verdict(&self, committed: &[u64]) -> Result<(), String> {
        if let Some(violation) = &self.violation {
            return Err(violation.clone());
        }
        let queues = committed.len() as u64;
        for (next, committed) in self.next.iter().zip(committed.iter().cycle()) {
            if next / queues < *committed {
                return Err(format!("message {next} is committed, but has no output"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(numbers: &[u64]) -> Check {
        let mut check = Check::new();
        for number in numbers {
            check.on_output(&payload(*number, 0));
        }
        check
    }

    #[test]
    fn gaps_reordering_and_repeats_are_found() {
        assert_eq!(checked(&[1, 0, 2, KEYS]).verdict(&[2, 1]), Ok(()));
        let missing = checked(&[1, 0, 2]).verdict(&[2, 2]);
        assert_eq!(missing.unwrap_err(), "message 3 is committed, but has no output");
        let reordered = checked(&[KEYS, 0]).verdict(&[0, 0]);
        assert_eq!(reordered.unwrap_err(), "the output of message 10000 precedes that of 0");
        assert_eq!(checked(&[0, 1, 0]).repeats(), 1);
    }
}
