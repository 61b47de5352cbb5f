//! A shard whose listener's factory has failed: nothing is called, and nothing is given up for that.

use std::time::Instant;

use super::{Effects, Shard};
use crate::observer::Event;
use crate::pipeline::shard::retry::OWN;

/// See the module's description.
#[derive(Debug)]
pub(super) struct NoListener {
    failures: u32,
    error: String,
    /// The time at which the factory is asked again.
    pub(super) until: Instant,
}

impl Shard {
    /// The factory was asked for a listener; `error` says how it has failed.
    pub(crate) fn listener_made(
        &mut self,
        error: Option<&String>,
        now: Instant,
        out: &mut Effects,
    ) {
        let before = self.no_listener.take();
        let Some(error) = error.cloned() else { return };
        let failures = before.map_or(0, |before| before.failures).saturating_add(1);
        let again_in = OWN.delay(failures, &mut self.random);
        let shard = self.settings.index;
        out.events.push(Event::NoListener { shard, error: error.clone(), failures, again_in });
        self.no_listener = Some(NoListener { failures, error, until: now + again_in });
    }

    /// Returns whether it is too early to ask the factory again.
    pub(crate) fn awaits_listener(&self, now: Instant) -> bool {
        self.no_listener.as_ref().is_some_and(|none| now < none.until)
    }

    /// Why there is no listener, in words.
    pub(crate) fn listener_trouble(&self) -> Option<String> {
        let NoListener { failures, error, .. } = self.no_listener.as_ref()?;
        let shard = self.settings.index;
        Some(format!("shard {shard} has no listener: its factory {error} (failure {failures})"))
    }
}
