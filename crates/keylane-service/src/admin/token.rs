//! The admin token, which is reloaded when its file changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::text_file::{self, Kind};
use parking_lot::Mutex;
use subtle::ConstantTimeEq;

/// A request reloads the token file if the last read is at least this old.
const RELOAD_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Token {
    file: Option<PathBuf>,
    state: Arc<Mutex<State>>,
}

struct State {
    text: String,
    read_at: Instant,
    is_failing: bool,
}

fn check(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("a token is printable ASCII without spaces, not empty".to_owned());
    }
    Ok(text.to_owned())
}

fn read(file: &Path) -> Result<String, String> {
    check(&text_file::read(file, Kind::Secret).map_err(|error| error.to_string())?)
}

impl Token {
    pub(super) fn new(text: String) -> Self {
        let state = State { text, read_at: Instant::now(), is_failing: false };
        Self { file: None, state: Arc::new(Mutex::new(state)) }
    }

    pub(crate) fn checked(text: &str) -> Result<Self, String> {
        check(text).map(Self::new)
    }

    pub(crate) fn from_file(file: &Path) -> Result<Self, String> {
        Ok(Self { file: Some(file.to_owned()), ..Self::new(read(file)?) })
    }

    pub(super) async fn accepts(&self, given: &str) -> bool {
        // While a reload is due, each request rereads the file itself instead of relying on another
        // request's reload. So no request is accepted with an outdated token.
        if self.file.is_some() && self.state.lock().read_at.elapsed() >= RELOAD_AFTER {
            let token = self.clone();
            // Joining fails only if the runtime is shutting down.
            drop(tokio::task::spawn_blocking(move || token.reload()).await);
        }
        given.as_bytes().ct_eq(self.state.lock().text.as_bytes()).into()
    }

    /// Rereads the token file. Keeps the previous token while the file is unreadable or empty, as
    /// it is during a rewrite.
    fn reload(&self) {
        let Some(file) = &self.file else { return };
        let started = Instant::now();
        let result = read(file);
        let mut state = self.state.lock();
        if started < state.read_at {
            return;
        }
        state.read_at = started;
        let was_failing = std::mem::replace(&mut state.is_failing, result.is_err());
        match result {
            Ok(text) if text != state.text => {
                log::info!("the admin token in {} has changed", file.display());
                state.text = text;
            }
            Err(error) if !was_failing => {
                log::warn!("keeping the previous admin token: {}: {error}", file.display());
            }
            _ => {}
        }
    }
}
