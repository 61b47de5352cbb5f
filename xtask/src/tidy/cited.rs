//! Released code cites pages and headings of the manual, in log lines and API documentation. This
//! module checks that the cited pages and headings still exist, and that readers can find them: a
//! page that has moved needs a row in the table of [`MOVES`].
//!
//! A release cannot be corrected, so entries are added and never removed.

use std::collections::BTreeMap;

use super::Finding;
use super::links::resolve;

/// The page whose table links each former path to the page's current one.
const MOVES: &str = "docs/reference/upgrading.md";

/// Each page, with words that one of its headings must contain, in lower case.
const CITED: &[(&str, Option<&str>)] = &[
    ("docs/decisions/0003-rocketmq-client.md", None),
    ("docs/decisions/0004-kafka-read-path.md", None),
    ("docs/guarantees.md", None),
    ("docs/kafka-login.md", None),
    ("docs/operations.md", Some("memory")),
    ("docs/operations.md", Some("metrics")),
    ("docs/performance.md", None),
    ("docs/rocketmq-differences.md", None),
    ("docs/rocketmq-wire.md", Some("offsets")),
    ("docs/settings.md", Some("settings")),
    ("docs/start-kafka.md", Some("add partitions")),
    ("docs/start-rocketmq.md", Some("add queues")),
    ("docs/state-topic.md", Some("the state topic")),
    ("docs/testing.md", None),
];

/// Finds the cited pages and headings that are missing from `pages`, which maps paths to texts.
pub(super) fn check(pages: &BTreeMap<&str, String>) -> Vec<Finding> {
    let missing = |&(file, heading): &(&str, Option<&str>)| {
        let what = match (find(pages, file), heading) {
            (None, _) => format!("released code names this page: keep it, or list it in {MOVES}"),
            (Some(text), Some(words)) if !has_heading(text, words) => {
                format!("released code names the heading {words:?}: keep it")
            }
            _ => return None,
        };
        Some(Finding { file: file.to_owned(), line: 0, what })
    };
    CITED.iter().filter_map(missing).collect()
}

/// Returns the text of the page that is at `file`, or has moved from there.
fn find<'a>(pages: &'a BTreeMap<&str, String>, file: &str) -> Option<&'a String> {
    if let Some(text) = pages.get(file) {
        return Some(text);
    }
    let first_cell = format!("| `{file}` |");
    let row = pages.get(MOVES)?.lines().find(|line| line.starts_with(&first_cell))?;
    let (_, target) = row.split_once("](")?;
    let path = target.split([')', '#']).next()?;
    pages.get(resolve(MOVES, path).as_str())
}

fn has_heading(text: &str, words: &str) -> bool {
    text.lines().any(|line| line.starts_with('#') && line.to_lowercase().contains(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cited_page_and_its_heading_must_stay() {
        let page = "docs/start-kafka.md";
        let found = |text: Option<&str>| -> Vec<String> {
            let pages = text.map(|text| (page, text.to_owned())).into_iter().collect();
            check(&pages).into_iter().filter(|it| it.file == page).map(|it| it.what).collect()
        };
        assert_eq!(found(Some("# Kafka\n\n## Add partitions")), [""; 0]);
        assert_eq!(
            found(None),
            [format!("released code names this page: keep it, or list it in {MOVES}")]
        );
        assert_eq!(
            found(Some("## Growth\n\nAdd partitions.")),
            ["released code names the heading \"add partitions\": keep it"]
        );
    }

    #[test]
    fn a_moved_page_needs_a_row_and_keeps_its_heading() {
        let former = "docs/start-kafka.md";
        let is_accepted = |moves: &str, text: &str| {
            let pages = [(MOVES, moves.to_owned()), ("docs/guide/kafka.md", text.to_owned())];
            check(&pages.into()).iter().all(|finding| finding.file != former)
        };
        let row = format!("| `{former}` | [Kafka](../guide/kafka.md#deploy) |");
        assert!(is_accepted(&row, "## Add partitions"));
        assert!(!is_accepted(&row, "## Growth"));
        assert!(!is_accepted("", "## Add partitions"));
    }
}
