//! The compatibility check: the Rust blocks of the latest release's manual compile against the
//! current crates, except those for which the changelog gives an upgrade step.

use std::fs;
use std::ops::Range;
use std::path::Path;

use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag};
use tempfile::TempDir;

use super::built::Library;
use super::shell::{must_pass, output, program};
use super::{Depth, Done, is_gate};
use crate::folders::root;
use crate::outcome::{Ended, Failure};
use crate::releases::{self, LATEST};

/// The blocks of the latest release's manual that no longer compile.
const EXCEPTIONS: &[Exception] = &[Exception {
    page: "docs/kafka/outputs.md",
    code: "enable_outputs",
    step: "`enable_outputs`",
}];

/// Selects the blocks of a page that an upgrade step breaks. They must fail to compile.
#[derive(Debug, Clone, Copy)]
struct Exception {
    /// The page's path in the latest release.
    page: &'static str,
    /// Text that occurs in the broken blocks, and in no other block of the page.
    code: &'static str,
    /// Text that occurs in the first cell of the step's row, under "Upgrade steps" in the
    /// changelog's first section.
    step: &'static str,
}

/// A Markdown file of the latest release.
struct Page {
    path: String,
    text: String,
}

pub(super) fn run(_: Depth) -> Ended<Done> {
    if !releases::is_in_history(LATEST) {
        let why = format!("this clone's history lacks {LATEST}");
        return if is_gate() { Err(Failure::Other(why)) } else { Ok(Done::Skipped(why)) };
    }
    let changelog = fs::read_to_string(root().join("CHANGELOG.md"));
    let changelog = changelog.map_err(|error| Failure::other("CHANGELOG.md", error))?;
    let pages = released_pages()?;
    let mut libraries = Library::search_path()?;
    for Library { name, file } in Library::all()? {
        libraries += &format!("--extern={name}={}\n", file.display());
    }
    // Compile first: the broken blocks show which steps the changelog needs.
    compile(&pages, EXCEPTIONS, &libraries)?;
    check_exceptions(EXCEPTIONS, &pages, &changelog).map(|()| Done::Passed)
}

/// Reads the latest release's pages that have Rust blocks.
fn released_pages() -> Ended<Vec<Page>> {
    let git = |arguments: &[&str]| output(program(Path::new("git"), arguments));
    let mut pages = Vec::new();
    for object in git(&["grep", "-lF", "```rust", LATEST, "--", "*.md"])?.lines() {
        let path = object.split_once(':').map_or(object, |(_, path)| path);
        pages.push(Page { path: path.to_owned(), text: git(&["show", object])? });
    }
    Ok(pages)
}

/// Checks that each exception selects a block, and has a step in the changelog.
fn check_exceptions(exceptions: &[Exception], pages: &[Page], changelog: &str) -> Ended {
    let section = changelog.split("\n## ").nth(1).unwrap_or_default();
    let steps = section.split("\n### ").find(|part| part.starts_with("Upgrade steps\n"));
    let rows = steps.unwrap_or_default().lines().skip_while(|line| !line.starts_with("| ---"));
    let changes: Vec<_> = rows.skip(1).filter_map(|row| row.split('|').nth(1)).collect();
    for exception in exceptions {
        let Exception { page, code, step } = exception;
        if step.is_empty() || !changes.iter().any(|change| change.contains(step)) {
            return Err(Failure::Broken(format!(
                "{page}: no change under \"Upgrade steps\" in CHANGELOG.md mentions {step:?}"
            )));
        }
        let is_selected =
            |page: &Page| page.blocks().into_iter().any(|block| exception.selects(page, block));
        if !pages.iter().any(is_selected) {
            return Err(Failure::Broken(format!("{page} of {LATEST} has no block with {code:?}")));
        }
    }
    Ok(())
}

