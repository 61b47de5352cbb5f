//! The service that every listener calls. It takes time, fails as the lab says, and reports each
//! call. It is also the dead-letter sink.

use std::fmt::Write as _;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Condvar, Mutex, MutexGuard, Once, PoisonError};
use std::thread;
use std::time::Duration;

use keylane::{Ack, BoxError, DeadLetter, DeadLetterSink, Message, QueueId};

use crate::protocol::{
    CALLED, Call, End, FAIL, GO_ON, HOLD, NO_KEY, Program, Queue, RECOVER, REVOKING, now_us,
};

/// Deferred reports are printed after this time without a call.
const IDLE: Duration = Duration::from_millis(200);
const SLOW_CALL: Duration = Duration::from_millis(400);
const HANGING_CALL: Duration = Duration::from_secs(3_600);
const SLOW_CALL_INTERVAL_US: u64 = 900_000;

pub(crate) struct Downstream {
    program: Program,
    is_down: AtomicBool,
    is_instant: AtomicBool,
    queues: Vec<QueueId>,
    next_slow_call_us: AtomicU64,
    deferred: Mutex<Vec<Call>>,
    input: Mutex<Input>,
    input_changed: Condvar,
}

#[derive(Default)]
struct Input {
    holds_revocations: bool,
    has_ended: bool,
}

/// A call that has begun.
struct Running {
    start_us: u64,
    time: Duration,
    end: End,
}

/// Reports its call as failed, unless that was taken.
struct Interruptible<'a>(&'a Downstream, Option<Running>, &'a [Message]);

impl Drop for Interruptible<'_> {
    fn drop(&mut self) {
        if let Some(running) = self.1.take() {
            drop(self.0.end(&Running { end: End::Failed, ..running }, None, self.2));
        }
    }
}

impl Downstream {
    pub(crate) fn start(program: Program) -> &'static Self {
        let downstream: &Self = Box::leak(Box::new(Self {
            queues: program.queues.iter().map(queue_id).collect(),
            program,
            next_slow_call_us: 0.into(),
            input: Mutex::default(),
            input_changed: Condvar::new(),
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
                HOLD | GO_ON => self.input().holds_revocations = line == HOLD,
                _ => self.is_instant.store(true, Relaxed),
            }
            self.input_changed.notify_all();
        }
        *self.input() = Input { holds_revocations: false, has_ended: true };
        self.input_changed.notify_all();
    }

    /// Returns whether the input has ended, after waiting for that for at most `time`.
    pub(crate) fn ends_within(&self, time: Duration) -> bool {
        drop(self.input_changed.wait_timeout_while(self.input(), time, |input| !input.has_ended));
        self.input().has_ended
    }

    /// Holds a revocation for as long as the lab wants.
    pub(crate) fn wait_if_held(&self) {
        if self.input().holds_revocations {
            print(REVOKING);
            drop(self.input_changed.wait_while(self.input(), |input| input.holds_revocations));
        }
    }

    fn input(&self) -> MutexGuard<'_, Input> {
        self.input.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number by which reports name a queue with messages.
    pub(crate) fn number(&self, queue: QueueId) -> Option<u32> {
        (0..).zip(&self.queues).find_map(|(number, known)| (*known == queue).then_some(number))
    }

    pub(crate) fn call(&self, messages: &[Message]) -> Result<(), BoxError> {
        self.call_in(None, messages)
    }

    pub(crate) fn call_in(&self, epoch: Option<u64>, messages: &[Message]) -> Result<(), BoxError> {
        let running = self.begin(messages);
        thread::sleep(running.time);
        self.end(&running, epoch, messages)
    }

    pub(crate) async fn call_async(&self, messages: &[Message]) -> Result<(), BoxError> {
        let running = self.begin(messages);
        if !running.time.is_zero() {
            tokio::time::sleep(running.time).await;
        }
        self.end(&running, None, messages)
    }

    /// Like [`call_async`](Self::call_async), but reports a failure if the future is dropped.
    pub(crate) async fn call_interruptibly(&self, messages: &[Message]) -> Result<(), BoxError> {
        let mut call = Interruptible(self, Some(self.begin(messages)), messages);
        tokio::time::sleep(call.1.as_ref().map_or(Duration::ZERO, |running| running.time)).await;
        call.1.take().map_or(Ok(()), |running| self.end(&running, None, messages))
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
        let hangs = |message: &Message| self.number(message.queue()) < Some(work.hanging_queues);
        let is_unlucky = || RandomState::new().hash_one(start_us) % 100 < work.failing_percent;
        let (time, end) = if self.is_instant.load(Relaxed) {
            (Duration::ZERO, End::Done)
        } else if self.is_down.load(Relaxed) || messages.iter().any(is_poison) {
            (Duration::ZERO, End::Failed)
        } else if (work.failing_keys > 0 && messages.iter().any(is_failing))
            || (work.failing_percent > 0 && is_unlucky())
        {
            (work.call, End::Failed)
        } else if work.has_slow_calls && self.is_slow(start_us) {
            (SLOW_CALL, End::Done)
        } else if work.hanging_queues > 0 && messages.iter().any(hangs) {
            (HANGING_CALL, End::Failed)
        } else if work.has_varied_calls {
            let queue = self.number(messages[0].queue()).unwrap_or_default();
            let step = (7 * messages[0].offset().get() + 3 * u64::from(queue)) % 10;
            (work.call.mul_f64(2.0 * (step + 1) as f64 / 11.0), End::Done)
        } else {
            (work.call, End::Done)
        };
        Running { start_us, time, end }
    }

    fn is_slow(&self, start_us: u64) -> bool {
        let next = |due_us| (due_us <= start_us).then_some(start_us + SLOW_CALL_INTERVAL_US);
        self.next_slow_call_us.try_update(Relaxed, Relaxed, next).is_ok()
    }

    fn end(
        &self,
        running: &Running,
        epoch: Option<u64>,
        messages: &[Message],
    ) -> Result<(), BoxError> {
        let times = (running.start_us, now_us());
        let calls = messages.iter().map(|it| Call { epoch, ..self.report(it, times, running.end) });
        if self.program.defers_reports {
            self.deferred.lock().unwrap_or_else(PoisonError::into_inner).extend(calls);
        } else {
            print_calls(calls);
        }
        if running.end == End::Done { Ok(()) } else { Err("the lab makes this call fail".into()) }
    }

    fn report(&self, message: &Message, (start_us, end_us): (u64, u64), end: End) -> Call {
        let queue = self.number(message.queue()).unwrap_or(u32::MAX);
        let (offset, key) = (message.offset().get(), key_number(message.key()));
        Call { queue, offset, start_us, end_us, key, end, epoch: None }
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

fn queue_id(Queue { topic, broker, index }: &Queue) -> QueueId {
    match broker {
        Some(broker) => QueueId::on_broker(topic, broker, *index),
        None => QueueId::new(topic, *index),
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
