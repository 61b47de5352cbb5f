//! Checks whether a topic still refuses an output, because its settings can change.
//!
//! Reading those settings would need another ACL. So the output is sent as a *probe*, in a
//! transaction that is always aborted.

use std::slice;
use std::sync::Arc;
use std::time::Instant;

use keylane_source::Output;

use super::{Failure, Kind, Writer, send};

/// The probe has failed for another reason, so nothing is known about its output.
struct Inconclusive;

impl Writer {
    /// Repeats the probes that a waiting message depends on.
    pub(super) fn recheck_flaws(&mut self) {
        for verdict in self.shared.rejections.take_due() {
            match self.is_refused(verdict.sample()) {
                Ok(true) => self.shared.rejections.add(verdict, Instant::now()),
                Ok(false) => self.shared.rejections.remove(&verdict),
                Err(Inconclusive) => {}
            }
        }
    }

    fn is_refused(&mut self, probe: &Output) -> Result<bool, Inconclusive> {
        self.begin().map_err(|_| Inconclusive)?;
        let producer = Arc::clone(self.producer.as_ref().expect("it has begun"));
        let sent = send(&producer, slice::from_ref(probe), 0);
        if let Err(failure) = sent.and_then(|()| self.confirm_outputs(&producer)) {
            let refusal = self.abort("probe an output", &failure);
            return if refusal.refused.is_empty() { Err(Inconclusive) } else { Ok(true) };
        }
        self.abort("probe an output", &Failure::new(Kind::Transaction, "it is only a probe"));
        Ok(false)
    }
}
