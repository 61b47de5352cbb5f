//! The syntax of `Content-Type` (RFC 9110, section 8.3.1).

use mediatype::MediaType;
use mediatype::names::JSON;

/// Whether `text` has the form `type/subtype`, followed by any number of `; name=value`.
pub(super) fn is_valid(text: &str) -> bool {
    MediaType::parse(text.trim()).is_ok()
}

pub(super) fn is_json(text: &str) -> bool {
    MediaType::parse(text.trim()).is_ok_and(|parsed| parsed.suffix.unwrap_or(parsed.subty) == JSON)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_the_subtype_or_the_suffix_in_any_case() {
        assert_eq!(["a/json", "a/b+json; c=d", "Application/JSON"].map(is_json), [true; 3]);
        assert_eq!(["a/jsonl", "a/json+zip", "a/b; c=json"].map(is_json), [false; 3]);
    }

    #[test]
    fn a_media_type_has_two_tokens_and_parameters() {
        for valid in ["a/b", " A/b+json ", "a/b;", "a/b ; c=d; e=\"f; \\\" g\""] {
            assert!(is_valid(valid), "{valid}");
        }
        for invalid in
            ["", "/", "a/", "a b/c", "a/b/c", "\"a/b\"", "a/b; c", "a/b; c=\"d", "a/b,c/d"]
        {
            assert!(!is_valid(invalid), "{invalid}");
        }
    }
}
