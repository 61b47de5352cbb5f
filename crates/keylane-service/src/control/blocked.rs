//! Lists a member's blocked keys, and groups them by cause.

use std::collections::HashMap;

use keylane::status::{HoldingState, ShownKey, TenantState, TenantStatus};
use keylane::{Offset, QueueId};

use super::waits::Waits;
use super::{Node, assigned, text};
use crate::protocol::{BlockedKey, Cause, Refusal, Search, from_hex, to_hex};
use crate::state::{millis, now_ms};

const HEX_KEY_MAX: usize = 4 << 10;
const CAUSES_MAX: usize = 20;

/// Hex-encodes the exact bytes of a key or tenant, whose displayed text may be shortened or
/// escaped.
pub(super) fn hex(key: &ShownKey) -> Option<String> {
    key.bytes().filter(|bytes| bytes.len() <= HEX_KEY_MAX).map(to_hex)
}

/// The tenants that are failing, paused or held as a whole. Their blocked keys are grouped under a
/// separate cause, so that they do not hide other tenants' keys that fail with the same error.
struct Stopped<'a>(HashMap<&'a [u8], TenantState>);

impl<'a> Stopped<'a> {
    fn among(tenants: &'a [TenantStatus]) -> Self {
        let stopped = tenants.iter().filter(|it| it.state > TenantState::Limited);
        Self(stopped.filter_map(|it| Some((it.tenant.bytes()?, it.state))).collect())
    }

    fn state(&self, key: &keylane::BlockedKey) -> Option<TenantState> {
        self.0.get(key.tenant.as_ref()?.bytes()?).copied()
    }

    fn cause_id(&self, key: &keylane::BlockedKey) -> String {
        let cause = key.cause().or_else(|| throttle(key));
        let cause = cause.unwrap_or_else(|| key.state.to_string());
        let seed = u64::from(self.state(key).is_some());
        format!("{:08x}", xxhash_rust::xxh3::xxh3_64_with_seed(cause.as_bytes(), seed) >> 32)
    }
}

/// Returns what a key waits for, if it is throttled without an error.
fn throttle(key: &keylane::BlockedKey) -> Option<String> {
    let is_throttled = key.state == HoldingState::Throttled && key.error.is_none();
    if is_throttled { text(key.waits_for) } else { None }
}

pub(super) fn list(node: &Node, search: &Search) -> Result<Vec<BlockedKey>, Refusal> {
    let after = match (&search.after_queue, search.after_offset.map(Offset::new)) {
        (Some(name), Some(Some(offset))) => {
            Some((assigned(&node.consumer.metrics(), name)?.queue, offset))
        }
        (None, None) => None,
        _ => return Err(Refusal::invalid("after_queue and after_offset go together")),
    };
    search.key_hex.as_deref().map(from_hex).transpose().map_err(Refusal::invalid)?;
    let waiting =
        search.blocks_hex.as_deref().map(from_hex).transpose().map_err(Refusal::invalid)?;
    let limit = search.page_size();
    let keys = match &waiting {
        // A search must not reveal whether a hidden key exists.
        Some(_) if node.consumer.hides_keys() => Vec::new(),
        Some(key) => {
            let mut first =
                node.consumer.first_messages(&|queue, own| blocks(node, queue, own, key));
            first.retain(|message| Some((message.queue, message.offset)) > after);
            first
        }
        None if search.is_filtered() => node.consumer.blocked_keys(after, usize::MAX),
        None => node.consumer.blocked_keys(after, limit),
    };
    let tenants = node.consumer.tenants(usize::MAX);
    let stopped = Stopped::among(&tenants);
    let waits = Waits::new(&node.consumer, &tenants);
    let now_ms = now_ms();
    let describe = |key: &keylane::BlockedKey| {
        let (waits_for, wait_left) = waits.of(key);
        BlockedKey {
            key: text(&key.key),
            key_hex: hex(&key.key),
            queue: key.queue.to_string(),
            offset: key.offset.get(),
            state: text(key.state).unwrap_or_default(),
            waiting: key.waiting,
            age: key.age.as_secs_f64(),
            attempts: key.attempts,
            error: key.error.clone(),
            tenant: text(&key.tenant),
            tenant_hex: key.tenant.as_ref().and_then(hex),
            waits_for,
            wait_ends_ms: wait_left.map(|left| now_ms.saturating_add(millis(left))),
            timestamp_ms: key.timestamp_ms,
            cause: Some(stopped.cause_id(key)),
            ..BlockedKey::default()
        }
    };
    let named = keys.iter().filter(|it| search.selects_key(it.key.bytes(), || text(&it.key)));
    Ok(named.map(describe).filter(|it| search.selects_rest(it)).take(limit).collect())
}

/// Returns why a retry of this message would not lead to a call at once.
pub(super) fn retry_warning(node: &Node, queue: QueueId, offset: Offset) -> Option<String> {
    let keys = node.consumer.blocked_keys(None, usize::MAX);
    let key = keys.iter().find(|key| key.queue == queue && key.offset == offset)?;
    Waits::new(&node.consumer, &node.consumer.tenants(usize::MAX)).retry_warning(key)
}

/// Returns whether messages with `key` would wait behind the `own` key of a message in this queue.
fn blocks(node: &Node, queue: QueueId, own: &[u8], key: &[u8]) -> bool {
    let Some(watches) = &node.member.watches else { return own == key };
    let watch = watches.of_topic(queue.topic());
    let identity = |key| watch.keys().routing.identity_of_shown(queue, key);
    identity(own) == identity(key)
}

pub(super) fn causes(node: &Node, tenants: &[TenantStatus]) -> Vec<Cause> {
    let (stopped, keys) = (Stopped::among(tenants), node.consumer.blocked_keys(None, usize::MAX));
    let mut by_id = HashMap::<_, Vec<_>>::new();
    keys.iter().for_each(|key| by_id.entry(stopped.cause_id(key)).or_default().push(key));
    let mut causes = Cause::merge(by_id.into_iter().map(|(id, keys)| {
        let first = keys[0];
        Cause {
            id,
            keys: keys.len() as u64,
            waiting: keys.iter().map(|it| it.waiting).sum(),
            tenant_state: text(stopped.state(first)),
            tenant: text(&first.tenant).filter(|_| keys.iter().all(|it| it.tenant == first.tenant)),
            key: text(&first.key),
            state: text(first.state).unwrap_or_default(),
            error: first.error.clone(),
            waits_for: throttle(first),
            ..Cause::default()
        }
    }));
    causes.truncate(CAUSES_MAX);
    causes
}
