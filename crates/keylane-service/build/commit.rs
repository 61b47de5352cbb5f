//! Finds the commit of Keylane's repository that this package is built from.

use std::path::{Path, PathBuf};
use std::process::Command;

/// `cargo package` writes this file, and `cargo vendor` keeps it.
const VCS_INFO: &str = ".cargo_vcs_info.json";
/// A file that distinguishes Keylane's repository from another one that has copied its crates.
const LANDMARK: &str = "xtask/engine/Cargo.toml";
/// The library crates. Watching them costs nothing, because a change in any of them recompiles the
/// service anyway.
const LIBRARIES: [&str; 7] = [
    "keylane",
    "keylane-identity",
    "keylane-kafka",
    "keylane-log",
    "keylane-rocketmq",
    "keylane-service",
    "keylane-source",
];

/// Returns the abbreviated commit, followed by `-dirty` if the crates have uncommitted changes.
pub(crate) fn find(package: &Path) -> Option<String> {
    let (id, is_dirty) = match std::fs::read_to_string(package.join(VCS_INFO)) {
        Ok(json) => {
            let json: String = json.split_whitespace().collect();
            let id = json.split_once(r#""sha1":""#)?.1.split('"').next()?;
            (id.to_owned(), json.contains(r#""dirty":true"#))
        }
        Err(_) => {
            let root = own_repository(package)?;
            let changes = git(root, &["status", "--porcelain", "--untracked-files=no", "crates"])?;
            (git(root, &["rev-parse", "HEAD"])?, !changes.is_empty())
        }
    };
    Some(abbreviate(&id)? + if is_dirty { "-dirty" } else { "" })
}

/// Abbreviates a commit id to a fixed length. Git's default length varies between clones, which
/// would make identical builds look different.
pub(crate) fn abbreviate(id: &str) -> Option<String> {
    let is_id = id.len() >= 7 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_id.then(|| id[..id.len().min(8)].to_ascii_lowercase())
}

/// Lists the paths whose change reruns the build script. Only a release build watches `HEAD`, so
/// that a commit alone recompiles nothing during development.
pub(crate) fn inputs(package: &Path, is_release: bool) -> Vec<PathBuf> {
    let mut paths = vec![package.join(VCS_INFO)];
    if let Some(root) = own_repository(package) {
        paths.extend(LIBRARIES.map(|name| root.join("crates").join(name).join("src")));
        if is_release {
            paths.push(root.join("crates/keylane-cli/src"));
            // A packed branch has no file, but the reflog or the reftable changes with it.
            let branch = git(root, &["symbolic-ref", "HEAD"]);
            for name in ["HEAD", "logs/HEAD", "reftable"].into_iter().chain(branch.as_deref()) {
                paths.extend(git(root, &["rev-parse", "--git-path", name]).map(|it| root.join(it)));
            }
        }
    }
    // Cargo treats a missing path as changed in every build.
    paths.retain(|path| path.exists());
    paths
}

/// Returns the root of Keylane's own repository, if the package is in it. Git alone would also find
/// an enclosing repository, whose commits are not Keylane's.
fn own_repository(package: &Path) -> Option<&Path> {
    let root = package.parent()?.parent()?;
    (root.join(".git").exists() && root.join(LANDMARK).exists()).then_some(root)
}

/// Runs Git, and returns its output if it succeeds.
pub(crate) fn git(folder: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // If a Git hook runs the build, these variables point to the hook's repository.
    for variable in ["GIT_DIR", "GIT_COMMON_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"] {
        git.env_remove(variable);
    }
    let output =
        git.current_dir(folder).arg("--no-optional-locks").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
