//! One tab of headless Chromium, driven through the DevTools protocol on a pipe.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use keylane_testkit::wait;
use serde_json::{Value, json};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Chromium's flags, which make only the page under test reachable.
const FLAGS: [&str; 10] = [
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

pub(crate) struct Browser {
    process: Child,
    messages: Receiver<Value>,
    session: Option<Value>,
    requests: u64,
    /// Uncaught exceptions, and violations of the content security policy.
    errors: Vec<Value>,
    _profile: TempDir,
}

impl Browser {
    /// Starts the program in `KEYLANE_CHROMIUM`.
    pub(crate) fn start() -> Self {
        let program = keylane_harness::required("KEYLANE_CHROMIUM");
        let profile = TempDir::new().unwrap();
        let mut command = Command::new("sh");
        // The protocol uses descriptors 3 and 4.
        command.args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >/dev/null"#]).arg(program);
        command.args(FLAGS).arg(format!("--user-data-dir={}", profile.path().display()));
        // Chromium refuses to run as root with its sandbox.
        if Command::new("id").arg("-u").output().unwrap().stdout == b"0\n" {
            command.arg("--no-sandbox");
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = command.spawn().unwrap();
        let (output, (sender, messages)) = (process.stdout.take().unwrap(), mpsc::channel());
        std::thread::spawn(move || {
            for message in BufReader::new(output).split(0).map_while(Result::ok) {
                _ = sender.send(serde_json::from_slice(&message).unwrap());
            }
        });
        let errors = Vec::new();
        let mut it =
            Self { process, messages, session: None, requests: 0, errors, _profile: profile };
        let tab = it.call("Target.createTarget", json!({"url": "about:blank"}))["targetId"].take();
        let mut attached =
            it.call("Target.attachToTarget", json!({"targetId": tab, "flatten": true}));
        it.session = Some(attached["sessionId"].take());
        it.call("Runtime.enable", json!({}));
        it.call("Log.enable", json!({}));
        it.call("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
        it
    }

    pub(crate) fn call(&mut self, method: &str, params: Value) -> Value {
        self.requests += 1;
        let mut request = json!({"id": self.requests, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        self.process.stdin.as_mut().unwrap().write_all(format!("{request}\0").as_bytes()).unwrap();
        loop {
            let mut message = self.messages.recv_timeout(TIMEOUT).expect("Chromium responds");
            if message["id"] == self.requests {
                assert_eq!(message["error"], Value::Null, "{request}");
                return message["result"].take();
            }
            let is_violation = message["params"]["entry"]["source"] == "security";
            if is_violation || message["method"] == "Runtime.exceptionThrown" {
                self.errors.push(message);
            }
        }
    }

    /// Evaluates JavaScript, in which `$` and `$$` select elements and `text` reads one.
    #[track_caller]
    pub(crate) fn eval(&mut self, script: &str) -> Value {
        let expression = format!(
            "{{ const $ = (s) => document.querySelector(s), $$ = (s) => [...document.querySelectorAll(s)], \
             text = (s) => $(s)?.innerText ?? ''; {script} }}"
        );
        let mut result =
            self.call("Runtime.evaluate", json!({"expression": expression, "returnByValue": true}));
        assert_eq!(result["exceptionDetails"], Value::Null, "{script}");
        assert!(self.errors.is_empty(), "{:?}", self.errors);
        result["result"]["value"].take()
    }

    #[track_caller]
    pub(crate) fn until(&mut self, condition: &str) {
        let holds = || self.eval(&format!("Boolean({condition})")) == true;
        let held = wait::poll(TIMEOUT, Duration::from_millis(100), holds);
        assert!(held, "{condition}: {}", self.eval("text('body')"));
    }

    #[track_caller]
    pub(crate) fn until_text(&mut self, selector: &str, expected: &str) {
        self.until(&format!("text({}).includes({})", json!(selector), json!(expected)));
    }

    /// Presses Enter, Tab, Escape or ArrowDown.
    pub(crate) fn press(&mut self, key: &str) {
        let codes = [("Enter", 13), ("Tab", 9), ("Escape", 27), ("ArrowDown", 40)];
        let code = codes.iter().find(|(name, _)| *name == key).unwrap().1;
        for kind in ["keyDown", "keyUp"] {
            let text = if key == "Enter" { "\r" } else { "" };
            let event =
                json!({"type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text});
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Focuses a button, and presses Enter.
    #[track_caller]
    pub(crate) fn activate(&mut self, selector: &str) {
        self.eval(&format!("$({}).focus()", json!(selector)));
        self.press("Enter");
    }

    /// Replaces the text of an input.
    pub(crate) fn fill(&mut self, selector: &str, text: &str) {
        self.eval(&format!("$({0}).focus(); $({0}).select()", json!(selector)));
        self.call("Input.insertText", json!({"text": text}));
    }

    pub(crate) fn emulate(&mut self, (width, height): (u32, u32), scheme: &str) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size);
        self.call("Emulation.setScrollbarsHidden", json!({"hidden": true}));
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call("Emulation.setEmulatedMedia", json!({"features": features}));
        self.until(&format!("innerWidth == {width} && innerHeight == {height}"));
    }

    /// Checks that nothing overflows the window or a card, and stores `status-page/NAME.png` in
    /// Cargo's temporary folder.
    #[track_caller]
    pub(crate) fn screenshot(&mut self, name: &str) {
        let image = self.call("Page.captureScreenshot", json!({}));
        let image = BASE64_STANDARD.decode(image["data"].as_str().unwrap()).unwrap();
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("status-page");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join(format!("{name}.png")), image).unwrap();
        let overflows = "(it) => it.scrollWidth > it.clientWidth + 1";
        let found = format!("$$('html, .card, dialog').filter({overflows}).map((it) => it.id)");
        assert_eq!(self.eval(&found), json!([]), "overflow in {name}");
    }
}

impl Drop for Browser {
    /// Chromium exits, with its helper processes, when the pipe closes.
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        while self.messages.recv_timeout(Duration::from_secs(10)).is_ok() {}
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
