//! A sink wrapper that changes each dead letter before it is stored.

use keylane::{Ack, DeadLetter, DeadLetterSink};

use super::Sink;

pub(crate) type Amend = Box<dyn Fn(&mut DeadLetter) + Send>;

/// Wraps a sink so that `amend` sees each letter first.
pub(crate) fn amended(sink: Sink, amend: Option<Amend>) -> Sink {
    match amend {
        Some(amend) => Sink(Box::new(Amended { sink, amend })),
        None => sink,
    }
}

struct Amended {
    sink: Sink,
    amend: Amend,
}

impl DeadLetterSink for Amended {
    fn send(&mut self, mut letter: DeadLetter, ack: Ack) {
        (self.amend)(&mut letter);
        self.sink.send(letter, ack);
    }

    fn topic(&self) -> Option<&str> {
        self.sink.topic()
    }

    fn close(&mut self) {
        self.sink.close();
    }
}
