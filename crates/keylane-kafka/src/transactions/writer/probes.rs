//! Finds the outputs that a topic never accepts.
//!
//! A broker refuses a whole batch, and does not name the message. Reading the topic's settings would
//! need another ACL, and its size limit applies after compression. So suspects are sent one at a
//! time, as *probes*, in a transaction that is always aborted.

use std::slice;
use std::sync::Arc;
use std::time::Instant;

use keylane_source::Output;

use super::{Failure, Flaw, Kind, Part, Writer, send};

/// The probes of one transaction. Each costs a round trip, and each transaction a new producer.
const PROBES_MAX: usize = 16;

/// The probes have failed for another reason, so nothing is known about their outputs.
struct Inconclusive;

impl Writer {
    /// Handles a batch that `topic` has refused. Afterwards, either the flawed outputs are rejected,
    /// or batches are smaller.
    pub(super) fn find_flawed(&mut self, topic: &str, flaw: Flaw, commits: &[&Part]) {
        let outputs = commits.iter().flat_map(|part| &part.outputs);
        let mut suspects: Vec<_> = outputs.filter(|output| output.topic() == topic).collect();
        match flaw {
            Flaw::TooLarge => {
                suspects.sort_unstable_by_key(|output| output.size());
                suspects.dedup_by_key(|output| output.size());
            }
            Flaw::NoKey => {
                suspects.retain(|output| output.key().is_none());
                suspects.truncate(1);
            }
        }
        match self.find_first_refused(&suspects, flaw) {
            Ok(Some(output)) => self.shared.rejections.add_flaw(flaw, output, Instant::now()),
            Ok(None) if flaw == Flaw::TooLarge => {
                let bytes = self.config.shrink_batches();
                log::info!("kafka: {topic} refuses large batches; batch.size is now {bytes}");
                self.producer = None;
            }
            Ok(None) | Err(Inconclusive) => {}
        }
    }

    /// Repeats the probes that a waiting message depends on, because a topic's settings can change.
    pub(super) fn recheck_flaws(&mut self) {
        for (flaw, sample) in self.shared.rejections.take_due_flaws() {
            match self.probe(&[&sample], flaw) {
                Ok(Some(_)) => self.shared.rejections.add_flaw(flaw, &sample, Instant::now()),
                Ok(None) => self.shared.rejections.remove_flaw(flaw, sample.topic()),
                Err(Inconclusive) => {}
            }
        }
    }

    /// Returns the first suspect that is refused, assuming that all later ones are refused too.
    fn find_first_refused<'a>(
        &mut self,
        mut suspects: &[&'a Output],
        flaw: Flaw,
    ) -> Result<Option<&'a Output>, Inconclusive> {
        let mut first = None;
        while !suspects.is_empty() {
            let groups = suspects.chunks(suspects.len().div_ceil(PROBES_MAX));
            let groups: Vec<_> = groups.filter_map(<[_]>::split_last).collect();
            let probes: Vec<_> = groups.iter().map(|(last, _)| **last).collect();
            let Some(index) = self.probe(&probes, flaw)? else { break };
            first = Some(probes[index]);
            suspects = groups[index].1;
        }
        Ok(first)
    }

    /// Sends the probes in turn, and returns the index of the first that is refused for `flaw`.
    fn probe(&mut self, probes: &[&Output], flaw: Flaw) -> Result<Option<usize>, Inconclusive> {
        self.begin().map_err(|_| Inconclusive)?;
        let producer = Arc::clone(self.producer.as_ref().expect("it has begun"));
        for (index, probe) in probes.iter().enumerate() {
            let sent = send(&producer, slice::from_ref(probe));
            if let Err(failure) = sent.and_then(|()| self.confirm_outputs(&producer)) {
                return match self.abort("probe an output", &failure).flaw {
                    Some((_, found)) if found == flaw => Ok(Some(index)),
                    _ => Err(Inconclusive),
                };
            }
        }
        self.abort("probe an output", &Failure::new(Kind::Transaction, "it is only a probe"));
        Ok(None)
    }
}
