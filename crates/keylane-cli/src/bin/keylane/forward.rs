//! `keylane forward`: delivers a topic to an HTTP endpoint, in order per key.
//!
//! `keylane-service` provides the source, settings, probes, status page and rules. This module maps
//! flags to its settings, and `endpoint` and `batch` are its handlers. A message passes `filter`,
//! gets its URL from `routes`, is encoded by `event`, and is sent by `transport`.

mod batch;
mod check;
mod credentials;
mod defaults;
mod endpoint;
mod event;
mod excerpts;
mod fields;
mod filter;
mod logging;
mod media_type;
mod meters;
mod misses;
mod network;
mod oauth;
mod path;
mod payloads;
mod preview;
mod replies;
mod results;
mod routes;
mod selection;
mod size_limit;
mod statuses;
mod transport;
mod url;

use std::num::NonZeroUsize;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};

use clap::Args;
use keylane_cli::{Failure, Result};
use keylane_service::keylane::{Metrics, StopReport};
use keylane_service::{Error, Launch, Settings, rehearsal};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::output::print;
use endpoint::Endpoint;
use payloads::Payloads;

const SETTINGS: &str = "\
Options override the variables KEYLANE_FORWARD_*, which override the file of --config. Those two
also take `headers`, `routes`, `oauth2` and every setting of keylane-service, for example
KEYLANE_FORWARD_CALL_TIMEOUT=10s. Pass a URL that contains a secret as KEYLANE_FORWARD_TO.";

#[derive(Debug, Args)]
#[command(after_help = SETTINGS)]
pub(crate) struct Flags {
    /// A TOML file with settings [default: $KEYLANE_FORWARD_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<String>,
    /// The address of the status page and admin API, or false [default: 127.0.0.1:9465]
    #[arg(long, value_name = "ADDRESS")]
    admin: Option<String>,
    /// The address of probes and metrics, or false [default: 0.0.0.0:9464]
    #[arg(long, value_name = "ADDRESS")]
    probes: Option<String>,
    /// The format of the log on standard error: text or json [default: text]
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    #[command(flatten)]
    source: SourceFlags,
    #[command(flatten)]
    endpoint: EndpointFlags,
    #[command(flatten)]
    messages: MessageFlags,
    #[command(flatten)]
    connections: ConnectionFlags,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Source")]
struct SourceFlags {
    /// Kafka bootstrap servers, separated by commas
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["rocketmq", "log"])]
    kafka: Option<String>,
    /// A Kafka client.properties file [default with --kafka: $KEYLANE_KAFKA_PROPERTIES]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rocketmq", "log"])]
    properties: Option<String>,
    /// RocketMQ name servers. Set KEYLANE_ROCKETMQ_KEYS=ACCESS:SECRET to authenticate, and
    /// KEYLANE_ROCKETMQ_CA=FILE for TLS
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "log")]
    rocketmq: Option<String>,
    /// The key of a RocketMQ message: keys or first_key if KEYS identifies the entity [default:
    /// sharding_key, and messages without one keep their queue's order]
    #[arg(long, value_name = "KEY", conflicts_with_all = ["kafka", "properties", "log"])]
    rocketmq_key: Option<String>,
    /// The folder of an embedded log that no process has open
    #[arg(long, value_name = "FOLDER")]
    log: Option<String>,
    /// The topic; on Kafka and RocketMQ, several separated by commas
    #[arg(long)]
    topic: Option<String>,
    /// The consumer group
    #[arg(long)]
    group: Option<String>,
    /// Receives rejected messages; without it, they are retried and block their key
    #[arg(long, value_name = "TOPIC")]
    dead_letter_topic: Option<String>,
    /// Shares rules, limits and pauses between the members of the group; it has one partition
    #[arg(long, value_name = "TOPIC")]
    state_topic: Option<String>,
    /// Receives the body of each successful response, in order per key; on Kafka exactly once
    #[arg(long, value_name = "TOPIC")]
    reply_topic: Option<String>,
    /// A larger reply fails its attempt [default: 990kB]
    #[arg(long, value_name = "SIZE")]
    reply_bytes_max: Option<String>,
    /// Names this instance in Kafka's transactions [default: a generated id]
    #[arg(long, value_name = "ID", conflicts_with_all = ["rocketmq", "log"])]
    transactional_id: Option<String>,
    /// Orders by this JSON field, a name or a JSON pointer; "/a,/b" takes the first that is present,
    /// and "/a + /b" both [default: the message key]
    #[arg(long, value_name = "FIELD", conflicts_with = "key_header")]
    key_field: Option<String>,
    /// Orders by this message header
    #[arg(long, value_name = "NAME")]
    key_header: Option<String>,
    /// Shares capacity fairly between the values of this JSON field
    #[arg(long, value_name = "FIELD", conflicts_with = "tenant_header")]
    tenant_field: Option<String>,
    /// Shares capacity fairly between the values of this message header
    #[arg(long, value_name = "NAME")]
    tenant_header: Option<String>,
    /// Derives keylane-origin-id from an id that copies of a message share: header:NAME or
    /// field:POINTER [default: the message's first position]
    #[arg(long, value_name = "SOURCE")]
    origin_id_from: Option<String>,
    /// Sends each message only when it is this old, such as 5m; a dead letter's age counts from when it
    /// was dead-lettered
    #[arg(long, value_name = "TIME")]
    delay: Option<String>,
    /// Exits at the end of the topic
    #[arg(long)]
    stop_at_end: bool,
    /// Checks the settings, the login, the topics, a sample of their messages and the connections, and
    /// exits with 1 on a fault. It joins no group and posts no message
    #[arg(long)]
    check: bool,
    /// With --check, prints the first request, with its payload and without credentials
    #[arg(long, requires = "check")]
    show_request: bool,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Endpoint")]
