//! A webhook dispatcher as a process: this test program, started again for the current test.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use keylane_harness::process::{Process, test_command, wait_for_stop_request};
use keylane_service::{Call, Service, Settings};
use keylane_testkit::wait;
use serde::Deserialize;
use serde_json::json;

use crate::Shell;

/// The variable with the member's name, which is also the prefix of its files.
const NAME: &str = "TEST_MEMBER";
/// While this file exists, endpoints that are called `broken…` succeed.
pub(super) const FIXED: &str = "fixed";
/// The name of a member that does not route by the payload's fields.
pub(super) const BY_MESSAGE_KEY: &str = "plain";

pub(super) struct Member {
    process: Process,
    /// The address of the member's admin API.
    pub(super) address: String,
    calls: PathBuf,
}

#[derive(Deserialize)]
struct Hook {
    endpoint: String,
    n: u64,
}

/// Returns a webhook payload. Each endpoint has its own tenant.
pub(super) fn hook(endpoint: &str, n: usize) -> String {
    json!({"endpoint": endpoint, "customer": format!("of-{endpoint}"), "n": n}).to_string()
}

/// Polls until there is a result. The limit is generous, for a loaded machine.
#[track_caller]
pub(crate) fn until<T>(what: &str, mut result: impl FnMut() -> Option<T>) -> T {
    let attempt = || result().ok_or(());
    match wait::retry(Duration::from_secs(120), Duration::from_millis(100), attempt) {
        Ok(result) => result,
        Err(()) => panic!("timed out until {what}"),
    }
}

impl Member {
    /// Starts a member process. A member with the same name reuses the same files.
    pub(super) fn start(shell: &Shell, name: &str, settings: &[(&str, &str)]) -> Self {
        let (address, rules) = (shell.path(&format!("{name}.address")), format!("{name}.toml"));
        _ = fs::remove_file(&address);
        File::options().append(true).create(true).open(shell.path(&rules)).unwrap();
        let own = [("ADMIN__ADDRESS", "127.0.0.1:0"), ("PROBES", "false"), ("RULES_FILE", &rules)];
        let variables = own.iter().chain(settings).map(|(name, it)| (format!("HOOKS_{name}"), it));
        let mut command = test_command(std::thread::current().name().unwrap()).unwrap();
        command.env(NAME, name).envs(variables).current_dir(shell.path(""));
        let process = Process::spawn(&mut command).unwrap();
        let calls = shell.path(&format!("{name}.calls"));
        let mut member = Self { process, address: String::new(), calls };
        member.address = until("the member listens", || {
            let exited = member.process.try_wait().unwrap();
            let written = fs::read_to_string(&address).unwrap_or_default();
            let address = written.strip_suffix('\n');
            assert!(address.is_some() || exited.is_none(), "the member has exited");
            address.map(str::to_owned)
        });
        member
    }

    /// Returns the numbers of an endpoint's messages, once for each call that has started.
    #[cfg_attr(
        not(all(feature = "kafka", feature = "rocketmq")),
        expect(dead_code, reason = "for Kafka")
    )]
    pub(super) fn calls(&self, endpoint: &str) -> Vec<u64> {
        let text = fs::read_to_string(&self.calls).unwrap();
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let calls = lines.filter_map(|line| line.split_once(' '));
        calls.filter(|(_, name)| *name == endpoint).map(|(n, _)| n.parse().unwrap()).collect()
    }

    #[cfg_attr(
        not(all(feature = "kafka", feature = "rocketmq")),
        expect(dead_code, reason = "for Kafka")
    )]
    pub(super) fn has_exited(&mut self) -> bool {
        self.process.try_wait().unwrap().is_some()
    }

    /// Stops the member gracefully.
    #[cfg_attr(
        not(all(feature = "kafka", feature = "rocketmq")),
        expect(dead_code, reason = "for Kafka")
    )]
    pub(super) fn stop(&mut self) {
        assert!(self.process.wait().unwrap().success());
    }
}

pub(super) fn is_this_process() -> bool {
    std::env::var_os(NAME).is_some()
}

/// Runs until standard input closes, so a member never outlives its test.
pub(super) fn serve() {
    let name = std::env::var(NAME).unwrap();
    env_logger::init_from_env(env_logger::Env::default().default_filter_or("off"));
    let calls = File::options().append(true).create(true).open(format!("{name}.calls")).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let _entered = runtime.enter();
    // Scenarios send an endpoint's messages to every partition, so that every member has some.
    let settings = Settings::from_env("HOOKS").unwrap().set_default("spread_keys", true);
    let service = Service::new(settings).json::<Hook>();
    let service = match &*name {
        BY_MESSAGE_KEY => service,
        _ => service.key_field("/endpoint").tenant_field("/customer"),
    };
    let running = service.run(calls, deliver).start().unwrap();
    let address = running.admin_address().unwrap();
    fs::write(format!("{name}.address"), format!("{address}\n")).unwrap();
    wait_for_stop_request();
    runtime.block_on(running.stop()).unwrap();
}

async fn deliver(Hook { endpoint, n }: Hook, call: Call<File>) -> Result<(), String> {
    call.state().write_all(format!("{n} {endpoint}\n").as_bytes()).unwrap();
    if endpoint == "hanging" {
        call.cancelled().await;
        return Err("no response".to_owned());
    }
    if endpoint == "fatal" {
        std::process::exit(70); // Unlike an abort, it writes no core file.
    }
    if endpoint == "flood" {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    match endpoint.starts_with("broken") && !fs::exists(FIXED).unwrap() {
        true => Err(format!("{endpoint} returned 500")),
        false => Ok(()),
    }
}
