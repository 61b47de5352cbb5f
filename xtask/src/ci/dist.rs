//! Tests the packages of `cargo xtask dist` as on a machine without Rust, and the example
//! deployments.
//!
//! The commands of the forwarding guide are run with the wheel, and again with the image. Then
//! `dist/forward.py` forwards from a TLS broker with the settings of an example deployment.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use xtask::brokers::{Broker, Place, Running};

use super::python::Environment;
use super::shell::{must_pass, output, output_within, program};
use super::{Depth, Done, debian, is_gate, pages};
use crate::dist::{self, Packages, USER, VERSION};
use crate::folders::{root, target_folder};
use crate::integration::with_java;
use crate::outcome::{Ended, Failure, say};

const TOOLS: [&str; 3] =
    ["confluent-kafka==2.17.0", "kubernetes-validate==1.37.0", "PyYAML==6.0.5"];
/// The oldest Kubernetes version that the sidecar example supports, and the newest that the
/// validator knows.
const KUBERNETES: [&str; 2] = ["1.33", "1.37"];
const EXAMPLES: [&str; 3] = ["docs/deploy/sidecar.yaml", "docs/deploy/forwarder.yaml", SERVICE];
/// The example deployment that runs the user's own image instead of Keylane's.
const SERVICE: &str = "docs/deploy/service.yaml";
/// The `PATH` of a machine without Rust.
const SYSTEM_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
const LIMIT: Duration = Duration::from_secs(600);

pub(super) fn run(_: Depth) -> Ended<Done> {
    check(&dist::build(None)?)
}

/// Validates the example deployments against Kubernetes' schemas.
pub(super) fn deploy(_: Depth) -> Ended<Done> {
    let tools = Environment::with("dist", &TOOLS)?;
    for (version, example) in KUBERNETES.iter().flat_map(|it| EXAMPLES.map(|file| (it, file))) {
        let mut validate = tools.command("kubernetes-validate")?;
        validate.args(["--strict", "--kubernetes-version", version, example]);
        let printed = output(validate)?;
        // The validator only warns about an unknown kind or API version, so treat warnings as
        // failures.
        if printed.is_empty() || !printed.lines().all(|line| line.contains("INFO")) {
            return Err(Failure::Broken(format!("{example} is not fully validated:\n{printed}")));
        }
        let text = fs::read_to_string(root().join(example));
        let has_version = text.is_ok_and(|text| text.contains(&format!("/keylane:{VERSION}\n")));
        if !has_version && example != SERVICE {
            return Err(Failure::Broken(format!("{example} does not use keylane:{VERSION}")));
        }
    }
    Ok(Done::Passed)
}

pub(crate) fn check(packages: &Packages) -> Ended<Done> {
    let is_root = output(program(Path::new("id"), &["-u"]))?.trim() == "0";
    // The image test needs root. Use sudo only in CI, because a developer would not expect a test
    // to call it.
    let image = packages.image.as_ref().filter(|_| is_root || is_gate());
    let folder = TempDir::new().map_err(|error| Failure::other("create a folder", error))?;
    let place =
        Place { folder: target_folder().join("brokers/kafka-dist"), ..Place::usual(Broker::Kafka) };
    check_tarball(&packages.tarball, folder.path())?;
    let done = with_java(|| {
        place.discard()?;
        let kafka = place.up()?;
        let checked = check_wheel(&packages.wheel, folder.path(), &kafka)
            .and_then(|()| image.map_or(Ok(()), |it| check_image(it, folder.path(), &kafka)));
        checked.and(place.discard())
    })?;
    if packages.image.is_some() && image.is_none() {
        return Ok(Done::Skipped("the image's chroot needs root, or CI=true and sudo".to_owned()));
    }
    Ok(done)
}

/// Verifies the checksums of all packages, then unpacks the tarball and runs its binary.
fn check_tarball(tarball: &Path, folder: &Path) -> Ended {
    let mut checksums = program(Path::new("shasum"), &["-a", "256", "--check", "SHA256SUMS"]);
    checksums.current_dir(tarball.parent().unwrap_or(tarball));
    must_pass(checksums)?;
    let unpacked = folder.join("tarball");
    extract(tarball, &unpacked, &["--strip-components=1"])?;
    must_pass(program(&unpacked.join("keylane"), &["--version"]))
}

