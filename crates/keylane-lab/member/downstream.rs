//! The service that every listener calls. It takes time, fails as the lab says, and reports each
//! call. It is also the dead-letter sink.

use std::fmt::Write as _;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, Once, PoisonError};
use std::thread;
use std::time::Duration;

use keylane::{Ack, BoxError, DeadLetter, DeadLetterSink, Message};
use keylane_lab_member::{CALLED, Call, End, FAIL, NO_KEY, Program, RECOVER, now_us};

/// Deferred reports are printed after this time without a call.
const IDLE: Duration = Duration::from_millis(200);

pub(crate) struct Downstream {
    program: Program,
    is_down: AtomicBool,
    is_instant: AtomicBool,
    deferred: Mutex<Vec<Call>>,
}

/// A call that has begun.
struct Running {
    start_us: u64,
    time: Duration,
    end: End,
}

impl Downstream {
    pub(crate) fn start(program: Program) -> &'static Self {
        let downstream: &Self = Box::leak(Box::new(Self {
            program,
            is_down: false.into(),
            is_instant: false.into(),
            deferred: Mutex::default(),
        }));
        if downstream.program.defers_reports {
            thread::spawn(|| downstream.print_when_idle());
        }
        downstream
    }

    pub(crate) fn program(&self) -> &Program {
        &self.program
    }

    /// Obeys the lab's lines until the input ends.
    pub(crate) fn follow_input(&self) {
        for line in io::stdin().lines().map_while(Result::ok) {
            match &*line {
                FAIL | RECOVER => self.is_down.store(line == FAIL, Relaxed),
                _ => self.is_instant.store(true, Relaxed),
            }
        }
    }

    pub(crate) fn call(&self, messages: &[Message]) -> Result<(), BoxError> {
        let running = self.begin(messages);
        thread::sleep(running.time);
        self.end(&running, messages)
    }

    pub(crate) async fn call_async(&self, messages: &[Message]) -> Result<(), BoxError> {
        let running = self.begin(messages);
        if !running.time.is_zero() {
            tokio::time::sleep(running.time).await;
        }
        self.end(&running, messages)
    }

    /// Returns the report of a message that was finished just now.
    pub(crate) fn describe(&self, message: &Message) -> Call {
        let now = now_us();
        self.report(message, (now, now), End::Done)
    }

    fn begin(&self, messages: &[Message]) -> Running {
        static FIRST: Once = Once::new();
        FIRST.call_once(|| print(CALLED));
        let (work, start_us) = (self.program.work, now_us());
        let is_poison = |message: &Message| Some(message.offset().get()) == work.poison_offset;
        let is_failing = |message: &Message| key_number(message.key()) < work.failing_keys;
        let is_unlucky = || RandomState::new().hash_one(start_us) % 100 < work.failing_percent;
        let (time, end) = if self.is_instant.load(Relaxed) {
            (Duration::ZERO, End::Done)
        } else if self.is_down.load(Relaxed) || messages.iter().any(is_poison) {
            (Duration::ZERO, End::Failed)
        } else if (work.failing_keys > 0 && messages.iter().any(is_failing))
            || (work.failing_percent > 0 && is_unlucky())
        {
            (work.call, End::Failed)
        } else {
            (work.call, End::Done)
        };
        Running { start_us, time, end }
    }

    fn end(&self, running: &Running, messages: &[Message]) -> Result<(), BoxError> {
        let times = (running.start_us, now_us());
        let calls = messages.iter().map(|message| self.report(message, times, running.end));
        if self.program.defers_reports {
            self.deferred.lock().unwrap_or_else(PoisonError::into_inner).extend(calls);
        } else {
            print_calls(calls);
        }
        if running.end == End::Done { Ok(()) } else { Err("the lab makes this call fail".into()) }
    }

    fn report(&self, message: &Message, (start_us, end_us): (u64, u64), end: End) -> Call {
        let Program { topics, queues, .. } = &self.program;
        let mut topics = (0..).zip(topics);
        let topic = topics.find(|(_, topic)| *topic == message.queue().topic());
        let queue = topic.map_or(0, |(index, _)| index * queues) + message.queue().index();
        let (offset, key) = (message.offset().get(), key_number(message.key()));
        Call { queue, offset, start_us, end_us, key, end }
    }

    fn print_when_idle(&self) {
        let mut seen = 0;
        loop {
            thread::sleep(IDLE);
            let mut deferred = self.deferred.lock().unwrap_or_else(PoisonError::into_inner);
            if deferred.len() == seen {
                print_calls(deferred.drain(..));
            }
            seen = deferred.len();
        }
    }
}

impl DeadLetterSink for &'static Downstream {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        print_calls([Call { end: End::DeadLetter, ..self.describe(&letter.message) }]);
        ack.done();
    }
}

/// Returns the number that a key's digits spell, as in `7` and `{"id":7}`.
pub(crate) fn key_number(key: Option<&[u8]>) -> u64 {
    let Some(key) = key else { return NO_KEY };
    let digits = key.iter().filter(|byte| byte.is_ascii_digit());
    digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0'))
}

fn print_calls(calls: impl IntoIterator<Item = Call>) {
    let mut text = String::new();
    for call in calls {
        _ = writeln!(text, "{call}");
    }
    write(&text);
}

pub(crate) fn print(line: &str) {
    write(&format!("{line}\n"));
}

/// Uses one write, so that a kill cannot leave half a line.
fn write(text: &str) {
    if io::stdout().write_all(text.as_bytes()).is_err() {
        // The lab is gone, and a call that it has not seen must not count as finished.
        std::process::exit(1);
    }
}
