//! The default order of a source whose keys may change their encoding.

use keylane_source::{DefaultOrder, Lane, Message};

use crate::frame::Frame;
use crate::normalizer::is_plain;
use crate::{IdentityVersion, Normalizer};

/// Orders messages by the identity of their own key, as far as that needs no schema registry.
#[derive(Debug, Clone, Copy)]
pub struct ByIdentity;

impl DefaultOrder for ByIdentity {
    fn version(&self) -> u32 {
        IdentityVersion::default() as u32
    }

    fn lane(&self, message: &Message) -> Lane {
        let Some(key) = message.key().filter(|key| !is_plain(key)) else { return Lane::Key };
        let identity = Normalizer::default().identity(key, Frame::of_key(message));
        if *identity == *key { Lane::Key } else { Lane::Named(identity.into_owned()) }
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::{Offset, QueueId};

    use super::*;

    fn lane(key: &[u8]) -> Lane {
        ByIdentity.lane(&Message::new(QueueId::new("t", 0), Offset::ZERO).with_key(key.to_vec()))
    }

    /// Commit metadata has hashes of these lanes, so other results need another version.
    #[test]
    fn encodings_of_one_entity_share_a_lane() {
        let envelope = br#"{"schema":{"type":"struct","fields":[{"type":"int64","field":"id"}]},"payload":{"id":7}}"#;
        let keys: [&[u8]; 7] = [
            b"7.00",
            b"\"7\"",
            br#"{"id":7}"#,
            br#"{ "id": 7.0, "region": null }"#,
            envelope,
            b"\0\0\0\0\x017",
            b"\0\0\0\0\x02{\"id\":7}",
        ];
        assert_eq!(keys.map(lane), [(); 7].map(|()| Lane::Named(b"7".to_vec())));
        assert_eq!(lane(br#"{"b":2,"a":1}"#), Lane::Named(b"1\xff2".to_vec()));
        assert_eq!(ByIdentity.version(), 2);
    }

    #[test]
    fn other_keys_are_their_own_lane() {
        let small_integer = 7_u64.to_be_bytes();
        for key in [&b""[..], b"7", b"70", b"a@example.com", b"10.0.0.10", b"{", &small_integer] {
            assert_eq!(lane(key), Lane::Key, "{key:?}");
        }
    }
}
