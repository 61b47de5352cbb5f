//! Makes a copy of the engine's source in which its checks live: the engine itself has no feature and
//! no hidden item for them.
//!
//! 1. `crates/keylane/src` is copied, without its unit tests; its modules are opened to the crate.
//! 2. The files of `inside` are laid over it, a folder for each feature. One that the engine has too
//!    takes its place; any other becomes a child of the module whose folder it is in, and so sees what
//!    is private there.
//! 3. Lines are changed: `inside/models/edits.txt`, and the planted faults of `faults.txt`. An edit
//!    whose lines are not found exactly once ends the build.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

/// One change of a file.
struct Edit {
    file: String,
    before: Vec<String>,
    after: Vec<String>,
}

/// A planted fault: its name, who finds it, what goes wrong.
type Fault = (String, String, String);

fn main() {
    let here = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets it"));
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it"));
    let source = here.join("../keylane/src");
    println!("cargo::rerun-if-changed={}", source.display());
    println!("cargo::rerun-if-changed={}", here.display());
    // The engine's own features are not here.
    println!("cargo::rustc-check-cfg=cfg(feature, values(any()))");

    let engine = out.join("engine");
    drop(fs::remove_dir_all(&engine));
    copy(&source, &engine, &open);
    for feature in ["models", "time", "sim", "always"] {
        if feature == "always" || has(feature) {
            lay_over(&here.join("inside").join(feature), &engine);
        }
    }
    if has("models") {
        let (_, edits) = read_edits(&here.join("inside/models/edits.txt"));
        edits.iter().for_each(|edit| apply(edit, &engine));
    }
    let (faults, edits) = read_edits(&here.join("faults.txt"));
    // Without the feature the patches go to a scratch copy, so that a stale one fails every build.
    let patched = if has("faults") { engine.clone() } else { out.join("scratch") };
    if patched != engine {
        drop(fs::remove_dir_all(&patched));
        copy(&engine, &patched, &str::to_owned);
    }
    edits.iter().for_each(|edit| apply(edit, &patched));
    write(&out.join("faults.rs"), &list(&faults));
    let root = engine.join("lib.rs");
    // What is included cannot speak of the file that includes it.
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

/// The files below a folder, with their paths in it, in order.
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

fn copy(from: &Path, to: &Path, change: &dyn Fn(&str) -> String) {
    for path in files(from) {
        let place = path.strip_prefix(from).expect("it is below");
        write(&to.join(place), &change(&read(&path)));
    }
}

/// Lets the checks name what is in any module, and leaves the engine's own tests out. Thresholds
/// that are lower in those tests are lower in the simulator too, so that short runs reach them.
fn open(text: &str) -> String {
    let text = text.replace("if cfg!(test) {", "if cfg!(feature = \"sim\") {");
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

/// The format stands in `faults.txt`.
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
