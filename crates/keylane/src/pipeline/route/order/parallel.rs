//! Runs `route_by` for the messages of a fetch on a thread pool, before they are admitted in order.

use std::iter::Peekable;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::vec::IntoIter;

use bytes::Bytes;
use keylane_source::{Message, Offset};
use rayon::ThreadPool;
use rayon::prelude::*;

use crate::config::RouteBy;
use crate::pipeline::shared::user_code::panic_text;
use crate::text::error_chain;

/// The minimum number of messages for which waking the routing pool is worthwhile.
const MESSAGES_MIN: usize = 8;

/// The result of `route_by`: a message's routing key if it has one, or an error description.
pub(super) type Routed = Result<Option<Bytes>, String>;

/// A message's routing result, and the name of its tenant.
type Labels = (Routed, Option<Bytes>);

/// Calls the user's `route_by` function. An error or a panic becomes an `Err`, so that the message
/// can still be sent to a shard.
pub(super) fn route(route_by: &RouteBy, message: &Message) -> Routed {
    let describe =
        |error: crate::BoxError| format!("the routing function failed: {}", error_chain(&*error));
    catch_unwind(AssertUnwindSafe(|| route_by(message).map_err(describe))).unwrap_or_else(|panic| {
        Err(format!("the routing function panicked: {}", panic_text(panic)))
    })
}

/// The precomputed routing results for a queue's next messages, in offset order.
#[derive(Debug)]
pub(crate) struct RoutedAhead(Peekable<IntoIter<(Offset, Labels)>>);

impl Default for RoutedAhead {
    fn default() -> Self {
        Self(IntoIter::default().peekable())
    }
}

impl RoutedAhead {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.len() == 0
    }

    /// Routes `messages` on the pool, unless earlier results remain or there are too few messages.
    pub(super) fn refill(
        &mut self,
        messages: &[Message],
        labels: impl Fn(&Message) -> Labels + Sync,
        pool: &ThreadPool,
    ) {
        messages.first().into_iter().for_each(|first| self.skip_to(first.offset()));
        if self.is_empty() && messages.len() >= MESSAGES_MIN {
            let each = |message: &Message| (message.offset(), labels(message));
            let all = || messages.par_iter().with_min_len(MESSAGES_MIN / 2).map(each).collect();
            self.0 = pool.install::<_, Vec<_>>(all).into_iter().peekable();
        }
    }

    /// Removes and returns the result for `offset`, and drops the results for lower offsets.
    pub(super) fn take(&mut self, offset: Offset) -> Option<Labels> {
        self.skip_to(offset);
        self.0.next_if(|(next, _)| *next == offset).map(|(_, routed)| routed)
    }

    fn skip_to(&mut self, offset: Offset) {
        while self.0.next_if(|(next, _)| *next < offset).is_some() {}
    }
}
