//! Reads the newest messages of a service's topics before it starts, without joining its group.

use std::fmt;
use std::ops::ControlFlow;
use std::time::Instant;

use keylane::{BoxError, Message, Position};

use super::reader::{self, Ranges, Reader};
use crate::Settings;
use crate::source::Subscription;

/// Reads a subscription from its newest messages towards older ones. An embedded log stays locked
/// until this is dropped.
pub struct Sampler {
    reader: Reader,
    /// The offsets that have not been read yet.
    unread: Ranges,
    is_new_group: bool,
    deadline: Instant,
}

impl Sampler {
    /// Looks up the offsets of the topics and of the group.
    ///
    /// # Errors
    ///
    /// The source's settings are invalid, a topic is missing, or the broker does not respond.
    pub fn open(mut settings: Settings, deadline: Instant) -> Result<Self, BoxError> {
        let mut subscription = Subscription::read(&mut settings)?;
        let broker = subscription.broker(&mut settings)?;
        let (topics, _) = broker.expand(&subscription, deadline);
        let mut reader = Reader::open(&*broker, deadline)?;
        let mut unread = Ranges::new();
        for topic in topics {
            unread.extend(reader.ranges(&topic)?);
        }
        let queues: Vec<_> = unread.iter().map(|(queue, _)| *queue).collect();
        let committed = reader.committed(&subscription.group.unwrap_or_default(), &queues)?;
        let is_new_group = committed.into_iter().flatten().all(|offset| offset == Position::ZERO);
        Ok(Self { reader, unread, is_new_group, deadline })
    }

    /// Returns whether the group has not finished any message of its topics.
    pub fn is_new_group(&self) -> bool {
        self.is_new_group
    }

    /// Passes about `limit` of the newest unread messages to `visit`, until the deadline. Returns
    /// whether all of them were read.
    ///
    /// # Errors
    ///
    /// The broker refuses to deliver them.
    pub fn read(
        &mut self,
        limit: u64,
        mut visit: impl FnMut(&Message) -> ControlFlow<()>,
    ) -> Result<bool, BoxError> {
        let newest = reader::newest(&self.unread, limit);
        for ((_, unread), (_, tail)) in self.unread.iter_mut().zip(&newest) {
            unread.end = tail.start;
        }
        let deadline = self.deadline;
        let is_complete = self.reader.read(&newest, &mut |message| {
            visit(&message)?;
            if Instant::now() < deadline {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        Ok(is_complete)
    }
}

impl fmt::Debug for Sampler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sampler").field("unread", &self.unread).finish_non_exhaustive()
    }
}
