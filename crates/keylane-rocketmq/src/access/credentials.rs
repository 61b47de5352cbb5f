//! Temporary credentials, and the thread that renews them.
//!
//! Requests are signed on threads that must not block, so they only read the latest credentials.

use std::fmt;
use std::panic::{AssertUnwindSafe, RefUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use parking_lot::{Condvar, Mutex};

use crate::Error;

/// The shortest time between two calls of the user's function, and the first delay after a failure.
const DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// How often the wall clock is checked during a wait. Timers stop while a machine is suspended, but
/// credentials expire by the wall clock.
const CLOCK_CHECK_EVERY: Duration = Duration::from_secs(10);

pub(super) type Renewed = Result<Credentials, Box<dyn std::error::Error + Send + Sync>>;
type Function = Box<dyn Fn() -> Renewed + Send + Sync>;

/// Keys that expire, as the function of [`Access::credentials`](crate::Access::credentials) returns
/// them. The secret key and the security token are never printed.
#[derive(Clone)]
pub struct Credentials {
    keys: Keys,
    expires_at: SystemTime,
}

impl Credentials {
    /// Creates credentials that are valid until this time.
    pub fn new(
        access_key: impl Into<String>,
        secret_key: impl Into<String>,
        expires_at: SystemTime,
    ) -> Self {
        let keys = Keys {
            access_key: access_key.into(),
            secret_key: secret_key.into(),
            ..Keys::default()
        };
        Self { keys, expires_at }
    }

    /// Adds the security token that was issued with the keys.
    #[must_use]
    pub fn security_token(mut self, token: impl Into<String>) -> Self {
        self.keys.security_token = token.into();
        self
    }

    /// Returns the delay before renewal: four fifths of the remaining lifetime.
    fn renew_after(&self, now: SystemTime) -> Duration {
        (self.expires_at.duration_since(now).unwrap_or_default() / 5 * 4).max(DELAY_MIN)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("access_key", &self.keys.access_key)
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

/// The keys that sign a request. An empty field counts as not set.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Keys {
    pub(super) access_key: String,
    pub(super) secret_key: String,
    pub(super) security_token: String,
}

/// Renews the credentials for all clones of an `Access`. Dropping it ends the renewal thread, once
/// the user's function has returned.
pub(super) struct Provider {
    shared: Arc<Shared>,
    /// The user's function and the channel of rejections, until the first client starts the thread.
    unstarted: Mutex<Option<(Function, Receiver<()>)>>,
    /// Signals that a server has rejected the latest keys. Dropping it stops the thread.
    rejections: Sender<()>,
}

// `Access` must stay unwind safe. This is sound because the user's function runs only on its own
// thread, and no lock is held while the function runs.
impl RefUnwindSafe for Provider {}

#[derive(Default)]
struct Shared {
    latest: Mutex<Latest>,
    returned: Condvar,
}

#[derive(Default)]
struct Latest {
    keys: Option<Arc<Keys>>,
    /// Counts the changes of the keys.
    generation: u64,
    /// The error of the function's last call, if it failed.
    failure: Option<String>,
}

impl Provider {
    pub(super) fn new(function: Function) -> Self {
        let (rejections, rejected) = bounded(1);
        Self {
            shared: Arc::default(),
            unstarted: Mutex::new(Some((function, rejected))),
            rejections,
        }
    }

    /// Starts the thread unless it is running, and waits for the function's first result.
    pub(super) fn start(&self, timeout: Duration) -> Result<(), Error> {
        if let Some((function, rejected)) = self.unstarted.lock().take() {
            let shared = Arc::clone(&self.shared);
            std::thread::Builder::new()
                .name("rocketmq-credentials".to_owned())
                .spawn(move || shared.run(&function, &rejected))
                .map_err(|error| Error::unreachable(format!("start a thread: {error}")))?;
        }
        let is_pending = |latest: &mut Latest| latest.keys.is_none() && latest.failure.is_none();
        self.shared.returned.wait_while_for(&mut self.shared.latest.lock(), is_pending, timeout);
        Ok(())
    }

    /// Returns the latest keys and their generation. Keys that seem expired are returned too,
    /// because only the broker's clock decides whether they have expired.
    pub(super) fn keys(&self) -> Result<(Arc<Keys>, u64), String> {
        let latest = self.shared.latest.lock();
        match (&latest.keys, &latest.failure) {
            (Some(keys), _) => Ok((Arc::clone(keys), latest.generation)),
            (None, Some(failure)) => Err(failure.clone()),
            (None, None) => Err("the function has not returned yet".to_owned()),
        }
    }

    /// Records that a server has rejected this generation of keys, which may have been replaced
    /// before their expiry.
    pub(super) fn reject(&self, generation: u64) {
        let latest = self.shared.latest.lock();
        if latest.generation == generation {
            // The channel is full if a rejection is pending already.
            let _ = self.rejections.try_send(());
        }
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.shared.latest.lock().failure.clone()
    }
}

impl Shared {
    fn run(&self, function: &Function, rejected: &Receiver<()>) {
        let mut retry_delay = DELAY_MIN;
        let mut pause = DELAY_MIN;
        loop {
            let result = call(function);
            let delay = match &result {
                Ok(credentials) => {
                    retry_delay = DELAY_MIN;
                    credentials.renew_after(SystemTime::now())
                }
                Err(_) => {
                    let delay = retry_delay;
                    retry_delay = RETRY_DELAY_MAX.min(delay * 2);
                    delay
                }
            };
            self.record(result);
            // Forget the rejections from before this call. Cached denials repeat those that remain.
            let _ = rejected.try_recv();
            let start = Instant::now();
            let Some(was_rejected) = sleep(delay, pause, rejected) else { return };
            // Back off while each result is rejected, so that wrong keys do not flood their issuer.
            let is_repeated = was_rejected && start.elapsed() < 2 * RETRY_DELAY_MAX;
            pause = if is_repeated { RETRY_DELAY_MAX.min(pause * 2) } else { DELAY_MIN };
        }
    }

    fn record(&self, result: Result<Credentials, String>) {
        let mut latest = self.latest.lock();
        let was_failing = latest.failure.is_some();
        latest.failure = result.as_ref().err().cloned();
        if let Ok(Credentials { keys, .. }) = &result
            && latest.keys.as_deref() != Some(keys)
        {
            latest.keys = Some(Arc::new(keys.clone()));
            latest.generation += 1;
        }
        drop(latest);
        self.returned.notify_all();
        match result {
            Err(failure) if !was_failing => {
                log::warn!("rocketmq: the credentials cannot be renewed; retrying: {failure}");
            }
            Ok(_) if was_failing => log::info!("rocketmq: the credentials were renewed"),
            _ => {}
        }
    }
}

fn call(function: &Function) -> Result<Credentials, String> {
    match catch_unwind(AssertUnwindSafe(function)) {
        Ok(Ok(new)) if new.keys.access_key.is_empty() || new.keys.secret_key.is_empty() => {
            Err("the function returned an empty key".to_owned())
        }
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err("the function panicked".to_owned()),
    }
}

/// Waits until `delay` has passed on the monotonic clock or on the wall clock. After a rejection,
/// waits only until `pause` has passed. Returns whether there was a rejection, or `None` if the
/// provider was dropped.
fn sleep(mut delay: Duration, pause: Duration, rejected: &Receiver<()>) -> Option<bool> {
    let wall_start = SystemTime::now();
    let start = Instant::now();
    let mut was_rejected = false;
    loop {
        let slept = start.elapsed().max(wall_start.elapsed().unwrap_or_default());
        let remaining = delay.saturating_sub(slept);
        if remaining.is_zero() {
            return Some(was_rejected);
        }
        match rejected.recv_timeout(remaining.min(CLOCK_CHECK_EVERY)) {
            Ok(()) => {
                was_rejected = true;
                delay = delay.min(pause);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_precedes_the_expiry_and_never_spins() {
        let now = SystemTime::now();
        let hour = Duration::from_secs(3_600);
        let renew_after = |expires_at| Credentials::new("a", "s", expires_at).renew_after(now);
        assert_eq!(renew_after(now + hour), Duration::from_mins(48));
        assert_eq!(renew_after(now), DELAY_MIN);
        assert_eq!(renew_after(now - hour), DELAY_MIN);
    }

    #[test]
    fn a_panic_and_an_empty_key_are_failures() {
        let failure = |function: fn() -> Renewed| call(&(Box::new(function) as _)).unwrap_err();
        assert_eq!(failure(|| panic!("as planned")), "the function panicked");
        let empty = || Ok(Credentials::new("a", "", SystemTime::now()));
        assert_eq!(failure(empty), "the function returned an empty key");
    }

    #[test]
    fn secrets_are_not_printed() {
        let credentials = Credentials::new("ak", "hush", SystemTime::now()).security_token("quiet");
        let printed = format!("{credentials:?}");
        assert!(!printed.contains("hush") && !printed.contains("quiet"), "{printed}");
    }
}
