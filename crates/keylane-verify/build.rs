//! Copies the engine's source and adds the checks to the copy, so that the engine itself needs no
//! feature or hidden item for them.
//!
//! 1. `crates/keylane/src` is copied without its unit tests, and its modules become `pub(crate)`.
//! 2. The files in `inside` are overlaid on the copy, one folder per feature. A file replaces the
//!    engine's file of the same path. Any other file becomes a child of its folder's module, and so
//!    can access that module's private items.
//! 3. The patches in those folders' `edits.txt` are applied, and with the feature `faults`, the
//!    planted faults in `faults.txt`. The build fails unless each patch matches exactly once.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

/// A patch that replaces consecutive lines of a file.
struct Edit {
    file: String,
    before: Vec<String>,
    after: Vec<String>,
}

/// A planted fault: its name, the checks that find it, and its description.
type Fault = (String, String, String);

fn main() {
    let here = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it"));
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it"));
    let source = here.join("../keylane/src");
    println!("cargo::rerun-if-changed={}", source.display());
    println!("cargo::rerun-if-changed={}", here.display());
    // The copied source refers to engine features that this crate does not declare.
    println!("cargo::rustc-check-cfg=cfg(feature, values(any()))");

    let engine = out.join("engine");
    drop(fs::remove_dir_all(&engine));
    copy(&source, &engine);
    for feature in ["models", "time", "sim", "always"] {
        if feature == "always" || has(feature) {
            lay_over(&here.join("inside").join(feature), &engine);
        }
    }
    if let Some(feature) = ["models", "sim"].into_iter().find(|feature| has(feature)) {
        let (_, edits) = read_edits(&here.join("inside").join(feature).join("edits.txt"));
        edits.iter().for_each(|edit| apply(edit, &engine));
    }
    let (faults, edits) = read_edits(&here.join("faults.txt"));
    if has("faults") {
        edits.iter().for_each(|edit| apply(edit, &engine));
    }
    write(&out.join("faults.rs"), &list(&faults));
    let root = engine.join("lib.rs");
    // A file that is passed to `include!` cannot have inner attributes or inner doc comments.
    let is_inner = |line: &&str| line.starts_with("//!") || line.starts_with("#![");
    let lines: Vec<_> =
        read(&root).lines().filter(|line| !is_inner(line)).map(str::to_owned).collect();
    write(&root, &lines.join("\n"));
}

fn has(feature: &str) -> bool {
    std::env::var_os(format!("CARGO_FEATURE_{}", feature.to_uppercase())).is_some()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn write(path: &Path, text: &str) {
    let folder = path.parent().expect("each file is in a folder");
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(path, text));
    written.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}

/// Returns the paths of all files below a folder, sorted.
fn files(folder: &Path) -> Vec<PathBuf> {
    let entries =
        fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("it is readable").path()).collect();
    paths.sort();
    paths
        .into_iter()
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
        .collect()
}

fn copy(from: &Path, to: &Path) {
    for path in files(from) {
        let place = path.strip_prefix(from).expect("it is below");
        write(&to.join(place), &open(&read(&path)));
    }
}

/// Makes all modules visible to the checks, and disables the engine's unit tests. Some thresholds
/// are lowered for the unit tests. The simulator uses those lower values too, so that short runs
/// reach the thresholds.
fn open(text: &str) -> String {
    let text = text.replace("if cfg!(test) {", "if cfg!(feature = \"sim\") {");
    let text = text.replace("\npub(super) mod ", "\nmod ");
    text.replace("#[cfg(test)]", "#[cfg(any())]").replace("\nmod ", "\npub(crate) mod ")
}

fn lay_over(folder: &Path, engine: &Path) {
    for path in files(folder).iter().filter(|path| path.extension().is_some_and(|it| it == "rs")) {
        let place = engine.join(path.strip_prefix(folder).expect("it is below"));
        // A module of the overlay declares its own children.
        let parent = place.parent().expect("each file is in a folder").with_extension("rs");
        let is_declared = folder.join(parent.strip_prefix(engine).unwrap_or(&parent)).exists();
        if !place.exists() && !is_declared {
            let name = place.file_stem().expect("it has a name").to_string_lossy();
            let mut text = read(&parent);
            write!(text, "\npub(crate) mod {name};\n").expect("a string takes it");
            write(&parent, &text);
        }
        write(&place, &read(path));
    }
}

/// Parses a file of faults and patches. The header of `faults.txt` describes the format.
fn read_edits(path: &Path) -> (Vec<Fault>, Vec<Edit>) {
    let (mut faults, mut edits) = (Vec::new(), Vec::<Edit>::new());
    for line in read(path).lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let wrong = || -> ! { panic!("{}: not understood: {line}", path.display()) };
        if let Some(fault) = line.strip_prefix("fault ") {
            let Some((name, rest)) = fault.split_once(" (") else { wrong() };
            let Some((finders, what)) = rest.split_once("): ") else { wrong() };
            faults.push((name.to_owned(), finders.to_owned(), what.to_owned()));
        } else if let Some(file) = line.strip_prefix("in ") {
            edits.push(Edit { file: file.to_owned(), before: Vec::new(), after: Vec::new() });
        } else {
            let Some(edit) = edits.last_mut() else { wrong() };
            match line.as_bytes()[0] {
                b'-' => edit.before.push(line[1..].trim().to_owned()),
                b'+' => edit.after.push(line[1..].replace("planted(", "crate::fault::planted(")),
                _ => wrong(),
            }
        }
    }
    (faults, edits)
}

fn apply(edit: &Edit, engine: &Path) {
    let path = engine.join(&edit.file);
    let text = read(&path);
    let lines: Vec<_> = text.lines().collect();
    let is_here =
        |window: &[&str]| window.iter().zip(&edit.before).all(|(line, it)| line.trim() == it);
    let places: Vec<_> = lines
        .windows(edit.before.len())
        .enumerate()
        .filter(|(_, window)| is_here(window))
        .map(|(place, _)| place)
        .collect();
    let &[place] = &places[..] else {
        panic!(
            "{}: found {} times, not once:\n{}",
            edit.file,
            places.len(),
            edit.before.join("\n")
        );
    };
    let after = edit.after.iter().map(String::as_str);
    let before = lines[..place].iter().copied();
    let rest = lines[place + edit.before.len()..].iter().copied();
    write(&path, &before.chain(after).chain(rest).collect::<Vec<_>>().join("\n"));
}

fn list(faults: &[Fault]) -> String {
    let mut text = String::from(
        "/// Every fault of `faults.txt`, in its order.\npub const FAULTS: &[Fault] = &[\n",
    );
    for (name, finders, what) in faults {
        writeln!(text, "    Fault {{ name: {name:?}, found_by: {finders:?}, what: {what:?} }},")
            .expect("a string takes it");
    }
    text + "];\n"
}
