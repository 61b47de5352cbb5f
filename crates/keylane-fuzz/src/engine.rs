//! Fuzzes the engine's options with arbitrary numbers, durations and names.

use std::time::Duration;

use bytes::Bytes;
use keylane::{
    Adaptive, CircuitBreaker, Consumer, ConsumerBuilder, Exhausted, FailurePolicy, Limits, Mode,
    NoKey, OutOfRange, Outcome, Rate, StartFrom, Tenants, listen,
};
use keylane_harness::memory::MemoryTopic;

/// The timeout for stopping a consumer that has three messages to process.
const STOP: Duration = Duration::from_secs(40);

/// Decodes the input as a sequence of options, each an id followed by a value, and builds a
/// consumer.
///
/// An invalid configuration must be rejected before anything starts, with an error that names one
/// of the options that were set. A valid configuration that is cheap to run is started on three
/// messages, and must stop cleanly.
///
/// # Panics
///
/// If the engine violates either requirement.
pub(crate) fn options(bytes: &[u8]) {
    let messages = ["a", "b", "a"].map(|key| (key, Bytes::from_static(b"payload")));
    let queue = keylane::QueueId::new("fuzz", 0);
    let messages = (0..).zip(messages).map(|(at, (key, payload))| {
        let offset = keylane::Offset::new(at).expect("a small number");
        keylane::Message::new(queue, offset).with_key(key).with_payload(payload)
    });
    let topic = MemoryTopic::from_messages(messages);
    let mut given = Given { bytes, set: vec!["mode"], small: Small::default() };
    match given.byte().map(|mode| mode % 4) {
        Some(1) => start(given, Consumer::in_mode(Mode::QueueLocked, topic.source()), |_, b| b),
        Some(2) => start(given, Consumer::in_mode(Mode::Concurrent, topic.source()), |_, b| b),
        _ => start(given, Consumer::builder(topic.source()), |given, b| given.set_for_keys(b)),
    }
}

/// Sets the options that the input encodes, and starts a consumer with them. `set_for_keys` sets an
/// option that exists only in the default mode, which orders by key.
fn start(
    mut given: Given<'_>,
    mut builder: ConsumerBuilder,
    set_for_keys: fn(&mut Given<'_>, ConsumerBuilder) -> ConsumerBuilder,
) {
    let orderly = given.byte() == Some(1);
    while let Some(option) = given.byte() {
        builder = match option % 32 {
            0 => set_for_keys(&mut given, builder),
            option @ 24..=30 => given.set_flow(builder, option),
            option => given.set(builder, option),
        };
    }
    let check_refusal = |error: keylane::Error| {
        let text = error.to_string();
        let named = given.set.iter().any(|option| text.contains(option));
        assert!(error.is_config() && named, "{:?} were set: {text}", given.set);
    };
    if let Err(error) = builder.check() {
        return check_refusal(error);
    }
    if !given.small.is_small() {
        return;
    }
    let started = match orderly {
        true => builder.start(listen::orderly(|_, _| keylane::OrderlyStatus::Success)),
        false => builder.start(listen::each(|_, _| Ok(Outcome::Done))),
    };
    let consumer = match started {
        Ok(consumer) => consumer,
        // Some options are incompatible with an orderly listener.
        Err(error) if orderly => return check_refusal(error),
        // `check` cannot know the listener's concurrency limit or whether the spill directory is
        // writable, so only `start` reports these errors.
        Err(error)
            if ["concurrency_limit", "spill"].iter().any(|it| error.to_string().contains(it)) =>
        {
            return check_refusal(error);
        }
        Err(error) => panic!("they were accepted: {error}"),
    };
    // Wait briefly for the messages, so that flow control's arithmetic runs. The wait is bounded
    // because some settings hold messages back indefinitely.
    for _ in (0..20).take_while(|_| consumer.metrics().succeeded < 3) {
        std::thread::sleep(Duration::from_millis(1));
    }
    let stopped = consumer.stop(STOP);
    assert!(stopped.is_ok(), "{stopped:?}");
}

/// The unread part of the fuzzer's input, and a record of the options decoded so far.
struct Given<'a> {
    bytes: &'a [u8],
    /// The names of the options that were set, spelled as in error messages.
    set: Vec<&'static str>,
    small: Small,
}

