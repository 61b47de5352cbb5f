//! A wrapper for a dead-letter sink that records each stored letter.

use keylane_source::{Ack, DeadLetter, DeadLetterSink};

use super::Recorder;
use crate::guarantee::Outcome;

/// Wraps a dead-letter sink. A letter that the sink acknowledges is recorded as
/// [dead-lettered](Outcome::DeadLettered) before the engine sees the acknowledgement.
#[derive(Debug)]
pub struct RecordedSink<S> {
    sink: S,
    recorder: Recorder,
}

impl<S: DeadLetterSink> RecordedSink<S> {
    /// Wraps the sink with this recorder.
    pub fn new(sink: S, recorder: &Recorder) -> Self {
        Self { sink, recorder: recorder.clone() }
    }
}

impl<S: DeadLetterSink> DeadLetterSink for RecordedSink<S> {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        let later = self.recorder.later(&letter.message);
        let recorded = Ack::new(move |result| match result {
            Ok(()) => {
                later.settle(Outcome::DeadLettered);
                ack.done();
            }
            Err(error) => ack.failed(error),
        });
        self.sink.send(letter, recorded);
    }

    fn topic(&self) -> Option<&str> {
        self.sink.topic()
    }

    fn close(&mut self) {
        self.sink.close();
    }
}