fn check_wheel(wheel: &Path, folder: &Path, kafka: &Running) -> Ended {
    let environment = Environment::create(&folder.join("venv"))?;
    let path = format!("{}:{SYSTEM_PATH}", environment.bin().display());
    let script = r#"! command -v cargo && pip install --no-index --disable-pip-version-check "$0""#;
    let mut install = program(Path::new("sh"), &["-c", script, &wheel.to_string_lossy()]);
    install.env("PATH", &path);
    must_pass(install)?;
    follow_guide(&path, kafka)?;
    let mut forward = forward(&path, EXAMPLES[0], kafka)?;
    forward.arg("--measure");
    output_within(forward, LIMIT).map(|printed| say(&printed))
}

fn check_image(image: &Path, folder: &Path, kafka: &Running) -> Ended {
    let rootfs = unpack_image(image, folder)?;
    let bin = folder.join("bin");
    let script = include_str!("dist/chroot.sh")
        .replace("@ROOT@", &rootfs.to_string_lossy())
        .replace("@USER@", &USER.to_string());
    let prepare = || {
        // Create what a container runtime would provide, and a mount point for a volume.
        ["dev", "proc", "mnt"].iter().try_for_each(|it| fs::create_dir(rootfs.join(it)))?;
        fs::write(rootfs.join("etc/hosts"), "127.0.0.1 localhost\n")?;
        fs::create_dir(&bin)?;
        fs::write(bin.join("keylane"), script)?;
        xtask::system::set_mode(bin.join("keylane"), 0o755)
    };
    prepare().map_err(|error| Failure::other("prepare the chroot", error))?;
    let path = format!("{}:{}:{SYSTEM_PATH}", bin.display(), folder.join("venv/bin").display());
    follow_guide(&path, kafka)?;
    let mut forward = forward(&path, EXAMPLES[1], kafka)?;
    forward.arg("--image").arg(rootfs);
    output_within(forward, LIMIT).map(|printed| say(&printed))
}

/// Unpacks the image and returns its root file system. umoci verifies the digests, independently of
/// the code that wrote the image.
fn unpack_image(image: &Path, folder: &Path) -> Ended<PathBuf> {
    let [tool, layout, bundle] = ["umoci", "layout", "bundle"].map(|name| folder.join(name));
    debian::unpack(&["umoci"], &tool)?;
    extract(image, &layout, &[])?;
    let mut unpack = program(&tool.join("usr/bin/umoci"), &["unpack", "--rootless", "--image"]);
    unpack.arg(format!("{}:{VERSION}", layout.display())).arg(&bundle);
    must_pass(unpack)?;
    let failed = |error: &dyn std::fmt::Display| Failure::other("read the image's settings", error);
    let config = fs::read(bundle.join("config.json")).map_err(|error| failed(&error))?;
    let config: Value = serde_json::from_slice(&config).map_err(|error| failed(&error))?;
    // Check that the image specifies the same user and program as the chroot uses.
    let process = &config["process"];
    let found = json!([process["user"]["uid"], process["user"]["gid"], process["args"][0]]);
    if found != json!([USER, USER, "/usr/local/bin/keylane"]) {
        return Err(Failure::Broken(format!("the image would run {process}")));
    }
    Ok(bundle.join("rootfs"))
}

fn extract(archive: &Path, folder: &Path, options: &[&str]) -> Ended {
    fs::create_dir(folder).map_err(|error| Failure::other(folder.display(), error))?;
    let mut tar = program(Path::new("tar"), &["-xf"]);
    tar.arg(archive).args(options).current_dir(folder);
    must_pass(tar)
}

fn follow_guide(path: &str, kafka: &Running) -> Ended {
    let variables = BTreeMap::from([("PATH".to_owned(), path.to_owned())]);
    pages::follow(pages::FORWARD, variables, &kafka.address, LIMIT).map_err(Failure::Broken)
}

/// Returns a command that runs `dist/forward.py` with the `keylane` binary found in `path`.
fn forward(path: &str, example: &str, kafka: &Running) -> Ended<Command> {
    let tls = kafka.tls.as_ref().ok_or_else(|| Failure::Other("Kafka has no TLS port".into()))?;
    let mut script = Environment::with("dist", &TOOLS)?.command("python")?;
    script.args(["xtask/src/ci/dist/forward.py", "--example", example]).env("PATH", path);
    script.args(["--plain", &kafka.address, "--login", &tls.login, "--ca"]).arg(&tls.certificate);
    Ok(script)
}
