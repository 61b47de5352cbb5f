//! Runs the service, and talks to it.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// How long a test waits for something before it says that it will not come.
const PATIENCE: Duration = Duration::from_secs(60);

/// The service, running; killed at the end.
pub(crate) struct Service {
    process: Child,
    pub(crate) address: String,
    pub(crate) admin: String,
}

/// The service's command, with free ports.
pub(crate) fn command(folder: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_example-service"));
    command.env("FOLDER", folder).env("ADDRESS", "127.0.0.1:0").env("ADMIN_PORT", "0");
    command.env("RUST_LOG", "info");
    command
}

impl Service {
    /// Starts it on a free port, and waits until it listens.
    pub(crate) fn start(folder: &Path) -> Self {
        Self::spawn(&mut command(folder))
    }

    pub(crate) fn spawn(command: &mut Command) -> Self {
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut log = BufReader::new(process.stderr.take().unwrap()).lines();
        let mut said = Vec::new();
        let address = loop {
            let Some(line) = log.next() else { panic!("it has ended: {said:#?}") };
            let line = line.unwrap();
            match line.split_once("listens on ") {
                Some((_, address)) => break address.to_owned(),
                None => said.push(line),
            }
        };
        // A full pipe would hold it up.
        thread::spawn(move || {
            let say = |line| drop(writeln!(std::io::stderr(), "{line}"));
            log.map_while(Result::ok).for_each(say);
        });
        let (_, admin) = said.iter().find_map(|line| line.split_once("admin port: ")).unwrap();
        Self { process, address, admin: admin.to_owned() }
    }

    /// Ends it at once, whatever it is doing.
    pub(crate) fn kill(mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    /// Asks it to end, and waits until it has.
    pub(crate) fn stop(mut self) {
        let id = self.process.id().to_string();
        assert!(Command::new("kill").arg(id).status().unwrap().success());
        assert!(self.process.wait().unwrap().success());
    }

    pub(crate) fn get(&self, path: &str) -> Result<String, ureq::Error> {
        ureq::get(format!("http://{}{path}", self.address)).call()?.body_mut().read_to_string()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Sends an order; whether it was accepted.
pub(crate) fn order(address: &str, id: usize, account: usize, cents: i64) -> bool {
    let order = format!(r#"{{"id": "{id}", "account": "{account}", "cents": {cents}}}"#);
    let request = ureq::post(format!("http://{address}/orders"));
    request.content_type("application/json").send(order).is_ok_and(|answer| answer.status() == 202)
}

/// Waits for something that nobody announces.
#[track_caller]
pub(crate) fn eventually(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < deadline, "waited {PATIENCE:?} in vain for: {what}");
        thread::park_timeout(Duration::from_millis(20));
    }
}