/// Compiles the blocks as documentation tests, without running them. `libraries` holds the
/// arguments that name the crates, one per line.
fn compile(pages: &[Page], exceptions: &[Exception], libraries: &str) -> Ended {
    let failed = |error| Failure::other("write the released manual", error);
    let folder = TempDir::with_prefix("manual-").map_err(failed)?;
    let mut modules = String::new();
    for (index, page) in pages.iter().enumerate() {
        // A test's name has this file's name and the block's line.
        let file = page.path.replace('/', "-");
        fs::write(folder.path().join(&file), page.as_tests(exceptions)).map_err(failed)?;
        modules += &format!("#[doc = include_str!({file:?})]\nmod page_{index} {{}}\n");
    }
    let source = folder.path().join("manual.rs");
    let arguments = folder.path().join("libraries");
    fs::write(&source, modules).and_then(|()| fs::write(&arguments, libraries)).map_err(failed)?;
    let mut rustdoc = program(Path::new("rustdoc"), &["--test", "--edition=2024"]);
    rustdoc.arg(format!("@{}", arguments.display())).arg(source);
    must_pass(rustdoc).map_err(|failure| {
        Failure::Broken(format!(
            "{failure}\nA block of {LATEST}'s manual must compile, unless it is listed in {} with \
             its upgrade step. A listed block must not compile.",
            file!()
        ))
    })
}

impl Exception {
    fn selects(&self, page: &Page, block: Range<usize>) -> bool {
        self.page == page.path && page.text[block].contains(self.code)
    }
}

impl Page {
    /// Returns the positions of the Rust blocks, including their fences.
    fn blocks(&self) -> Vec<Range<usize>> {
        let is_rust = |event: &Event<'_>| match event {
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(info))) => info.starts_with("rust"),
            _ => false,
        };
        let events = Parser::new(&self.text).into_offset_iter();
        events.filter(|(event, _)| is_rust(event)).map(|(_, block)| block).collect()
    }

    /// Returns the page with fences that tell rustdoc what to expect of each block. A standalone
    /// test that is not run needs no code generation and no linking.
    fn as_tests(&self, exceptions: &[Exception]) -> String {
        let mut text = self.text.clone();
        for block in self.blocks().into_iter().rev() {
            let is_broken = exceptions.iter().any(|one| one.selects(self, block.clone()));
            let expected = if is_broken { "compile_fail" } else { "no_run,standalone_crate" };
            let fence_end = block.start + text[block.start..].find('\n').unwrap_or_default();
            text.replace_range(block.start..fence_end, &format!("```rust,{expected}"));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLUSH: Exception = Exception { page: "docs/a.md", code: "flush()", step: "`flush`" };
    const STEPS: &str = "\n### Upgrade steps\n\n| change | what to do |\n| --- | --- |\n";

    /// A page with a block that panics if it is run, and a block with this code.
    fn page(code: &str) -> [Page; 1] {
        let text = format!("```rust\npanic!();\n```\n\n```rust,no_run\n{code}\n```\n");
        [Page { path: "docs/a.md".to_owned(), text }]
    }

    #[test]
    fn exactly_the_listed_blocks_must_fail_to_compile() {
        let broken = page("flush();");
        let intact = page("fn flush() {}\nflush();");
        assert!(compile(&intact, &[], "").is_ok());
        assert!(compile(&broken, &[], "").is_err());
        assert!(compile(&broken, &[FLUSH], "").is_ok());
        assert!(compile(&intact, &[FLUSH], "").is_err());
    }

    #[test]
    fn an_exception_needs_its_block_and_a_step_of_this_version() {
        let is_accepted = |code: &str, changes: &str| {
            let changelog = format!("# Changelog\n\n## 0.2.0\n{changes}");
            check_exceptions(&[FLUSH], &page(code), &changelog).is_ok()
        };
        let row = "| `flush` is gone. | Call `send_all`. |\n";
        assert!(is_accepted("flush();", &format!("{STEPS}{row}")));
        assert!(!is_accepted("send();", &format!("{STEPS}{row}")));
        assert!(!is_accepted("flush();", &format!("{STEPS}| Another change. | Call `flush`. |\n")));
        assert!(!is_accepted("flush();", &format!("{STEPS}\n### Added\n\n{row}")));
        assert!(!is_accepted("flush();", &format!("\n## 0.1.0\n{STEPS}{row}")));
    }
}
