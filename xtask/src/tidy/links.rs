//! Checks that links between Markdown documents resolve, and that the site is complete.
//!
//! The site consists only of the pages in `docs/`, so their links must stay within that folder, and
//! each page must be listed in the summary. Every Rust block must be compiled: the README's is
//! checked by [`readme`](super::readme), and other documents must be listed in `keylane-docs`.
//! External links are not checked, because that needs a network.

use std::collections::{BTreeMap, BTreeSet};

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

use super::Finding;

/// The source file that lists the documents whose Rust blocks are compiled.
pub(super) const TESTED: &str = "crates/keylane-docs/src/lib.rs";

/// The folder of the site, and its table of contents.
const SITE: &str = "docs/";
const SUMMARY: &str = "docs/SUMMARY.md";

/// The links, headings and Rust blocks of a parsed Markdown document.
#[derive(Debug, Default)]
struct Document {
    /// Line and target of each link and picture.
    links: Vec<(usize, String)>,
    /// The anchor of each heading.
    headings: BTreeSet<String>,
    /// Line and attributes of each block of Rust.
    rust: Vec<(usize, String)>,
    /// The numbers of the Rust lines that start with `# `, which rustdoc hides but other renderers
    /// show.
    hidden: Vec<usize>,
}

/// Checks the links and Rust blocks of all documents. `tested` is the text of [`TESTED`], and
/// `exists` tests whether a path exists in the repository.
pub(super) fn check(
    texts: &BTreeMap<&str, String>,
    tested: &str,
    exists: &dyn Fn(&str) -> bool,
) -> Vec<Finding> {
    let documents: BTreeMap<&str, Document> =
        texts.iter().map(|(file, text)| (*file, read(text))).collect();
    let mut findings = Vec::new();
    for (file, document) in &documents {
        let mut found = |line: usize, what: String| {
            findings.push(Finding { file: (*file).to_owned(), line, what });
        };
        for (line, target) in &document.links {
            if let Some(what) = wrong(file, target, &documents, exists) {
                found(*line, what);
            }
        }
        for (line, attributes) in &document.rust {
            let is_tested = tested.contains(&format!("\"{file}\"")) || *file == "README.md";
            if attributes.contains("ignore") || !is_tested {
                found(*line, format!("Rust that nothing compiles: {TESTED} has to name the file"));
            }
        }
        for line in &document.hidden {
            found(*line, "readers see this hidden line, and cannot paste the block".to_owned());
        }
        let Some(page) = file.strip_prefix(SITE) else { continue };
        let is_listed = documents
            .get(SUMMARY)
            .is_none_or(|summary| summary.links.iter().any(|(_, target)| target == page));
        if *file != SUMMARY && !is_listed {
            found(0, format!("the site does not show it: it is not in {SUMMARY}"));
        }
    }
    findings
}

/// Returns why the link from `file` to `target` is broken, or `None` if it is valid.
fn wrong(
    file: &str,
    target: &str,
    documents: &BTreeMap<&str, Document>,
    exists: &dyn Fn(&str) -> bool,
) -> Option<String> {
    if target.contains("://") || target.starts_with("mailto:") {
        return None;
    }
    let (path, heading) = target.split_once('#').unwrap_or((target, ""));
    let path = if path.is_empty() { file.to_owned() } else { resolve(file, path) };
    if !exists(&path) {
        return Some(format!("a link to {target}: there is no {path}"));
    }
    if file.starts_with(SITE) && !path.starts_with(SITE) {
        return Some(format!("a link to {target}, which is not on the site"));
    }
    if file.starts_with(SITE) && file != SUMMARY && path.ends_with("README.md") {
        return Some(format!("a link to {target}, which the site calls index.html"));
    }
    let known = documents.get(path.as_str()).is_none_or(|to| to.headings.contains(heading));
    (!heading.is_empty() && !known)
        .then(|| format!("a link to {target}: {path} has no such heading"))
}