/// The options that determine whether a consumer is cheap to start.
struct Small {
    shards: usize,
    channel: usize,
    stack: usize,
}

impl Default for Small {
    fn default() -> Self {
        Self { shards: 16, channel: 1_024, stack: 2 << 20 }
    }
}

impl Small {
    /// Whether there are few threads, small channels, and stacks of moderate size that are still
    /// large enough for instrumented code.
    fn is_small(&self) -> bool {
        self.shards <= 4 && self.channel <= 4_096 && (1 << 20..=4 << 20).contains(&self.stack)
    }
}

impl Given<'_> {
    fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.bytes.split_first()?;
        self.bytes = rest;
        Some(*first)
    }

    /// Reads a length byte, then a big-endian number of up to 8 bytes. Missing bytes count as zero.
    fn number(&mut self) -> u64 {
        let length = self.byte().unwrap_or_default() % 9;
        (0..length).fold(0, |number, _| number << 8 | u64::from(self.byte().unwrap_or_default()))
    }

    fn size(&mut self) -> usize {
        usize::try_from(self.number()).unwrap_or(usize::MAX)
    }

    fn count(&mut self) -> u32 {
        u32::try_from(self.number()).unwrap_or(u32::MAX)
    }

    /// Reads an arbitrary duration, in one of several units.
    fn duration(&mut self) -> Duration {
        let unit = self.byte().unwrap_or_default() % 4;
        let number = self.number();
        match unit {
            0 => Duration::from_nanos(number),
            1 => Duration::from_millis(number),
            2 => Duration::from_secs(number),
            _ => Duration::MAX,
        }
    }

    fn text(&mut self) -> String {
        let length = usize::from(self.byte().unwrap_or_default()).min(self.bytes.len());
        let (text, rest) = self.bytes.split_at(length);
        self.bytes = rest;
        String::from_utf8_lossy(text).into_owned()
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[usize::from(self.byte().unwrap_or_default()) % from.len()]
    }

    /// Sets one of the options that exist only in the mode that orders by key.
    fn set_for_keys(&mut self, builder: ConsumerBuilder) -> ConsumerBuilder {
        let (name, builder) = match self.byte().unwrap_or_default() % 9 {
            0 => ("route_by", builder.route_by(|message| Ok(message.key_bytes().cloned()))),
            1 => ("pin_shards", builder.pin_shards(true)),
            2 => ("no_key", builder.no_key(NoKey::ByQueue)),
            3 => ("no_key", builder.no_key(NoKey::Spread)),
            4 => {
                // Choose between two fixed paths, so that the fuzzer cannot write to arbitrary
                // directories.
                let directories = [std::env::temp_dir(), std::env::temp_dir().join("no\0such")];
                let directory = &directories[self.pick(&[0, 1])];
                ("spill", builder.spill(directory, self.number()))
            }
            5 => ("route_version", builder.route_version(self.count())),
            6 => ("metadata_by_key", builder.metadata_by_key(self.pick(&[true, false]))),
            8 => ("tenants", builder.tenants(self.tenants())),
            _ => ("batch_distinct_keys", builder.batch_distinct_keys(true)),
        };
        self.set.push(name);
        builder
    }

    fn tenants(&mut self) -> Tenants {
        self.set.push("limits.");
        let limits = match self.byte().unwrap_or_default() % 4 {
            0 => Limits::default().weight(self.count()),
            1 => Limits::default().concurrency(self.size()),
            2 => Limits::default().rate(self.rate()),
            _ => {
                self.set.push("circuit_breaker");
                let breaker = CircuitBreaker::default().failures(self.count());
                Limits::default().circuit_breaker(breaker.probe_interval(self.duration()))
            }
        };
        let tenants = Tenants::by(|message| Ok(message.key_bytes().cloned())).limits(limits);
        if self.pick(&[false, true]) { tenants.version(self.count()) } else { tenants }
    }

    /// Sets an option of flow control.
    fn set_flow(&mut self, builder: ConsumerBuilder, option: u8) -> ConsumerBuilder {
        let (name, builder) = match option {
            24 => ("call_timeout", builder.call_timeout(self.duration())),
            25 => ("concurrency_limit", builder.concurrency_limit(self.size())),
            26 => ("rate_limit", builder.rate_limit(self.rate())),
            27 => ("key_rate_limit", builder.key_rate_limit(self.rate())),
            28 => {
                let breaker = CircuitBreaker::default().failures(self.count());
                let mut breaker = breaker.probe_interval(self.duration());
                if self.pick(&[false, true]) {
                    breaker = breaker.open_time_max(self.duration());
                }
                ("circuit_breaker", builder.circuit_breaker(breaker))
            }
            29 => ("dead_key_after", builder.dead_key_after(self.count())),
            _ => {
                let adaptive = Adaptive::default().initial(self.size());
                ("adaptive_concurrency", builder.adaptive_concurrency(adaptive))
            }
        };
        self.set.push(name);
        builder
    }

    /// Reads a rate, either as the raw bits of a float or as a number of millionths. The latter
    /// form produces valid rates more often.
    fn rate(&mut self) -> Rate {
        let number = self.number();
        let rate = Rate::per_second(self.pick(&[number as f64 / 1e6, f64::from_bits(number)]));
        if self.pick(&[false, true]) { rate.burst(self.count()) } else { rate }
    }

    /// Sets the option with the id `option` to a value read from the input.
    fn set(&mut self, builder: ConsumerBuilder, option: u8) -> ConsumerBuilder {
        let (name, builder) = match option {
            1 => {
                self.small.shards = self.size();
                ("shards", builder.shards(self.small.shards))
            }
            2 => {
                self.small.channel = self.size();
                ("channel_capacity", builder.channel_capacity(self.small.channel))
            }
            3 => ("batch_max", builder.batch_max(self.size())),
            4 => ("linger", builder.linger(self.duration())),
            5 => ("fetch_max", builder.fetch_max(self.size())),
            6 => ("fetch_bytes_max", builder.fetch_bytes_max(self.size())),
            7 => ("in_flight_max", builder.in_flight_max(self.size())),
            8 => ("in_flight_bytes_max", builder.in_flight_bytes_max(self.size())),
            9 => ("queue_in_flight_max", builder.queue_in_flight_max(self.size())),
            10 => ("span_max", builder.span_max(self.number())),
            11 => ("commit_interval", builder.commit_interval(self.duration())),
            12 => ("commit_count", builder.commit_count(self.number())),
            13 => ("revoke_timeout", builder.revoke_timeout(self.duration())),
            14 => ("stop_timeout", builder.stop_timeout(self.duration())),
            15 => ("stall_after", builder.stall_after(self.duration())),
            16 => ("thread_name", builder.thread_name(self.text())),
            17 => {
                self.small.stack = self.size();
                ("stack_size", builder.stack_size(self.small.stack))
            }
            18 => ("failure.", builder.failure(self.policy())),
            _ => return self.set_choice(builder, option),
        };
        self.set.push(name);
        builder
    }

    /// Sets an option whose value is an enum or a boolean.
    fn set_choice(&mut self, builder: ConsumerBuilder, option: u8) -> ConsumerBuilder {
        let (name, builder) = match option {
            19 => {
                let milliseconds = self.number().cast_signed();
                let all =
                    [StartFrom::Earliest, StartFrom::Latest, StartFrom::TimestampMs(milliseconds)];
                ("start_from", builder.start_from(self.pick(&all)))
            }
            20 => {
                let all = [OutOfRange::Earliest, OutOfRange::Latest, OutOfRange::Fail];
                ("out_of_range", builder.out_of_range(self.pick(&all)))
            }
            21 => ("queue_locks", builder.queue_locks(self.pick(&[true, false]))),
            _ => ("hide_keys", builder.hide_keys(self.pick(&[true, false]))),
        };
        self.set.push(name);
        builder
    }

    fn policy(&mut self) -> FailurePolicy {
        let all = [Exhausted::DeadLetter, Exhausted::Skip, Exhausted::Stop];
        let policy = FailurePolicy::default()
            .backoff(self.duration(), self.duration())
            .jitter(f64::from_bits(self.number()))
            .then(self.pick(&all));
        match u32::try_from(self.number()) {
            Ok(attempts) => policy.attempts_max(attempts),
            Err(_) if self.pick(&[false, true]) => policy.give_up_after(self.duration()),
            Err(_) => policy,
        }
    }
}
