//! The crash mark, which any client of a consumer group can write into commit metadata.
//!
//! The module has the engine's name, because the mark's file imports by that path.

// A private module of the engine.
#[path = "../../keylane/src/pipeline/pull/crashes/mark.rs"]
#[expect(dead_code, reason = "the engine needs more than the codec")]
mod mark;

mod pull {
    pub(crate) mod commit {
        pub(crate) use crate::metadata as format;
    }
}

use mark::Mark;

/// Decodes the input as metadata, and as the fields of a mark. What is accepted round-trips, also after
/// its own or another process has taken it over.
pub(crate) fn crash_mark(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    for text in [mark::split(&text).1, format!(";crash={text}")] {
        let Some(mark) = Mark::decode(&text) else { continue };
        let encoded = mark.encode();
        assert!(encoded.is_empty() || Mark::decode(&encoded).as_ref() == Some(&mark), "{text}");
        for owner in [mark.owner, mark.owner.wrapping_add(1)] {
            let mut inherited = mark.clone();
            inherited.inherit(owner);
            assert_round_trip(&inherited, &text);
        }
    }
}

fn assert_round_trip(mark: &Mark, input: &str) {
    let text = mark.encode();
    // A new owner's id can add digits to a mark that had the greatest length.
    if text.is_empty() || text.len() > input.len() {
        return;
    }
    assert_eq!(Mark::decode(&text).map(|again| again.encode()), Some(text), "{input}");
}