/// Resolves `path`, which is relative to `file`, to a path from the repository's root.
pub(super) fn resolve(file: &str, path: &str) -> String {
    let mut parts: Vec<&str> = file.split('/').collect();
    parts.pop();
    for part in path.split('/') {
        match part {
            ".." => drop(parts.pop()),
            "." | "" => {}
            part => parts.push(part),
        }
    }
    parts.join("/")
}

fn read(text: &str) -> Document {
    let mut document = Document::default();
    let mut heading: Option<String> = None;
    for (event, place) in Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter() {
        let line = || text[..place.start].matches('\n').count() + 1;
        match event {
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                document.links.push((line(), dest_url.into_string()));
            }
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language)))
                if language.starts_with("rust") =>
            {
                document.rust.push((line(), language.into_string()));
                let is_hidden = |line: &str| line.trim() == "#" || line.trim().starts_with("# ");
                let lines = text[place.clone()].lines().zip(line()..);
                let hidden = lines.filter(|(text, _)| is_hidden(text)).map(|(_, line)| line);
                document.hidden.extend(hidden);
            }
            Event::Start(Tag::Heading { .. }) => heading = Some(String::new()),
            Event::Text(part) | Event::Code(part) => {
                heading.iter_mut().for_each(|heading| heading.push_str(&part));
            }
            Event::End(TagEnd::Heading(_)) => {
                document.headings.extend(heading.take().map(|heading| name(&heading)));
            }
            _ => {}
        }
    }
    document
}

/// Returns a heading's anchor, as mdBook and GitHub generate it.
fn name(heading: &str) -> String {
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect::<String>().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 5] =
        ["README.md", "docs/README.md", "docs/SUMMARY.md", "docs/a.md", "docs/pictures/a.svg"];

    /// Returns the findings for a page that is listed in the summary.
    fn check_page(text: &str) -> Vec<String> {
        let summary = "[a](a.md)".to_owned();
        let texts = [("docs/SUMMARY.md", summary), ("docs/a.md", text.to_owned())];
        let findings = check(&texts.into(), "a \"docs/a.md\"", &|path| FILES.contains(&path));
        findings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn links_lead_to_files_and_headings() {
        let page =
            "# `A`: b, c\n\n[x](#a-b-c) [y](a.md#a-b-c) ![z](pictures/a.svg) [w](https://a.b)";
        assert_eq!(check_page(page), [""; 0]);
        assert_eq!(
            check_page("x\n\n[x](b.md)"),
            ["docs/a.md:3: a link to b.md: there is no docs/b.md"]
        );
        assert_eq!(
            check_page("# A\n[x](#b)"),
            ["docs/a.md:2: a link to #b: docs/a.md has no such heading"]
        );
        assert_eq!(check_page("`[x](b.md)`\n```text\n[x](b.md)\n```"), [""; 0]);
    }

    #[test]
    fn pages_of_the_site_link_to_each_other_alone() {
        let expected = "docs/a.md:1: a link to ../README.md, which is not on the site";
        assert_eq!(check_page("[x](../README.md)"), [expected]);
        let expected = "docs/a.md:1: a link to README.md, which the site calls index.html";
        assert_eq!(check_page("[x](README.md)"), [expected]);
    }

    #[test]
    fn rust_has_no_lines_that_only_rustdoc_hides() {
        let page = "x\n```rust\n#[a]\nfn b() {\n    # c();\n}\n```\n```sh\n# a comment\n```\n";
        let expected = "docs/a.md:5: readers see this hidden line, and cannot paste the block";
        assert_eq!(check_page(page), [expected]);
    }

    #[test]
    fn each_page_is_on_the_site_and_its_rust_is_compiled() {
        let block = "```rust\nuse a;\n```\n";
        assert_eq!(check_page(block), [""; 0]);
        assert_eq!(check_page("x\n\n```rust,ignore\nuse a;\n```\n").len(), 1);
        let texts = [("docs/SUMMARY.md", String::new()), ("docs/a.md", block.to_owned())];
        let findings = check(&texts.into(), "", &|_| true);
        let lines: Vec<_> = findings.iter().map(|finding| finding.line).collect();
        assert_eq!(lines, [1, 0]);
    }
}
