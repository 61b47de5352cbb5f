//! How a source reports the problems that do not keep it from working.

use std::fmt;
use std::sync::{Arc, OnceLock};

/// The kind of a [`SourceProblem`]. It decides the problem's severity in the consumer's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Hazard {
    /// The group commits past messages that were probably meant for the listener.
    SkippedMessages,
    /// The broker has no message at some offsets, because of compaction or damage.
    MissingMessages,
    /// Producers now send keys to other queues, so their order may break.
    KeysMoved,
    /// A setting limits the throughput.
    Throughput,
    /// The source works only in part, or its group is misconfigured. While such a condition lasts,
    /// a source that otherwise works has the status [`Impaired`](crate::SourceStatus::Impaired).
    Impairment,
}

/// What has happened to a [`SourceProblem`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProblemChange {
    /// A condition has begun, and lasts until it has [`Ended`](Self::Ended). The text says what is
    /// wrong, and what an operator can do.
    Began(String),
    /// The condition has ended.
    Ended,
    /// Something has happened once. Health lists the text for ten minutes.
    Occurred(String),
}

/// A report about a problem, which its kind and subject identify.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SourceProblem {
    /// The kind.
    pub hazard: Hazard,
    /// What the problem concerns, such as a topic. Reports with the same subject are combined.
    pub subject: String,
    /// What has happened.
    pub change: ProblemChange,
}

type Receiver = Arc<dyn Fn(SourceProblem) + Send + Sync>;

/// Passes a source's problems to the consumer, which logs them and lists them in its health. It can
/// be cloned, and used on any thread.
///
/// A source gets one in [`Preparation::problems`](crate::Preparation::problems). If the source's
/// parts need a reporter earlier, it creates a default one, and [connects](Self::connect) it then.
///
/// ```
/// use keylane_source::{Hazard, ProblemChange, ProblemReporter};
///
/// let own = ProblemReporter::default();
/// let (sender, receiver) = std::sync::mpsc::channel();
/// own.connect(&ProblemReporter::new(move |problem| drop(sender.send(problem))));
///
/// let text = "orders has grown from 2 to 4 partitions".to_owned();
/// own.report(Hazard::KeysMoved, "orders", ProblemChange::Occurred(text));
/// assert_eq!(receiver.recv()?.subject, "orders");
/// # Ok::<(), std::sync::mpsc::RecvError>(())
/// ```
#[derive(Clone, Default)]
pub struct ProblemReporter(Arc<OnceLock<Receiver>>);

impl ProblemReporter {
    /// Creates a reporter that calls `receive`, which must not block.
    pub fn new(receive: impl Fn(SourceProblem) + Send + Sync + 'static) -> Self {
        Self(Arc::new(OnceLock::from(Arc::new(receive) as Receiver)))
    }

    /// Sends the later reports of this default reporter and its clones where `other` sends its own.
    /// Until then, they are dropped.
    pub fn connect(&self, other: &Self) {
        if let Some(receiver) = other.0.get() {
            self.0.get_or_init(|| Arc::clone(receiver));
        }
    }

    /// Reports a change of a problem.
    pub fn report(&self, hazard: Hazard, subject: impl fmt::Display, change: ProblemChange) {
        if let Some(receive) = self.0.get() {
            receive(SourceProblem { hazard, subject: subject.to_string(), change });
        }
    }
}

impl fmt::Debug for ProblemReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProblemReporter")
    }
}
