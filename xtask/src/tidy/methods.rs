//! Counts each type's inherent methods, so that no type outgrows the largest one.

use std::collections::BTreeMap;

use super::rules::{code, is_published};
use super::{Finding, is_production};

/// The methods of the largest type. Lower it when you take a part out of that type; never raise it.
const METHODS_MAX: usize = 175;

/// The number of methods by crate and type. Types with the same name in one crate count as one.
#[derive(Debug, Default)]
pub(super) struct Methods(BTreeMap<(String, String), usize>);

impl Methods {
    pub(super) fn count(&mut self, file: &str, text: &str) {
        if !(is_published(file) && is_production(file)) {
            return;
        }
        let package = file.split('/').nth(1).unwrap_or_default();
        let mut owner = None;
        for (_, line) in code(text) {
            if line.starts_with("impl") {
                owner = inherent_type(line);
            } else if line == "}" {
                owner = None;
            } else if let Some(owner) = owner.filter(|_| is_method(line)) {
                *self.0.entry((package.to_owned(), owner.to_owned())).or_default() += 1;
            }
        }
    }

    pub(super) fn finding(&self) -> Option<Finding> {
        let ((package, name), &count) = self.0.iter().max_by_key(|(_, count)| **count)?;
        let what = match count {
            METHODS_MAX => return None,
            ..METHODS_MAX => format!("lower the most methods from {METHODS_MAX} to {count}"),
            _ => format!("{package}'s {name} has {count} methods: take a part out of it"),
        };
        Some(Finding { file: file!().to_owned(), line: 0, what })
    }
}

/// Returns the type in the first line of an `impl` block, unless the block implements a trait.
fn inherent_type(line: &str) -> Option<&str> {
    let header = line.strip_suffix(" {").filter(|header| !header.contains(" for "))?;
    let without_arguments = match header.strip_suffix('>') {
        Some(header) => header.rsplit_once('<')?.0,
        None => header,
    };
    without_arguments.rsplit(' ').next()
}

fn is_method(line: &str) -> bool {
    let Some(item) = line.strip_prefix("    ") else { return false };
    let starts = ["fn ", "pub", "const ", "async ", "unsafe "];
    starts.iter().any(|start| item.starts_with(start)) && line.contains(" fn ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_types_inherent_methods_are_added_up_across_files() {
        let text = "impl<T: Send> Big<T> {\n    pub(crate) fn a() {\n        fn inner() {}\n    }\n    \
                    const N: u8 = 1;\n    fn b() {}\n}\nimpl Drop for Big {\n    fn drop() {}\n}\n";
        let mut methods = Methods::default();
        methods.count("crates/keylane/src/a.rs", text);
        assert!(methods.finding().unwrap().what.ends_with(" to 2"));
        for _ in 0..METHODS_MAX {
            methods.count("crates/keylane/src/b.rs", "impl Big {\n    fn c() {}\n}\n");
        }
        let expected = format!("keylane's Big has {} methods", METHODS_MAX + 2);
        assert!(methods.finding().unwrap().what.starts_with(&expected));
    }
}
