//! Adds to a list the fields by which its next reader recognizes the routing.

use super::super::format::extension::Extension;
use super::{Ahead, Encoder};
use crate::config::RoutingCodes;

/// The room of each field of an [`Extension`], as a number of listed keys.
const TOPIC_VERSION_ENTRIES: usize = 5;
const TOPIC_ROUTING_ENTRIES: usize = 1;
const CHECK_ENTRIES: usize = 2;

impl Encoder<'_> {
    /// Returns how many keys and tenants usually fit beside those fields.
    pub(super) fn entries_max(&self, has_tenants: bool) -> usize {
        let RoutingCodes { version, routing, topic_version, topic_routing } = self.codes;
        let has_check = self.inherited.trail().is_some_and(|trail| trail.is_needed(has_tenants));
        let reserved = usize::from(topic_version != version) * TOPIC_VERSION_ENTRIES
            + usize::from(topic_routing != routing) * TOPIC_ROUTING_ENTRIES
            + usize::from(has_check) * CHECK_ENTRIES;
        Ahead::keys_within(self.most).saturating_sub(reserved)
    }

    /// Encodes `list` as [`Ahead::encode`] does, with the consumer's codes and those of the topic.
    pub(super) fn write(&self, mut list: Ahead, kept: &Ahead) -> Option<(String, Option<u64>)> {
        let RoutingCodes { version, routing, topic_version, topic_routing } = self.codes;
        let encode = |list: &Ahead| list.encode(self.watermark, self.most, kept);
        // Keys of a former order are carried over as they are.
        let keys = list.keys.as_ref().filter(|keys| Some(keys.routing) == routing);
        let check = keys
            .zip(self.inherited.trail())
            .and_then(|(keys, trail)| trail.check(keys, self.watermark, self.tracker.position()));
        let topic_routing = keys.and(topic_routing).filter(|own| Some(*own) != routing);
        let own_version = (topic_version != version).then_some(topic_version);
        list.version = version;
        list.extension = Extension { topic_version: own_version, topic_routing, check };
        let with_both = encode(&list);
        if with_both.is_some() || list.extension == Extension::default() {
            return with_both;
        }
        // An inherited list may be full with fewer of these fields, and must still be committed.
        list.extension = Extension { check, ..Extension::default() };
        encode(&list).or_else(|| {
            list.version = topic_version;
            if let (Some(keys), Some(routing)) = (&mut list.keys, topic_routing) {
                keys.routing = routing;
            }
            encode(&list).or_else(|| {
                list.extension = Extension::default();
                encode(&list)
            })
        })
    }
}
