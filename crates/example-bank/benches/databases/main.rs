//! Compares the throughput of the manual's recipes with a poll loop per partition and queue-locked
//! mode.
//!
//! Each run applies a whole backlog from `KEYLANE_KAFKA` to new tables in a private PostgreSQL, and
//! fails unless every balance is exact. Arguments select rows by name, and `once` makes single
//! runs.
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

mod engine;
mod poll_loop;
mod relay;
mod run;
#[expect(dead_code, reason = "the server is not restarted here")]
#[path = "../../tests/bank/server.rs"]
mod server;
#[path = "../../tests/bank/support.rs"]
mod support;

use keylane::BoxError;
use keylane::kafka::KafkaProducer;
use keylane_harness::workload::Keys;
use postgres::{Client, NoTls};

use run::{Measured, Run};
use support::{Model, Recipe, produce, unique_name, url};

const ACCOUNTS: u64 = 20_000;

#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    partitions: u32,
    is_zipf: bool,
    batch: usize,
    messages: usize,
    /// One message in this many is malformed.
    bad_every: Option<usize>,
}

const EVEN: Case = Case {
    name: "even",
    partitions: 4,
    is_zipf: false,
    batch: 500,
    messages: 100_000,
    bad_every: None,
};
const CASES: [Case; 6] = [
    EVEN,
    Case { name: "zipf", is_zipf: true, ..EVEN },
    Case { name: "one-even", partitions: 1, messages: 60_000, ..EVEN },
    Case { name: "one-zipf", partitions: 1, messages: 60_000, is_zipf: true, ..EVEN },
    Case { name: "bad", bad_every: Some(2_000), messages: 60_000, ..EVEN },
    Case { name: "large", batch: 5_000, messages: 250_000, ..EVEN },
];

/// The recipe whose tables a contender needs, and the function that consumes the backlog.
type Contender = (Recipe, fn(&Run, Recipe) -> Result<(), BoxError>);

const NAMES: &str = "loop queue-locked ids offsets async";
const CONTENDERS: [Contender; 5] = [
    (Recipe::Ids, |run, _| poll_loop::consume(run)),
    (Recipe::Offsets, engine::queue_locked),
    (Recipe::Ids, engine::key_sharded),
    (Recipe::Offsets, engine::key_sharded),
    (Recipe::Offsets, engine::asynchronous),
];

struct Bench {
    kafka: String,
    /// Prepares and checks the tables, without the relay's delay.
    admin: Client,
    relayed_url: String,
    rounds: usize,
}

fn main() -> Result<(), BoxError> {
    let mut names: Vec<_> = std::env::args().skip(1).collect();
    let mut take = |word: &str| names.extract_if(.., |it| it == word).count() > 0;
    if !take("--bench") {
        println!("skipped: only `cargo bench` downloads and starts PostgreSQL");
        return Ok(());
    }
    let rounds = if take("once") { 1 } else { 3 };
    let known = CASES.map(|case| case.name);
    if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("unknown row {name}; the rows are {}", known.join(", ")).into());
    }
    let kafka = std::env::var("KEYLANE_KAFKA").map_err(|it| format!("KEYLANE_KAFKA: {it}"))?;
    let (server, folder) = (server::Server::start()?, tempfile::tempdir()?);
    let relayed_url = url(&relay::start(server.socket(), folder.path())?);
    let mut admin = Client::connect(&url(&server.socket()), NoTls)?;
    println!("PostgreSQL {}", admin.query_one("SHOW server_version", &[])?.get::<_, &str>(0));
    println!("row | partitions, batch | msg/s: {NAMES} | messages per stored batch");
    let mut bench = Bench { kafka, admin, relayed_url, rounds };
    let is_selected = |case: &Case| names.is_empty() || names.iter().any(|it| it == case.name);
    CASES.into_iter().filter(is_selected).try_for_each(|case| bench.compare(case))
}

impl Bench {
    fn compare(&mut self, case: Case) -> Result<(), BoxError> {
        let (topic, model) = self.fill_topic(case)?;
        let mut results = CONTENDERS.map(|_| Vec::<Measured>::new());
        for _ in 0..self.rounds {
            for (index, (recipe, consume)) in CONTENDERS.into_iter().enumerate() {
                self.create_tables(recipe)?;
                let run = Run::new(&self.kafka, &topic, case, &self.relayed_url)?;
                consume(&run, recipe)?;
                let wrong = model.wrong(&mut self.admin)?;
                if wrong > 0 {
                    let name = NAMES.split(' ').nth(index).unwrap_or_default();
                    return Err(format!("{}, {name}: {wrong} wrong balances", case.name).into());
                }
                results[index].push(run.measured()?);
            }
        }
        let medians = results.map(|mut runs| {
            runs.sort_by(|a, b| a.rate.total_cmp(&b.rate));
            runs[runs.len() / 2]
        });
        let rates = medians.map(|it| format!("{:7.0}", it.rate)).join(" ");
        let sizes = medians.map(|it| format!("{:4}", it.batch)).join(" ");
        println!("{:8} | {} {:4} | {rates} | {sizes}", case.name, case.partitions, case.batch);
        Ok(())
    }

    fn fill_topic(&self, case: Case) -> Result<(String, Model), BoxError> {
        let keys = if case.is_zipf { Keys::zipf(ACCOUNTS, 1.0) } else { Keys::uniform(ACCOUNTS) };
        let (topic, mut model) = (unique_name(), Model::new(keys, case.partitions));
        let is_bad = |index| case.bad_every.is_some_and(|every| index % every == every / 2);
        let draft = |index| if is_bad(index) { model.malformed() } else { model.entry() };
        let producer = KafkaProducer::builder(&self.kafka).build()?;
        producer.create_topic(&topic, case.partitions)?;
        produce(&producer, &topic, &Vec::from_iter((0..case.messages).map(draft)))?;
        Ok((topic, model))
    }

    fn create_tables(&mut self, recipe: Recipe) -> Result<(), postgres::Error> {
        let open = format!(
            "INSERT INTO accounts (name) SELECT 'account-' || generate_series(0, {ACCOUNTS} - 1)"
        );
        let drop = "DROP TABLE IF EXISTS accounts, applied, positions";
        [drop, recipe.tables(), poll_loop::TABLE, &open, "VACUUM ANALYZE accounts", "CHECKPOINT"]
            .into_iter()
            .try_for_each(|statement| self.admin.batch_execute(statement))
    }
}