struct EndpointFlags {
    /// The URL that receives each message as a POST
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    /// Appended to the URL's path; {topic}, {tenant} and {key} are replaced, percent-encoded
    #[arg(long, value_name = "TEMPLATE")]
    path: Option<String>,
    /// The upper bound of the adaptive number of concurrent requests [default: 512]
    #[arg(long, value_name = "N")]
    concurrency: Option<NonZeroUsize>,
    /// Sends CloudEvents JSON batches of up to this many messages
    #[arg(long, value_name = "N")]
    batch: Option<NonZeroUsize>,
    /// Limits the body of a batch, such as 100kB [default: what the endpoint accepts without a 413]
    #[arg(long, value_name = "SIZE")]
    batch_bytes_max: Option<String>,
    /// Lets a batch have messages of several tenants
    #[arg(long)]
    mix_batches: bool,
    /// Maps a status (409) or class (4xx) to done, dead-letter, retry, later, hold or outage; repeatable
    #[arg(long, value_name = "STATUS=ACTION", value_parser = mapping)]
    on: Vec<(String, String)>,
    /// A file with a bearer token; changes apply within a second
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// A file with Standard Webhooks secrets (whsec_...), one per line; each signs every request
    #[arg(long, value_name = "FILE")]
    signing_secret_file: Option<String>,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Messages")]
struct MessageFlags {
    /// Sends only messages with header:NAME=VALUE or field:POINTER=VALUE; also !=; repeatable
    #[arg(long, value_name = "CONDITION")]
    filter: Vec<String>,
    /// The URL of a schema registry, for Avro, Protobuf and JSON Schema. Set
    /// KEYLANE_FORWARD_SCHEMA_REGISTRY__USERNAME and __PASSWORD, or __TOKEN, to authenticate
    #[arg(long, value_name = "URL")]
    schema_registry: Option<String>,
    /// Decodes message keys that name a schema
    #[arg(long)]
    schema_keys: bool,
    /// Sends a payload that names a schema as json or raw [default with --schema-registry: json]
    #[arg(long, value_name = "FORMAT")]
    payload_format: Option<String>,
    /// Skips messages without a payload
    #[arg(long)]
    skip_tombstones: bool,
    /// Replaces a waiting message by the next one of its key; for messages that are complete states
    #[arg(long)]
    newest_per_key: bool,
    /// Lists only these message headers in keylane-headers; separated by commas, * ends a prefix
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    keep_headers: Vec<String>,
    /// Leaves these message headers out of requests; separated by commas, * ends a prefix
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    drop_headers: Vec<String>,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Connections")]
struct ConnectionFlags {
    /// An HTTP proxy for endpoints, token servers and the registry, or env to follow HTTPS_PROXY,
    /// HTTP_PROXY and NO_PROXY. Pass a URL with a password as KEYLANE_FORWARD_PROXY
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
    /// Domains, IP addresses and CIDR ranges to reach without the proxy; separated by commas
    #[arg(long, value_name = "HOSTS")]
    no_proxy: Option<String>,
    /// PEM certificates to trust instead of the system's; changes apply to new connections
    #[arg(long, value_name = "FILE")]
    ca_file: Option<String>,
    /// A PEM client certificate with its chain; changes apply to new connections
    #[arg(long, value_name = "FILE")]
    client_cert_file: Option<String>,
    /// The PEM key of the client certificate [default: the certificate's file]
    #[arg(long, value_name = "FILE")]
    client_key_file: Option<String>,
    /// Uses only HTTP/1.1
    #[arg(long, conflicts_with = "http2")]
    http1: bool,
    /// Uses only HTTP/2, also without TLS [default: HTTP/2 if TLS negotiates it]
    #[arg(long)]
    http2: bool,
    /// Limits the connections to each host, with those being opened [default: the concurrency]
    #[arg(long, value_name = "N")]
    connections_max: Option<NonZeroUsize>,
    /// Replaces a connection after half of this time to all of it [default: 30s]
    #[arg(long, value_name = "TIME")]
    connection_lifetime: Option<String>,
    /// Limits the DNS lookup and the handshakes of a connection [default: 10s]
    #[arg(long, value_name = "TIME")]
    connect_timeout: Option<String>,
}

fn mapping(text: &str) -> std::result::Result<(String, String), &'static str> {
    let (status, action) =
        text.split_once('=').ok_or("expected STATUS=ACTION, such as 409=done")?;
    Ok((status.to_owned(), action.to_owned()))
}

pub(crate) fn run(flags: &Flags, json: bool) -> Result {
    let mut settings = flags.settings().map_err(failure)?;
    let format = settings.take("log_format").map_err(failure)?.unwrap_or_default();
    logging::start(format);
    if flags.source.check {
        settings = settings.set("check", if json { "json" } else { "true" }, "--check");
    }
    match forward(settings, flags.source.show_request, json) {
        // Log the error as JSON here, because `main` would print it as plain text.
        Err(failure) if format == logging::Format::Json => {
            log::error!("{failure}");
            std::process::exit(failure.status().into())
        }
        result => result,
    }
}

fn failure(error: Error) -> Failure {
    match error.is_settings() {
        true => Failure::Usage(error.to_string()),
        false => Failure::Other(error.to_string()),
    }
}

fn forward(mut settings: Settings, shows_request: bool, json: bool) -> Result {
    let runtime = tokio::runtime::Runtime::new();
    let runtime = runtime.map_err(|error| Failure::other("start the async runtime", error))?;
    let context = runtime.enter();
    let payloads = Payloads::new(&mut settings).map_err(failure)?;
    let endpoint = Endpoint::new(&mut settings, payloads.registry()).map_err(failure)?;
    let mut settings = require_source(settings).map_err(failure)?;
    let batch = settings.take::<NonZeroUsize>("batch").map_err(failure)?;
    let check = rehearsal::requested(&mut settings).map_err(failure)?;
    let preview = shows_request.then(|| preview::Preview::new(payloads.clone()));
    let launch = launch(settings.clone(), payloads, endpoint.clone(), batch);
    if let Some(is_json) = check {
        let (report, has_passed) =
            check::run(launch, settings, endpoint, batch.is_some(), preview, is_json);
        // Ignore write errors: the exit status carries the result even if stdout is closed.
        _ = print([report]);
        rehearsal::await_clients();
        std::process::exit(i32::from(!has_passed));
    }
    drop(context);
    if let Some(misses::Mismatch { what, fix, .. }) = endpoint.filter.refusal(settings.clone()) {
        rehearsal::await_clients();
        return Err(failure(settings.invalid("filter", format!("{what}; {fix}"))));
    }
    let (started, consumer) = mpsc::channel();
    let launch = launch.on_start(move |consumer| _ = started.send(Arc::clone(consumer)));
    let report = runtime.block_on(launch.into_future());
    // The log gets the final counts, also of a job with too few messages for a problem.
    for mismatch in mismatches(&endpoint.filter, &endpoint.routes, 1) {
        mismatch.into_problem().log();
    }
    // A hanging DNS lookup must not delay the exit.
    runtime.shutdown_background();
    let report = report.map_err(failure)?;
    let metrics = consumer.try_recv().expect("a service that has stopped had started").metrics();
    print([summary(&report, &metrics, endpoint.filter.filtered().load(Ordering::Relaxed), json)])
}

fn summary(report: &StopReport, metrics: &Metrics, filtered: u64, json: bool) -> String {
    // Subtract the filtered messages, which the engine includes in its count of skipped messages.
    let skipped = metrics.skipped.saturating_sub(filtered);
    let Metrics { succeeded: delivered, dead_lettered, superseded, .. } = metrics;
    if !json {
        let replaced =
            if *superseded > 0 { format!(", {superseded} superseded") } else { String::new() };
        return format!(
            "{report}\n{delivered} delivered, {filtered} filtered, {dead_lettered} dead-lettered, \
             {skipped} skipped{replaced}"
        );
    }
    json!({
        "unfinished": report.unfinished, "summary": report.to_string(), "delivered": delivered,
        "filtered": filtered, "dead_lettered": dead_lettered, "skipped": skipped,
        "redelivered": report.redelivered, "superseded": superseded,
    })
    .to_string()
}

fn launch(
    mut settings: Settings,
    payloads: Payloads,
    endpoint: Endpoint,
    batch: Option<NonZeroUsize>,
) -> Launch {
    if let Some(size) = batch {
        // By default, a batch has only one message per key. Otherwise a receiver could apply a
        // message after an earlier message of its key has failed.
        settings =
            settings.set_default("batch_distinct_keys", true).set("batch_max", size, "batch");
    }
    let (filter, routes) = (Arc::clone(&endpoint.filter), Arc::clone(&endpoint.routes));
    // An invalid value is ignored here, because the service reports it.
    let keeps_newest = matches!(routes::peek(&settings, "newest_per_key"), Ok(Some(true)));
    let mut service = payloads.service(settings).count_filtered(filter.filtered());
    if keeps_newest {
        let filter = Arc::clone(&filter);
        let routes = Arc::clone(&routes);
        service = service.newest_per_key(move |message| {
            routes.has_states(message.topic()) && filter.would_pass(message) == Some(true)
        });
    }
    let excerpts = Arc::clone(&endpoint.excerpts);
    let service = service.amend_dead_letters(move |letter| excerpts.add_to(letter));
    let skipping = Arc::clone(&filter);
    let service = service.skips(move |message| skipping.would_pass(message) == Some(false));
    let service = service.detect_problems(move || {
        let current = mismatches(&filter, &routes, misses::REPORT_AFTER);
        current.chain(filter.take_ended_changes()).map(misses::Mismatch::into_problem).collect()
    });
    match batch {
        None => service.run(endpoint, endpoint::deliver),
        Some(_) => service.run_batches(endpoint, batch::deliver),
    }
}

fn mismatches(
    filter: &filter::Filter,
    routes: &routes::Routes,
    min: u64,
) -> impl Iterator<Item = misses::Mismatch> {
    filter.mismatches(min).into_iter().chain(routes.mismatch(min))
}

/// Fails unless the settings name a broker, or an existing embedded log and topic. The service
/// would create a missing log or topic and then wait forever, because no other process can write to
/// an open log.
fn require_source(settings: Settings) -> std::result::Result<Settings, Error> {
    let is_check = routes::peek::<String>(&settings, "check")?.is_some_and(|it| it != "false");
    if is_check && routes::peek::<String>(&settings, "log.folder")?.is_some() {
        // `--check` reports a missing log itself.
        return Ok(settings.set_default("log.existing_only", true));
    }
    let is_empty = |broker| {
        std::env::var_os(format!("KEYLANE_FORWARD_{broker}__SERVERS"))
            .is_some_and(|it| it.is_empty())
    };
    // If a broker's variable is set but empty, leave the error to the service, which names that
    // variable.
    if !["KAFKA", "ROCKETMQ"].into_iter().any(is_empty)
        || routes::peek::<IgnoredAny>(&settings, "log")?.is_some()
    {
        check_log(settings.clone())?;
    }
    Ok(settings)
}

fn check_log(mut settings: Settings) -> std::result::Result<(), Error> {
    for broker in ["kafka", "rocketmq"] {
        if settings.take::<IgnoredAny>(broker)?.is_some() {
            return Ok(());
        }
    }
    let Some(folder) = settings.take::<String>("log.folder")? else {
        return Err(settings.invalid("log.folder", "select a source: --kafka, --rocketmq or --log"));
    };
    let topics = settings.take::<Vec<String>>("topic")?.unwrap_or_default();
    let log = keylane_log::Options::new().existing_only(true).upgrade(false).open(folder);
    match log.and_then(|log| topics.iter().try_for_each(|topic| log.topic(topic).map(drop))) {
        Err(error) if error.is_not_found() => Err(settings.invalid("log.folder", error)),
        // The service reports other errors.
        _ => Ok(()),
    }
}

impl Flags {
    fn settings(&self) -> std::result::Result<Settings, Error> {
        let mut settings = Settings::from_env("KEYLANE_FORWARD")?;
        for (name, value) in defaults::settings() {
            settings = settings.set_default(name, value);
        }
        if let Some(file) = &self.config {
            settings = settings.file(file)?;
        }
        for (status, action) in &self.endpoint.on {
            settings = settings.set(&format!("statuses.{status}"), action, "--on");
        }
        Ok(self.source.with_credentials(self.override_values(settings)))
    }

