//! Values that are reloaded from their files at most once per second, so that secrets can be
//! rotated.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::text_file::{self, Kind};
use parking_lot::Mutex;

const RELOAD_AFTER: Duration = Duration::from_secs(1);

/// A cached value that is reloaded on access once its interval has passed.
pub struct Reloaded<T> {
    setting: String,
    interval: Duration,
    load: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    cached: Mutex<Cached<T>>,
}

struct Cached<T> {
    value: Arc<T>,
    read_at: Instant,
    is_stale: bool,
}

impl<T: 'static> Reloaded<T> {
    /// Loads the initial value. `setting` names it in warnings about failed reloads.
    pub fn new(
        setting: &str,
        load: impl Fn() -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let cached = Cached { value: Arc::new(load()?), read_at: Instant::now(), is_stale: false };
        Ok(Self {
            setting: setting.to_owned(),
            load: Box::new(load),
            interval: RELOAD_AFTER,
            cached: Mutex::new(cached),
        })
    }

    pub(super) fn every(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// Loads the value from one file. `parse` receives the trimmed text, and its error describes
    /// what the file must contain.
    pub fn file(
        setting: &str,
        path: String,
        parse: fn(&str) -> Result<T, &'static str>,
    ) -> Result<Self, String> {
        Self::new(setting, move || {
            let text = text_file::read(&path, Kind::Secret).map_err(unreadable)?;
            parse(text.trim()).map_err(|problem| format!("the file {problem}"))
        })
    }

    /// Returns the current value. While the file is invalid, as it may be during a rotation, the
    /// previous value is kept.
    pub fn get(&self) -> Arc<T> {
        let mut cached = self.cached.lock();
        if cached.read_at.elapsed() >= self.interval {
            cached.read_at = Instant::now();
            match (self.load)() {
                Ok(value) => {
                    cached.value = Arc::new(value);
                    cached.is_stale = false;
                }
                Err(error) if !cached.is_stale => {
                    cached.is_stale = true;
                    log::warn!("{}: {error}; keeping the previous value", self.setting);
                }
                Err(_) => {}
            }
        }
        Arc::clone(&cached.value)
    }
}

/// Describes a failed read without the path, in case the user gave the secret itself instead of a
/// path.
pub(super) fn unreadable(error: std::io::Error) -> String {
    format!("the file cannot be read: {error}")
}
