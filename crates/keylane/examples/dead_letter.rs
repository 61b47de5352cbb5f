//! A failing message is tried three times and then sent to a dead-letter topic, after which its key
//! continues. Other keys are not affected. `cargo run -p keylane --example dead_letter`
#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::sync::mpsc;
use std::time::Duration;

use keylane::log::{Log, LogDeadLetters, Record};
use keylane::{BoxError, Consumer, FailurePolicy, Outcome, listen};

const WAIT: Duration = Duration::from_secs(30);

fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let folder = tempfile::tempdir()?;
    let log = Log::open(folder.path())?;
    log.create_topic("changes", 2)?;
    log.create_topic("changes-dead", 1)?;
    let producer = log.producer("changes")?;
    for change in ["+5", "-3", "five", "drop table", "+1"] {
        producer.send(&Record::new().with_key("account-9").with_payload(change))?;
    }

    let (finished, all) = mpsc::channel();
    let consumer = Consumer::builder(log.source("changes", "billing")?)
        .failure(FailurePolicy::default().backoff(Duration::from_millis(5), WAIT).attempts_max(3))
        .dead_letters(LogDeadLetters::new(log.producer("changes-dead")?))
        .start(listen::each(move |message, _context| {
            let text = str::from_utf8(message.payload().unwrap_or_default())?;
            if text.contains("drop") {
                return Ok(Outcome::Reject("no need to try that again".to_owned()));
            }
            let change: i64 = text.parse()?; // An error is a failed attempt.
            finished.send(change)?;
            Ok(Outcome::Done)
        }))?;
    let changes = (0..3).map(|_| all.recv_timeout(WAIT)).collect::<Result<Vec<_>, _>>()?;
    println!("{changes:?}\n{}", consumer.stop_gracefully(WAIT)?);
    assert_eq!(changes, [5, -3, 1]);

    // Dead letters are ordinary messages, with the reason for the failure in a header.
    let (sender, letters) = mpsc::channel();
    let consumer = Consumer::builder(log.source("changes-dead", "people")?).start(listen::each(
        move |letter, _context| {
            let reason = letter.headers().last("keylane-reason").flatten().unwrap_or_default();
            sender.send(String::from_utf8(reason.to_vec())?)?;
            Ok(Outcome::Done)
        },
    ))?;
    let reasons = (0..2).map(|_| letters.recv_timeout(WAIT)).collect::<Result<Vec<_>, _>>()?;
    println!("{reasons:#?}\n{}", consumer.stop_gracefully(WAIT)?);
    assert!(reasons[0].contains("invalid digit") && reasons[1].contains("no need"), "{reasons:?}");
    Ok(())
}