    fn override_values(&self, mut settings: Settings) -> Settings {
        let Self { admin, probes, log_format, source, endpoint, messages, connections, .. } = self;
        let listener = |address: &Option<String>, off, on| match address.as_deref() {
            Some("false") => off,
            _ => on,
        };
        let number = |number: Option<NonZeroUsize>| number.map(|number| number.to_string());
        let switch = |is_on: bool| is_on.then(|| true.to_string());
        // Lists are passed as JSON, because an item can contain a comma.
        let list = |items: &[String]| (!items.is_empty()).then(|| json!(items).to_string());
        let flags = [
            (listener(admin, "admin", "admin.address"), admin, "--admin"),
            (listener(probes, "probes", "probes.address"), probes, "--probes"),
            ("log_format", log_format, "--log-format"),
            ("kafka.servers", &source.kafka, "--kafka"),
            ("kafka.properties_file", &source.properties, "--properties"),
            ("rocketmq.servers", &source.rocketmq, "--rocketmq"),
            ("rocketmq.key", &source.rocketmq_key, "--rocketmq-key"),
            ("log.folder", &source.log, "--log"),
            ("topic", &source.topic, "--topic"),
            ("group", &source.group, "--group"),
            ("dead_letter_topic", &source.dead_letter_topic, "--dead-letter-topic"),
            ("state_topic", &source.state_topic, "--state-topic"),
            ("reply_topic", &source.reply_topic, "--reply-topic"),
            ("reply_bytes_max", &source.reply_bytes_max, "--reply-bytes-max"),
            ("kafka.transactional_id", &source.transactional_id, "--transactional-id"),
            ("key_field", &source.key_field, "--key-field"),
            ("key_header", &source.key_header, "--key-header"),
            ("tenant_field", &source.tenant_field, "--tenant-field"),
            ("tenant_header", &source.tenant_header, "--tenant-header"),
            ("origin_id_from", &source.origin_id_from, "--origin-id-from"),
            ("delay", &source.delay, "--delay"),
            ("stop_at_end", &switch(source.stop_at_end), "--stop-at-end"),
            ("to", &endpoint.to, "--to"),
            ("path", &endpoint.path, "--path"),
            ("open_max", &number(endpoint.concurrency), "--concurrency"),
            ("batch", &number(endpoint.batch), "--batch"),
            ("batch_bytes_max", &endpoint.batch_bytes_max, "--batch-bytes-max"),
            ("tenants.mix_batches", &switch(endpoint.mix_batches), "--mix-batches"),
            ("token_file", &endpoint.token_file, "--token-file"),
            ("signing_secret_file", &endpoint.signing_secret_file, "--signing-secret-file"),
            ("filter", &list(&messages.filter), "--filter"),
            ("schema_registry.url", &messages.schema_registry, "--schema-registry"),
            ("schema_registry.keys", &switch(messages.schema_keys), "--schema-keys"),
            ("payload_format", &messages.payload_format, "--payload-format"),
            ("skip_tombstones", &switch(messages.skip_tombstones), "--skip-tombstones"),
            ("newest_per_key", &switch(messages.newest_per_key), "--newest-per-key"),
            ("keep_headers", &list(&messages.keep_headers), "--keep-headers"),
            ("drop_headers", &list(&messages.drop_headers), "--drop-headers"),
            ("proxy", &connections.proxy, "--proxy"),
            ("no_proxy", &connections.no_proxy, "--no-proxy"),
            ("ca_file", &connections.ca_file, "--ca-file"),
            ("client_cert_file", &connections.client_cert_file, "--client-cert-file"),
            ("client_key_file", &connections.client_key_file, "--client-key-file"),
            ("http1", &switch(connections.http1), "--http1"),
            ("http2", &switch(connections.http2), "--http2"),
            ("connections_max", &number(connections.connections_max), "--connections-max"),
            ("connection_lifetime", &connections.connection_lifetime, "--connection-lifetime"),
            ("connect_timeout", &connections.connect_timeout, "--connect-timeout"),
        ];
        for (name, value, flag) in flags {
            if let Some(value) = value {
                settings = settings.set(name, value, flag);
            }
        }
        settings
    }
}

impl SourceFlags {
    /// Uses the credential variables of the other `keylane` commands as defaults, which settings
    /// can override.
    fn with_credentials(&self, mut settings: Settings) -> Settings {
        let variable = |name, source: &Option<_>| source.as_ref().and(std::env::var(name).ok());
        if let Some(file) = variable("KEYLANE_KAFKA_PROPERTIES", &self.kafka) {
            settings = settings.set_default("kafka.properties_file", file);
        }
        if let Some(keys) = variable("KEYLANE_ROCKETMQ_KEYS", &self.rocketmq) {
            let (access, secret) = keys.split_once(':').unwrap_or((&keys, ""));
            settings = settings.set_default("rocketmq.access_key", access);
            settings = settings.set_default("rocketmq.secret_key", secret);
        }
        if let Some(file) = variable("KEYLANE_ROCKETMQ_CA", &self.rocketmq) {
            settings = settings.set_default("rocketmq.tls", true);
            settings = settings.set_default("rocketmq.tls_authority", file);
        }
        settings
    }
}
