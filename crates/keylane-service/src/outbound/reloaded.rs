//! Values from files that are read again after a second, so that secrets can rotate.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const RELOAD_AFTER: Duration = Duration::from_secs(1);
/// Enough for a bundle of all public roots.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// A value that is loaded again when it is used.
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
    /// Loads the first value. Warnings about later ones name `setting`.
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

    /// The value of one file. `parse` gets its trimmed text, and says what the file must contain.
    pub fn file(
        setting: &str,
        path: String,
        parse: fn(&str) -> Result<T, &'static str>,
    ) -> Result<Self, String> {
        Self::new(setting, move || {
            let bytes = read_file(path.as_ref())?;
            let text = str::from_utf8(&bytes).map_err(|_| "the file is not UTF-8")?;
            parse(text.trim()).map_err(|problem| format!("the file {problem}"))
        })
    }

    /// Keeps the previous value while a file is invalid, as it may be during a rotation.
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

/// Errors omit the path, in case the secret itself was given in its place.
pub(super) fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path);
    file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(|error| format!("the file cannot be read: {error}"))?;
    Ok(bytes)
}
