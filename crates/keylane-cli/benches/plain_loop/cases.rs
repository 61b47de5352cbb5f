//! The workloads, and what the endpoint does with each message.

use std::collections::HashSet;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// Messages arrive for so many seconds.
const ARRIVALS: u32 = 90;
const HANGS: Trouble = Trouble::Takes(3_600);

pub(crate) struct Case {
    pub(crate) name: &'static str,
    /// The messages at the start. The first one shows that a contender is ready.
    pub(crate) backlog: u32,
    pub(crate) rate: u32,
    pub(crate) typical: Duration,
    pub(crate) flags: &'static [&'static str],
    pub(crate) capacity: Capacity,
    keys: u64,
    /// Of the logarithm of the call time.
    deviation: f64,
    trouble: fn(&Self, u32) -> Option<Trouble>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// In seconds.
    Takes(u32),
    /// With its `Retry-After`.
    Status(u16, Option<u64>),
}

#[derive(Clone, Copy)]
pub(crate) enum Capacity {
    Unlimited,
    /// With n requests above this number k, all run at the speed (k/n)².
    Collapsing(u32),
    /// So many requests in each 10 s.
    Quota(u32),
    /// Responds with 503 between these seconds.
    Down(u64, u64),
}

const USUAL: Case = Case {
    name: "",
    backlog: 1,
    rate: 50,
    typical: Duration::from_millis(100),
    flags: &[],
    capacity: Capacity::Unlimited,
    keys: 500,
    deviation: 0.0,
    trouble: |_, _| None,
};
const SLOW: Case = Case { typical: Duration::from_secs(5), keys: 1_000_000, ..USUAL };
const BACKLOG: Case = Case { backlog: 1_000, rate: 0, keys: 1_000_000, ..USUAL };

pub(crate) const ALL: &[Case] = &[
    Case { name: "5 s calls, 10 msg/s", rate: 10, ..SLOW },
    Case {
        name: "a backlog of 3,000, calls of about 5 s",
        backlog: 3_000,
        rate: 0,
        deviation: 0.5,
        ..SLOW
    },
    Case {
        name: "5 % of the calls take 20 s",
        trouble: |_, n| (fraction(n, 1) < 0.05).then_some(Trouble::Takes(20)),
        ..USUAL
    },
    Case {
        name: "25 keys hang, and one call takes 16 s",
        trouble: |case, n| match n {
            100 => Some(Trouble::Takes(16)),
            _ => (case.key(n) < 25).then_some(HANGS),
        },
        ..USUAL
    },
    Case {
        name: "30 % get 500",
        keys: 1_000_000,
        trouble: |_, n| (fraction(n, 1) < 0.3).then_some(Trouble::Status(500, None)),
        ..USUAL
    },
    Case {
        name: "one message keeps getting 429",
        rate: 10,
        trouble: |_, n| (n == 30).then_some(Trouble::Status(429, Some(20))),
        ..USUAL
    },
    Case {
        name: "25 messages in a row get 503",
        rate: 10,
        trouble: |_, n| (100..125).contains(&n).then_some(Trouble::Status(503, Some(30))),
        ..USUAL
    },
    Case {
        name: "5 % get 400, on 100 keys",
        keys: 100,
        trouble: |_, n| (fraction(n, 1) < 0.05).then_some(Trouble::Status(400, None)),
        ..USUAL
    },
    Case {
        name: "50 keys hang, across ten tenants",
        flags: &["--tenant-field", "t"],
        trouble: |case, n| (case.key(n) < 50).then_some(HANGS),
        ..USUAL
    },
    Case {
        name: "mixed batches, and one tenant hangs",
        flags: &["--tenant-field", "t", "--batch", "100", "--mix-batches"],
        trouble: |case, n| (n > 500 && case.tenant(n) == 0).then_some(HANGS),
        ..USUAL
    },
    Case {
        name: "the endpoint collapses",
        typical: SECOND,
        capacity: Capacity::Collapsing(30),
        ..BACKLOG
    },
    Case { name: "the endpoint has a quota", capacity: Capacity::Quota(200), ..BACKLOG },
    Case { name: "the endpoint is down for 60 s", capacity: Capacity::Down(10, 70), ..USUAL },
];

impl Case {
    pub(crate) fn messages(&self) -> u32 {
        self.backlog + self.rate * ARRIVALS
    }

    pub(crate) fn key(&self, number: u32) -> u64 {
        xxh3_64_with_seed(&number.to_le_bytes(), 0) % self.keys
    }

    pub(crate) fn tenant(&self, number: u32) -> u64 {
        self.key(number) % 10
    }

    pub(crate) fn trouble(&self, number: u32) -> Option<Trouble> {
        (self.trouble)(self, number)
    }

    pub(crate) fn call_time(&self, number: u32) -> Duration {
        let normal = (2..14).map(|seed| fraction(number, seed)).sum::<f64>() - 6.0;
        self.typical.mul_f64((self.deviation * normal).exp()).min(25 * SECOND)
    }

    /// The messages without trouble of their own or earlier in their key. A rejection frees its key.
    pub(crate) fn healthy(&self) -> Vec<u32> {
        let mut blocked = HashSet::new();
        let is_healthy = |number: &u32| {
            let (key, trouble) = (self.key(*number), self.trouble(*number));
            blocked.extend(trouble.filter(|it| *it != Trouble::Status(400, None)).map(|_| key));
            trouble.is_none() && !blocked.contains(&key)
        };
        (0..self.messages()).filter(is_healthy).collect()
    }
}

fn fraction(number: u32, seed: u64) -> f64 {
    xxh3_64_with_seed(&number.to_le_bytes(), seed) as f64 / u64::MAX as f64
}
