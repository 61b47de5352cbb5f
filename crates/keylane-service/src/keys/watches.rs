//! The [key watch](KeyWatch) of each route.

use keylane::Message;
use keylane::source::advice::KeyAdvice;

use super::KeyWatch;
use crate::intake::Verify;
use crate::per_route::PerRoute;

pub(crate) type Watches = PerRoute<KeyWatch>;

impl Watches {
    pub(crate) fn set_decoder(&self, verify: &Verify) {
        for watch in self.in_use().chain([self.common()]) {
            watch.set_decoder(Verify::clone(verify));
        }
    }

    /// Examines a fetch. One of RocketMQ's retry topic mixes routes, and is left out.
    pub(crate) fn observe(&self, messages: &[Message]) {
        let Some(topic) = messages.first().map(|first| first.queue().topic()) else { return };
        if self.covers(topic) {
            self.of_topic(topic).observe(messages);
        }
    }
}

impl KeyAdvice for Watches {
    fn key_name(&self) -> String {
        let mut names: Vec<_> = self.in_use().map(KeyAdvice::key_name).collect();
        names.dedup();
        if names.len() == 1 { names.remove(0) } else { "route's key".to_owned() }
    }

    fn for_no_keys(&self, topic: &str) -> Option<String> {
        self.of_topic(topic).for_no_keys(topic)
    }

    fn for_unique_keys(&self, topic: &str) -> Option<String> {
        self.of_topic(topic).for_unique_keys(topic)
    }

    fn missing_field(&self) -> Option<String> {
        let all: Vec<_> = self.in_use().filter_map(KeyAdvice::missing_field).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }
}
