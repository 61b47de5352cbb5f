//! Logs in with tokens that a command prints, such as a vault's client.
//!
//! `cargo run -p keylane-kafka --features tls --example own_token -- SERVERS TOPIC COMMAND`
//!
//! The command must print a token that is valid for 15 minutes.
#![expect(clippy::print_stdout, reason = "a program for the terminal")]

use std::error::Error;
use std::process::Command;
use std::time::{Duration, SystemTime};

use keylane::{Consumer, Message, Outcome, listen};
use keylane_kafka::{KafkaSource, OauthToken};

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [servers, topic, command] = &arguments[..] else {
        return Err("SERVERS, TOPIC and COMMAND are needed".into());
    };
    let command = command.clone();
    let source = KafkaSource::builder(servers, "own-token")
        .subscribe([topic])
        .set("security.protocol", "sasl_ssl")
        .oauth_token(move || token_of(&command))
        .build()?;
    let consumer = Consumer::builder(source).stop_on_signal(true).start(listen::handler(
        |message: &Message| {
            println!("{message:?}");
            Outcome::Done
        },
    ))?;
    println!("{}", consumer.wait()?);
    Ok(())
}

fn token_of(command: &str) -> Result<OauthToken, Box<dyn Error + Send + Sync>> {
    let output = Command::new("sh").args(["-c", command]).output()?;
    if !output.status.success() {
        return Err(format!("the command for a token ended with {}", output.status).into());
    }
    let token = String::from_utf8(output.stdout)?;
    Ok(OauthToken::new(token.trim(), SystemTime::now() + Duration::from_secs(15 * 60)))
}
