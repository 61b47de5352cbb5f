//! An endpoint that fails for the stuck keys and one tenant, and echoes every other message.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};

use crate::forward::{Endpoint, status};

/// Keys that start with this fail.
pub(super) const STUCK: &str = "stuck";
/// The tenant that fails.
pub(super) const DOWN: &str = "down";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Event {
    pub(super) key: String,
    pub(super) tenant: String,
    /// A unique number that increases in the order of sending.
    pub(super) number: usize,
}

#[derive(Default)]
struct State {
    has_recovered: bool,
    /// The accepted events, each with its request line, whose path names the member.
    accepted: Vec<(Event, String)>,
    numbers: BTreeSet<usize>,
}

impl State {
    fn accepts(&self, event: &Event) -> bool {
        self.has_recovered || !(event.key.starts_with(STUCK) || event.tenant == DOWN)
    }
}

pub(super) struct Receiver {
    endpoint: Endpoint,
    state: Arc<Mutex<State>>,
}

impl Receiver {
    pub(super) fn start() -> Self {
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let endpoint = Endpoint::start(move |request| {
            let body = str::from_utf8(&request.body).unwrap();
            let (event, mut state) = (serde_json::from_str(body).unwrap(), shared.lock().unwrap());
            if !state.accepts(&event) {
                return status(500);
            }
            state.numbers.insert(event.number);
            state.accepted.push((event, request.line.clone()));
            format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len())
        });
        Self { endpoint, state }
    }

    pub(super) fn url(&self) -> &str {
        &self.endpoint.url
    }

    pub(super) fn recover(&self) {
        self.state.lock().unwrap().has_recovered = true;
    }

    pub(super) fn accepts(&self, event: &Event) -> bool {
        self.state.lock().unwrap().accepts(event)
    }

    /// Returns the number of distinct events that were accepted.
    pub(super) fn count(&self) -> usize {
        self.state.lock().unwrap().numbers.len()
    }

    pub(super) fn accepted(&self) -> Vec<Event> {
        self.state.lock().unwrap().accepted.iter().map(|it| it.0.clone()).collect()
    }

    /// Returns how many members have delivered an event with this number or a higher one.
    pub(super) fn senders_from(&self, number: usize) -> usize {
        let state = self.state.lock().unwrap();
        let recent = state.accepted.iter().filter(|it| it.0.number >= number);
        BTreeSet::from_iter(recent.map(|it| &it.1)).len()
    }
}

#[track_caller]
pub(super) fn assert_once_in_order(what: &str, arrived: &[Event], expected: &[Event]) {
    let distinct = BTreeSet::from_iter(arrived.iter().map(|it| it.number));
    let repeated = arrived.len() - distinct.len();
    let lost = expected.iter().filter(|it| !distinct.contains(&it.number)).count();
    let mut last = HashMap::new();
    let late =
        arrived.iter().filter(|it| last.insert(&it.key, it.number) > Some(it.number)).count();
    assert!(
        (repeated, lost, late) == (0, 0, 0),
        "of {} {what}, {repeated} are repeated, {lost} lost and {late} out of order",
        expected.len()
    );
}
