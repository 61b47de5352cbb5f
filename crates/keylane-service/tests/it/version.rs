//! How the build finds its commit, and where a service shows it.

#[path = "../../build/commit.rs"]
mod commit;

use std::fs;
use std::path::Path;

use keylane_service::Outcome;

use crate::fixture::{Member, Topic, logged};
use commit::{find, git, inputs};

const PACKAGE: &str = "crates/keylane-service";
const FILES: [&str; 2] = ["crates/keylane-service/src/lib.rs", "xtask/engine/Cargo.toml"];

fn create(root: &Path, files: &[&str]) {
    for file in files.iter().map(|file| root.join(file)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
}

/// Returns the new commit's first eight digits.
fn commit_all(root: &Path) -> String {
    let commit = "-c user.name=test -c user.email=test@example.com \
                  commit --allow-empty --no-gpg-sign --no-verify -m test";
    for command in ["init", "add .", commit] {
        git(root, &Vec::from_iter(command.split(' '))).expect(command);
    }
    git(root, &["rev-parse", "HEAD"]).unwrap()[..8].to_owned()
}

#[test]
fn a_checkout_has_its_commit_and_only_a_release_build_follows_it() {
    let folder = tempfile::tempdir().unwrap();
    let (root, package) = (folder.path(), &folder.path().join(PACKAGE));
    create(root, &FILES);
    let first = commit_all(root);
    // Cargo adds this file to the checkout of a Git dependency.
    create(root, &[".cargo-ok"]);
    assert_eq!(find(package), Some(first));
    assert_eq!(inputs(package, false), [package.join("src")]);

    git(root, &["pack-refs", "--all"]).unwrap();
    let watched = inputs(package, true);
    let times = || Vec::from_iter(watched.iter().map(|it| it.metadata().unwrap().modified().ok()));
    let before = times();
    let second = commit_all(root);
    assert_ne!(times(), before);
    fs::write(root.join(FILES[0]), "changed").unwrap();
    assert_eq!(find(package), Some(format!("{second}-dirty")));
}

#[test]
fn a_vendored_copy_never_takes_the_commit_of_its_host() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    create(&root.join("third-party"), &FILES);
    create(root, &[FILES[0], "vendor/keylane-service/src/lib.rs"]);
    commit_all(root);
    for place in ["third-party/crates", "crates", "vendor"] {
        let package = &root.join(place).join("keylane-service");
        assert_eq!((find(package), inputs(package, true)), (None, Vec::new()), "{place}");
        for (json, expected) in [
            (r#"{"git": {"sha1": "0123456789abcdef"}}"#, Some("01234567")),
            (r#"{"git": {"sha1": "0123456789abcdef", "dirty": true}}"#, Some("01234567-dirty")),
            (r#"{"git": {"sha1": "not a commit"}}"#, None),
            (r#"{"path_in_vcs": ""}"#, None),
        ] {
            fs::write(package.join(".cargo_vcs_info.json"), json).unwrap();
            assert_eq!(find(package).as_deref(), expected, "{json}");
        }
    }
}

#[test]
fn this_repository_has_the_files_by_which_it_is_recognized() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    assert_eq!(FILES.map(|file| root.join(file).exists()), [true; 2]);
}

#[test]
fn the_log_the_status_and_a_metric_show_version_and_commit() {
    let (version, commit) = (env!("CARGO_PKG_VERSION"), env!("KEYLANE_BUILD_COMMIT"));
    logged();
    let member = Member::start(Topic::new().service(&[]).run((), async |_, _| Outcome::Done));
    assert!(logged().contains(&format!("starting keylane {version} ({commit})\n")));
    let identity = &member.get("/status")["member"];
    assert_eq!([&identity["version"], &identity["commit"]], [version, commit]);
    let series = format!(r#"keylane_build_info{{version="{version}",commit="{commit}"}} 1"#);
    let (_, metrics) = member.probe("/metrics");
    assert!(metrics.contains(&series), "{metrics}");
}
