//! Message properties, which are encoded as one string of names and values separated by control
//! characters.

pub(crate) const AFTER_NAME: u8 = 1;
pub(crate) const AFTER_VALUE: u8 = 2;

/// The property names that brokers and clients interpret.
pub(crate) const KEYS: &str = "KEYS";
pub(crate) const SHARDING_KEY: &str = "__SHARDINGKEY";
/// The Go client's name for the sharding key.
pub(crate) const GO_SHARDING_KEY: &str = "SHARDING_KEY";
pub(crate) const LITE_TOPIC: &str = "__LITE_TOPIC";
pub(crate) const TAGS: &str = "TAGS";
pub(crate) const UNIQUE_ID: &str = "UNIQ_KEY";
pub(crate) const RETRY_TOPIC: &str = "RETRY_TOPIC";
pub(crate) const ORIGIN_ID: &str = "ORIGIN_MESSAGE_ID";
pub(crate) const DLQ_ORIGIN_TOPIC: &str = "DLQ_ORIGIN_TOPIC";
pub(crate) const DLQ_ORIGIN_ID: &str = "DLQ_ORIGIN_MESSAGE_ID";
pub(crate) const RECONSUME_TIME: &str = "RECONSUME_TIME";
pub(crate) const MAX_RECONSUME_TIMES: &str = "MAX_RECONSUME_TIMES";
pub(crate) const DELAY: &str = "DELAY";
pub(crate) const TRANSACTION_PREPARED: &str = "TRAN_MSG";
pub(crate) const PRIORITY: &str = "_SYS_MSG_PRIORITY_";
pub(crate) const POP_RECEIPT: &str = "POP_CK";
pub(crate) const TRANSFER: &str = "TRANSFER_FLAG";
pub(crate) const INNER_COUNT: &str = "INNER_NUM";

/// Returns the name-value pairs of a property string, without copying. Like Java's client, it skips
/// pairs without a name, a value or a separator between them.
pub(crate) fn decode(properties: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    properties.split(|byte| *byte == AFTER_VALUE).filter_map(|pair| {
        let (name, value) = pair.split_at(pair.iter().position(|byte| *byte == AFTER_NAME)?);
        let value = &value[1..];
        (!name.is_empty() && !value.is_empty()).then_some((name, value))
    })
}

/// Encodes name-value pairs as a property string.
pub(crate) fn encode(properties: &[(String, String)]) -> String {
    let mut text = String::new();
    for (name, value) in properties {
        text.push_str(name);
        text.push(char::from(AFTER_NAME));
        text.push_str(value);
        text.push(char::from(AFTER_VALUE));
    }
    text
}

/// Whether a name or value can be part of a property string.
pub(crate) fn is_plain(text: &str) -> bool {
    !text.bytes().any(|byte| byte == AFTER_NAME || byte == AFTER_VALUE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn pairs(text: &'static str) -> Vec<(&'static [u8], &'static [u8])> {
        decode(text.as_bytes()).collect()
    }

    #[test]
    fn pairs_without_name_or_value_are_left_out() {
        let pair = |name: &'static str, value: &'static str| (name.as_bytes(), value.as_bytes());
        assert_eq!(pairs("A\u{1}1\u{2}B\u{1}2\u{2}"), [pair("A", "1"), pair("B", "2")]);
        assert_eq!(pairs("A\u{1}1\u{2}B\u{1}2"), [pair("A", "1"), pair("B", "2")]);
        assert_eq!(pairs("\u{1}1\u{2}B\u{1}\u{2}C\u{2}D\u{1}\u{1}x\u{2}"), [pair("D", "\u{1}x")]);
        assert_eq!(pairs(""), []);
    }

    proptest! {
        #[test]
        fn what_is_encoded_is_decoded(
            list in proptest::collection::vec(("[^\u{1}\u{2}]{1,8}", "[^\u{1}\u{2}]{1,8}"), 0..8),
        ) {
            let list: Vec<(String, String)> = list;
            let text = encode(&list).into_bytes();
            let back: Vec<(String, String)> = decode(&text)
                .map(|(name, value)| (
                    String::from_utf8(name.to_vec()).unwrap(),
                    String::from_utf8(value.to_vec()).unwrap(),
                ))
                .collect();
            prop_assert_eq!(back, list);
        }

        #[test]
        fn nothing_panics(bytes in proptest::collection::vec(0u8..4, 0..64)) {
            let _ = decode(&bytes).count();
        }
    }
}
