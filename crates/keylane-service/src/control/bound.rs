//! Resolves "up to now" on a member, for a client that cannot reach the broker.

use std::time::Instant;

use super::execute::TIMEOUT;
use super::{Node, overview, status};
use crate::protocol::{Bound, Ends, Refusal};
use crate::state::now_ms;

pub(crate) fn until_now(node: &Node) -> Result<Bound, Refusal> {
    let as_of_ms = now_ms();
    let own: Vec<_> = node.consumer.metrics().queues.iter().map(status::partition).collect();
    let others = overview::others(node);
    let of_others = others.iter().flat_map(|member| &member.partitions);
    let mut ends = Ends::reported(own.iter().chain(of_others));
    let deadline = Instant::now() + TIMEOUT;
    ends.confirm(|excluded| match &node.member.survey {
        Some(survey) => {
            let found = survey.now(excluded, deadline.saturating_duration_since(Instant::now()));
            Some(found.map(|partitions| partitions.unowned).unwrap_or_default())
        }
        None if others.is_empty() => None,
        None => Some(Vec::new()),
    });
    let unknown = "no partition's end is known; try again, or choose a time in the future";
    ends.into_bound(as_of_ms).ok_or_else(|| Refusal::broker(unknown))
}
