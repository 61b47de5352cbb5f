//! The manual's programs and statements through PgBouncer in transaction mode.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;

use example_bank::{connect, ids};
use keylane::kafka::{KafkaProducer, Record};
use postgres::{Client, NoTls, SimpleQueryMessage};

use crate::database::Database;
use crate::recipes::{balance, entry};
use crate::support::Recipe;
use crate::until;

const DATABASES: &str = include_str!("../../../../docs/guide/databases.md");
const START: &str = include_str!("../../../../docs/guide/start.md");

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"))
}

/// A process that does not outlive its test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// PgBouncer, on a Unix socket beside the server's.
struct Pooler {
    folder: PathBuf,
    _process: Running,
}

impl Pooler {
    /// Its clients share this many sessions, and get them in turn.
    fn start(database: &Database, sessions: u32) -> Self {
        let folder = database.socket().parent().unwrap().to_owned();
        let path = folder.display();
        let settings = format!(
            "[databases]\npostgres = host={path} user=postgres\n\
             [pgbouncer]\nunix_socket_dir = {path}\nlisten_port = 6432\nauth_type = any\n\
             admin_users = postgres\n\
             pool_mode = transaction\ndefault_pool_size = {sessions}\nserver_round_robin = 1\n"
        );
        let file = folder.join("pgbouncer.ini");
        fs::write(&file, settings).unwrap();
        let root = PathBuf::from(variable("KEYLANE_PGBOUNCER"));
        let libraries = format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH);
        let mut command = Command::new(root.join("usr/sbin/pgbouncer"));
        command.env("LD_LIBRARY_PATH", root.join(libraries)).arg("--quiet");
        // It refuses to run as root.
        if file.metadata().unwrap().uid() == 0 {
            command.args(["--user", "nobody"]);
        }
        let mut process = Running(command.arg(file).spawn().unwrap());
        until("PgBouncer listens", || {
            assert_eq!(process.0.try_wait().unwrap(), None, "PgBouncer has exited");
            Client::connect(&url(&folder, "postgres"), NoTls).is_ok()
        });
        Self { folder, _process: process }
    }

    fn url(&self) -> String {
        url(&self.folder, "postgres")
    }

    fn client(&self) -> Client {
        Client::connect(&self.url(), NoTls).unwrap()
    }

    fn reconnect(&self) {
        let mut console = Client::connect(&url(&self.folder, "pgbouncer"), NoTls).unwrap();
        console.batch_execute("RECONNECT").unwrap();
        console.batch_execute("WAIT_CLOSE").unwrap();
    }

    /// Returns a setting of the session that a new client gets.
    fn show(&self, setting: &str) -> String {
        let messages = self.client().simple_query(&format!("SHOW {setting}")).unwrap();
        let value = messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        value.unwrap().to_owned()
    }
}

fn url(folder: &Path, database: &str) -> String {
    format!("user=postgres host={} port=6432 dbname={database}", folder.display())
}

/// Returns the text of `page` from `start` up to `end`.
fn excerpt(page: &'static str, start: &str, end: char) -> &'static str {
    page[page.find(start).unwrap()..].split(end).next().unwrap()
}

#[test]
fn the_production_program_fails_no_call() {
    const ORDERS: i64 = 500;
    let database = Database::with(excerpt(START, "CREATE TABLE orders", '\''));
    let pooler = Pooler::start(&database, 4);
    let kafka = variable("KEYLANE_KAFKA");
    let producer = KafkaProducer::builder(&kafka).build().unwrap();
    producer.create_topic("orders", 4).unwrap();
    producer.create_topic("orders-dead", 1).unwrap();
    let sent = producer.send_all(|bulk| {
        for version in 1..=2 {
            for id in (0..ORDERS).map(|id| id.to_string()) {
                let payload = format!(r#"["{id}", "paid", {version}]"#);
                let record = Record::to("orders").key(id.as_bytes()).payload(payload.as_bytes());
                bulk.push(record)?;
            }
        }
        Ok(())
    });
    sent.unwrap();

    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(variable("KEYLANE_PRODUCTION"));
    command.env("KAFKA", kafka).env("DATABASE", pooler.url()).env("LISTEN", "127.0.0.1:0");
    command.env("RUST_LOG", "keylane=warn").stdout(Stdio::null());
    let mut program = Running(command.stderr(File::create(&log).unwrap()).spawn().unwrap());
    let assert_no_failure = || {
        let text = fs::read_to_string(&log).unwrap();
        assert!(!text.contains("db error"), "{text}");
    };
    until("every order is stored", || {
        assert_no_failure();
        assert_eq!(program.0.try_wait().unwrap(), None, "{:?}", fs::read_to_string(&log));
        database.number("SELECT count(*) FROM orders WHERE version = 2") == ORDERS
    });
    assert_no_failure();
}

#[test]
fn the_recipes_work_with_more_clients_than_sessions() {
    for recipe in [Recipe::Ids, Recipe::Offsets] {
        let database = Database::with(recipe.tables());
        let pooler = Pooler::start(&database, 2);
        let pool = &connect(&pooler.url()).unwrap();
        let accounts = ["ann", "bob", "eve", "joe"];
        thread::scope(|scope| {
            for (queue, account) in (0..).zip(accounts) {
                scope.spawn(move || {
                    for offset in 0..50 {
                        _ = recipe.store(&[entry(queue, offset, account, 2)], pool).unwrap();
                    }
                });
            }
        });
        assert_eq!(accounts.map(|account| balance(&database, account)), [100; 4], "{recipe:?}");
    }
}

#[test]
fn a_roles_settings_and_a_writable_server_take_effect_after_reconnect() {
    let database = Database::with(ids::TABLES);
    let mut direct = database.execute("ALTER ROLE CURRENT_USER RESET ALL");
    // These sessions behave like those of a demoted primary.
    direct.batch_execute("ALTER ROLE CURRENT_USER SET default_transaction_read_only = on").unwrap();
    let pooler = Pooler::start(&database, 1);
    assert_eq!(pooler.show("transaction_read_only"), "on");
    direct.batch_execute("ALTER ROLE CURRENT_USER RESET ALL").unwrap();
    direct.batch_execute(example_bank::TIMEOUTS).unwrap();

    let pool = connect(&pooler.url()).unwrap();
    let store = || Recipe::Ids.store(&[entry(0, 0, "ann", 5)], &pool).map(drop);
    assert!(store().is_err() && store().is_err(), "a new client gets the old session");
    assert_eq!(pooler.show("statement_timeout"), "0");
    pooler.reconnect();
    store().unwrap();
    assert_eq!(pooler.show("statement_timeout"), "10s");
}

#[test]
fn pruning_works_through_the_pooler_but_the_index_needs_a_direct_connection() {
    let database = Database::with(ids::TABLES);
    database.execute("INSERT INTO applied VALUES (gen_random_uuid(), now() - interval '31 days')");
    let pooler = Pooler::start(&database, 1);
    let mut client = pooler.client();
    let prune = excerpt(DATABASES, "DELETE FROM applied", ';');
    assert_eq!(client.execute_typed(prune, &[]).unwrap(), 1);
    client.batch_execute(excerpt(DATABASES, "SET statement_timeout = 0", ';')).unwrap();
    assert_eq!(pooler.show("statement_timeout"), "0", "another client has lost its timeout");
}
