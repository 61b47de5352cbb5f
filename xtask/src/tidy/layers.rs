//! Checks that imports between a crate's main modules point one way.

use std::collections::BTreeMap;

use super::rules::code;
use super::{Finding, is_production};

/// Sibling modules, each of which may import only those that follow it.
struct Order {
    /// The file that declares the modules, and re-exports some of their items.
    parent_file: &'static str,
    folder: &'static str,
    /// The parent's path in the crate.
    parent_path: &'static str,
    /// The modules' names, separated by spaces.
    modules: &'static str,
}

const ORDERS: [Order; 2] = [
    Order {
        parent_file: "crates/keylane/src/pipeline.rs",
        folder: "crates/keylane/src/pipeline/",
        parent_path: "crate::pipeline::",
        modules: "standalone threads pull route execute shard flow shared",
    },
    Order {
        parent_file: "crates/keylane-service/src/lib.rs",
        folder: "crates/keylane-service/src/",
        parent_path: "crate::",
        modules: "service launch check plan \
            listeners admin server operator control \
            options route keys intake reply rejected call \
            state rules source memory \
            routing schema field outbound \
            settings protocol problem finding per_route error defaults version",
    },
];

/// Checks one file's imports. `read` returns the text of another file.
pub(super) fn check(file: &str, text: &str, read: &dyn Fn(&str) -> Option<String>) -> Vec<Finding> {
    let order = ORDERS.iter().find(|order| file.starts_with(order.folder));
    match order {
        Some(order) if is_production(file) && file != order.parent_file => {
            order.check(file, text, &read(order.parent_file).unwrap_or_default())
        }
        _ => Vec::new(),
    }
}

impl Order {
    fn rank(&self, module: &str) -> Option<usize> {
        self.modules.split(' ').position(|listed| listed == module)
    }

    fn check(&self, file: &str, text: &str, parent_text: &str) -> Vec<Finding> {
        let finding = |line, what| Finding { file: file.to_owned(), line, what };
        let path = &file[self.folder.len()..];
        let module = first_name(path);
        let Some(own_rank) = self.rank(module) else {
            return vec![finding(0, format!("add {module} to the order in {}", file!()))];
        };
        let parent_text = only_code(parent_text);
        let owners = re_exports(&parent_text);
        let text = only_code(text);
        let relative_path = "super::".repeat(path.split('/').count());
        let mut findings = Vec::new();
        for (at, name) in [self.parent_path, &relative_path].iter().flat_map(|to| names(&text, to))
        {
            let used = if self.rank(name).is_some() { Some(&name) } else { owners.get(name) };
            let Some(used) = used else { continue };
            if self.rank(used).is_some_and(|rank| rank < own_rank) {
                let line = text[..at].matches('\n').count() + 1;
                let what = format!("{module} imports {used}, which comes before it in {}", file!());
                findings.push(finding(line, what));
            }
        }
        findings
    }
}

/// Empties the lines of comments and of items for tests, so that line numbers stay the same.
fn only_code(text: &str) -> String {
    let mut lines = vec![""; text.lines().count()];
    for (index, line) in code(text) {
        lines[index] = line;
    }
    lines.join("\n")
}

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn first_name(text: &str) -> &str {
    text.trim_start().split(|character| !is_in_name(character)).next().unwrap_or_default()
}

/// Maps each name in the parent's `pub use` items to the module that it comes from.
fn re_exports(parent_text: &str) -> BTreeMap<&str, &str> {
    let mut owners = BTreeMap::new();
    for item in parent_text.split(';') {
        let Some((_, path)) = item.split_once(" use ") else { continue };
        for name in path.split(|character| !is_in_name(character)) {
            owners.insert(name, first_name(path));
        }
    }
    owners
}

/// Returns the names that directly follow `prefix` in paths, each with the path's position. For the
/// prefix `crate::`, the path `crate::{a::{B, C}, D}` has the names `a` and `D`.
fn names<'a>(text: &'a str, prefix: &str) -> Vec<(usize, &'a str)> {
    let mut found = Vec::new();
    for (at, _) in text.match_indices(prefix) {
        if text[..at].ends_with(|character| is_in_name(character) || character == ':') {
            continue;
        }
        let rest = &text[at + prefix.len()..];
        if !rest.starts_with('{') {
            found.push((at, first_name(rest)));
            continue;
        }
        let mut depth = 0;
        for (index, character) in rest.char_indices() {
            depth += i32::from(character == '{') - i32::from(character == '}');
            match (depth, character) {
                (0, _) => break,
                (1, '{' | ',') => found.push((at, first_name(&rest[index + 1..]))),
                _ => {}
            }
        }
    }
    // A list may end with a comma.
    found.retain(|(_, name)| !name.is_empty());
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: &str = "crates/keylane-service/src";
    const PARENT: &str = "mod launch;\npub use error::Error;\npub use launch::{Launch, Running};\n";

    /// Returns the lines of the findings.
    fn lines(file: &str, text: &str) -> Vec<usize> {
        let findings = check(file, text, &|_| Some(PARENT.to_owned()));
        findings.iter().map(|finding| finding.line).collect()
    }

    #[test]
    fn an_import_of_an_earlier_module_is_found_in_each_spelling() {
        for text in [
            "use crate::launch::Launch;",
            "let launch = crate::launch::start();",
            "use crate::{Error, Running};",
            "use crate::{\n    field::{a, b},\n    launch::c,\n};",
            "use super::super::launch;",
        ] {
            let text = format!("//! A module.\n{text}\n");
            assert_eq!(lines(&format!("{SERVICE}/keys/watch.rs"), &text), [2], "{text}");
        }
    }

    #[test]
    fn later_modules_own_items_comments_and_tests_may_be_used() {
        for text in [
            "use crate::{Error, field::{launch, check},};",
            "use crate::keys::Keys;",
            "use super::launch;",
            "/// See [`crate::Launch`].",
            "#[cfg(test)]\nuse crate::Launch;",
        ] {
            assert_eq!(lines(&format!("{SERVICE}/keys/watch.rs"), text), [0; 0], "{text}");
        }
        assert_eq!(lines(&format!("{SERVICE}/keys/tests.rs"), "use crate::Launch;"), [0; 0]);
    }

    #[test]
    fn a_new_module_needs_a_place_in_the_order() {
        assert_eq!(lines(&format!("{SERVICE}/new.rs"), ""), [0]);
    }

    #[test]
    fn the_engines_stages_have_an_order() {
        let import = "use crate::pipeline::execute::cell::ShardCell;";
        let in_stage = |stage| lines(&format!("crates/keylane/src/pipeline/{stage}/a.rs"), import);
        assert_eq!(["pull", "flow"].map(in_stage), [vec![], vec![1]]);
    }
}
