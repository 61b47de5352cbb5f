//! The bank's handlers, which apply each entry once and in its account's order.
//!
//! [`ids`] and [`offsets`] are the two recipes of `docs/guide/databases.md`. The program uses the first.

mod batch;
mod consumer;
mod entry;
pub mod ids;
pub mod offsets;
mod pool;

pub use batch::decode;
pub use consumer::consume;
pub use entry::Entry;
pub use pool::{Pool, TIMEOUTS, connect};

#[cfg(test)]
mod tests {
    use super::{TIMEOUTS, ids, offsets};

    #[test]
    fn the_manual_shows_the_code_that_is_tested_and_measured() {
        let page = include_str!("../../../docs/guide/databases.md");
        let files = [
            include_str!("batch.rs"),
            include_str!("consumer.rs"),
            include_str!("entry.rs"),
            include_str!("ids.rs"),
            include_str!("offsets.rs"),
            include_str!("pool.rs"),
        ];
        // The page leaves out imports, attributes, rustdoc and tests.
        let items = files.map(|file| {
            let lines = file.lines().take_while(|line| *line != "#[cfg(test)]");
            let lines = lines.filter(|line| !line.trim_start().starts_with("///"));
            let is_first =
                |line: &str| line.starts_with("pub fn") || line.starts_with("pub struct");
            Vec::from_iter(lines.skip_while(|line| !is_first(line))).join("\n")
        });
        let items = items.iter().map(|items| items.trim_end());
        for code in items.chain([TIMEOUTS, ids::TABLES, offsets::TABLES]) {
            assert!(!code.is_empty() && page.contains(code), "the page lacks:\n{code}");
        }
    }
}
