//! Creates librdkafka's clients, and retires them after a [replacement](super::replacement).

use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::ClientConfig;

use super::rebootstrap::{Rebootstrap, Recovery};
use super::replacement::Replacement;
use crate::Error;
use crate::config::{Options, Topics};
use crate::native::{Client, Code, Event, Reader};
use crate::signal::Signal;
use crate::source::EVENTS_PER_ROUND;
use crate::source::group::DEBUG_CONTEXTS;
use crate::token::Tokens;

/// How long a replaced client may take to leave its group. After that, its session expires.
const LEAVE_MAX: Duration = Duration::from_secs(5);
/// How often a client replacement is polled, because librdkafka raises no signal when a close
/// finishes.
pub(crate) const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Creates clients, and keeps a replaced client until it has left the group.
pub(crate) struct Clients {
    config: ClientConfig,
    rebootstrap: Rebootstrap,
    tokens: Option<Tokens>,
    signal: Arc<Signal>,
    leaving: Option<(Client, Instant)>,
    /// A second client, with `read_committed`, for looking up committed offsets. It exists if
    /// outputs are enabled and the source's client uses `read_uncommitted`, because a lookup waits
    /// for open transactions only with `read_committed`.
    stable: Option<Client>,
    /// Set if the last round of `poll` left events unhandled. Those events were queued no earlier
    /// than this time.
    events_since: Option<Instant>,
}

impl Clients {
    pub(crate) fn new(config: &ClientConfig, tokens: Option<Tokens>, signal: Arc<Signal>) -> Self {
        let rebootstrap = Rebootstrap::new(config);
        Self {
            config: config.clone(),
            rebootstrap,
            tokens,
            signal,
            leaving: None,
            stable: None,
            events_since: None,
        }
    }

    pub(crate) fn create_with<'a>(
        &self,
        properties: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Client, Error> {
        let mut config = self.config.clone();
        for (name, value) in properties {
            config.set(name, value);
        }
        Client::new(&config, Arc::clone(&self.signal), self.tokens.clone())
    }

    pub(crate) fn create(&self, options: &Options) -> Result<(Client, Reader), Error> {
        let is_member = matches!(options.topics, Topics::Subscribe(_));
        // Put our debug contexts last, because a later `-metadata` would disable the log lines that
        // `recreation` reads.
        let contexts = self.config.get("debug").filter(|debug| !debug.trim().is_empty());
        let contexts = contexts.into_iter().chain(["metadata"]);
        let contexts = contexts.chain(is_member.then_some(DEBUG_CONTEXTS));
        let contexts = contexts.collect::<Vec<_>>().join(",");
        let properties = [Some(("debug", contexts.as_str())), self.rebootstrap.property()];
        let prefetch = options.prefetch.properties();
        let prefetch = prefetch.iter().map(|(name, value)| (*name, value.as_str()));
        let client = self.create_with(properties.into_iter().flatten().chain(prefetch))?;
        let reader = client
            .reader(options.headers)
            .map_err(|error| Error::new(format!("start a thread beside librdkafka's: {error}")))?;
        Ok((client, reader))
    }

    pub(crate) fn set_stable(&mut self, stable: Option<Client>) {
        self.stable = stable;
    }

    /// Returns the client that looks up committed offsets, if that needs a second client.
    pub(crate) fn stable(&self) -> Option<&Client> {
        self.stable.as_ref()
    }

    pub(crate) fn serve_stable_events(&self) {
        while let Some(stable) = &self.stable
            && let Some(event) = stable.next_event()
        {
            // Ignore this client's error events. The same errors also make its lookups fail, and
            // are handled there.
            if matches!(event, Event::TokenWanted) {
                stable.refresh_token();
            }
        }
    }

    /// Returns a time no later than that at which the oldest unhandled event was queued.
    pub(crate) fn take_events_since(&mut self) -> Instant {
        let since = self.signal.take_first_activity();
        self.events_since.take().unwrap_or(since)
    }

    /// Leaves the remaining events, which were queued no earlier than `since`, to the next round.
    pub(crate) fn defer_events(&mut self, since: Instant) {
        self.events_since = Some(since);
        self.signal.activity();
    }

    pub(crate) fn rebootstrap_after(
        &mut self,
        client: &Client,
        replacement: &mut Replacement,
        error: Option<Code>,
        now: Instant,
    ) {
        match self.rebootstrap.after(error, now) {
            None => {}
            Some(Recovery::AddServers(servers)) => client.add_servers(servers),
            Some(Recovery::ReplaceClient) => {
                let text = "must reconnect: the known brokers provide no metadata";
                replacement.on_failure(text.to_owned());
                self.signal.activity();
            }
        }
    }

    /// Starts to close a replaced client. A client with a fatal error cannot leave the group, and
    /// is dropped at once.
    pub(crate) fn retire(&mut self, client: Client, has_pending_revoke: bool, now: Instant) {
        if client.begin_close().is_ok() {
            if has_pending_revoke {
                client.unassign_while_closing();
            }
            self.leaving = Some((client, now + LEAVE_MAX));
        }
    }

    /// Handles the events of the replaced client, and returns whether that client is gone.
    pub(crate) fn has_left(&mut self, now: Instant) -> bool {
        let Some((client, deadline)) = &self.leaving else { return true };
        // Limit the number of events, because each poll can log another line and the loop might
        // never end.
        for event in std::iter::from_fn(|| client.next_event()).take(EVENTS_PER_ROUND) {
            match event {
                Event::Assign(_) | Event::Revoke(_) => client.unassign_while_closing(),
                Event::TokenWanted => client.refresh_token(),
                _ => {}
            }
        }
        if client.is_closed() || now >= *deadline {
            self.leaving = None;
        }
        self.leaving.is_none()
    }
}
