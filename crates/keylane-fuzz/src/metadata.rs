//! Fuzzes the codec of commit metadata, which any client of a consumer group can write.

// A private module of the engine.
#[path = "../../keylane/src/pipeline/pull/commit/format/ahead.rs"]
#[expect(dead_code, reason = "the engine needs more than the codec")]
mod ahead;
#[path = "../../keylane/src/pipeline/pull/commit/format/by_key.rs"]
#[expect(dead_code, reason = "the engine needs more than the codec")]
mod by_key;
#[path = "../../keylane/src/pipeline/pull/commit/format/extension.rs"]
mod extension;
#[path = "../../keylane/src/pipeline/pull/commit/format/note.rs"]
pub(crate) mod note;

use ahead::Ahead;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use keylane_source::Watermark;

/// Decodes the input in two ways: as metadata text, and as a metadata body that is given a valid
/// checksum. In the second case, the first byte is the watermark. Metadata that decodes must
/// round-trip, and shortening it must not mark any further offset as finished.
pub(crate) fn commit_metadata(bytes: &[u8]) {
    let Some(watermark) = bytes.first().and_then(|at| Watermark::new((at & 0x7f).into())) else {
        return;
    };
    let sealed = BASE64.encode([&crc32fast::hash(bytes).to_le_bytes(), bytes].concat());
    for text in [
        String::from_utf8_lossy(bytes).into_owned(),
        format!("keylane1:{sealed}"),
        format!("keylane2:{sealed}"),
        format!("keylane3:{sealed}"),
    ] {
        let Some(ahead) = Ahead::decode(&text, watermark) else { continue };
        assert!(ahead.runs().all(|run| watermark.get() <= run.start && run.start < run.end));
        if let Some((plain, found)) = note::detach(&text) {
            let again = note::attach(&plain, &found).expect("it is ours");
            assert!(again.len() <= plain.len() + note::room_for(found.len()), "{text}");
            assert_eq!(note::detach(&again), Some((plain, found)));
        }
        let reencode = |limit| {
            let (text, _) = ahead.encode(watermark, limit, &Ahead::default())?;
            assert!(text.len() <= limit, "{text}");
            Some(Ahead::decode(&text, watermark).unwrap_or_default())
        };
        let whole = reencode(usize::MAX).expect("it fits");
        assert!(whole.runs().eq(ahead.runs()) && whole.keys == ahead.keys, "{text}");
        let Some(short) = reencode(text.len() / 2) else { continue };
        assert!(short.runs().eq(ahead.runs().take(short.runs().count())), "{text}");
        assert_eq!(short.keys, ahead.keys);
    }
}
