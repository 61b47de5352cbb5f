//! Checks the promise about invalid messages: a process gives up at most one burst of them, plus a
//! tenth of its successes. The same holds for each topic.

pub(crate) const TOPICS: usize = 2;

/// The counts of one process.
#[derive(Debug)]
pub(crate) struct Allowance {
    burst: usize,
    successes: [usize; TOPICS],
    given_up: [usize; TOPICS],
}

impl Allowance {
    pub(crate) fn new(burst: usize) -> Self {
        Self { burst, successes: [0; TOPICS], given_up: [0; TOPICS] }
    }

    pub(crate) fn record_success(&mut self, topic: usize) {
        self.successes[topic] += 1;
    }

    /// Records that a message is given up as invalid, and checks the promise.
    pub(crate) fn spend(&mut self, topic: usize) -> Result<(), String> {
        self.given_up[topic] += 1;
        let of_topic = (self.given_up[topic], self.successes[topic]);
        let of_process = (self.given_up.iter().sum(), self.successes.iter().sum());
        for (given_up, successes) in [of_topic, of_process] {
            if given_up > self.burst + successes / 10 {
                return Err(format!(
                    "{given_up} are given up as invalid, beside {successes} successes"
                ));
            }
        }
        Ok(())
    }
}
