//! Every option of an adaptor has a setting, and every setting is in the manual.
//!
//! Options are read from the adaptors' source code, and settings from the error for an unknown
//! name.

use std::collections::BTreeSet;

use keylane_service::{Outcome, Service};

use crate::fixture::{settings, try_start};

/// Each table of settings, with the file of the service that declares it.
const TABLES: &[(&str, &str)] = &[
    ("admin", "listeners.rs"),
    ("probes", "listeners.rs"),
    ("tenants", "options.rs"),
    ("barrier", "keys.rs"),
    #[cfg(feature = "schemas")]
    ("schema_registry", "schema/registry/table.rs"),
    ("log", "source/log.rs"),
    #[cfg(feature = "kafka")]
    ("kafka", "source/kafka.rs"),
    #[cfg(feature = "kafka")]
    ("kafka.dead_letters", "source/kafka.rs"),
    #[cfg(feature = "rocketmq")]
    ("rocketmq", "source/rocketmq/table.rs"),
    #[cfg(feature = "rocketmq")]
    ("rocketmq.topics.NAME", "source/rocketmq/table.rs"),
];

/// The adaptors' builders, as (crate, type, table). Each option must have a setting of the same
/// name in that table.
const BUILDERS: &[(&str, &str, &str)] = &[
    ("keylane-log", "Options", "log"),
    ("keylane-log", "LogDeadLetters", "log"),
    ("keylane-kafka", "KafkaSourceBuilder", "kafka"),
    ("keylane-kafka", "KafkaProducerBuilder", "kafka"),
    ("keylane-kafka", "KafkaDeadLetters", "kafka.dead_letters"),
    ("keylane-rocketmq", "Config", "rocketmq"),
    ("keylane-rocketmq", "Access", "rocketmq"),
    ("keylane-rocketmq", "Tls", "rocketmq"),
    ("keylane-rocketmq", "RocketMqDeadLetters", "rocketmq"),
];

/// The options whose setting has another name. `None`: the option takes code, not a value.
const RENAMED: &[(&str, Option<&str>)] = &[
    ("KafkaSourceBuilder::subscribe", Some("topic")),
    ("KafkaSourceBuilder::subscribe_pattern", Some("kafka.topic_pattern")),
    ("KafkaSourceBuilder::set", Some("kafka.properties")),
    ("KafkaSourceBuilder::properties", Some("kafka.properties_file")),
    ("KafkaSourceBuilder::outputs", Some("kafka.transactional_id")),
    ("KafkaSourceBuilder::output_producer", Some("kafka.producer_properties")),
    // It only makes the compiler name the upgrade step.
    ("KafkaSourceBuilder::enable_outputs", None),
    ("KafkaSourceBuilder::oauth_token", None),
    ("KafkaProducerBuilder::set", Some("kafka.producer_properties")),
    ("KafkaProducerBuilder::properties", Some("kafka.properties_file")),
    ("KafkaProducerBuilder::oauth_token", None),
    ("Config::access", Some("rocketmq.access_key")),
    ("Config::rare_matches", Some("rare_selectors")),
    ("Config::subscribe", Some("rocketmq.filter")),
    ("Config::topic_key", Some("rocketmq.key")),
    ("Config::subscribe_tags", Some("rocketmq.tags")),
    ("Config::subscribe_sql", Some("rocketmq.sql")),
    ("Config::state_topic", Some("state_topic")),
    ("Config::handover_max_age", Some("handover_max_age")),
    ("Config::set", Some("rocketmq.properties")),
    ("Access::credentials", None),
    ("Access::keys", Some("rocketmq.secret_key")),
    ("Tls::authority", Some("rocketmq.tls_authority")),
    ("Tls::client_certificate", Some("rocketmq.tls_certificate")),
    ("Tls::without_host_name_check", Some("rocketmq.tls_verify")),
    ("Tls::without_certificate_check", Some("rocketmq.tls_verify")),
];

fn root() -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the text of all Rust files below a folder of the repository.
fn code(folder: &std::path::Path) -> String {
    let read = |entry: std::io::Result<std::fs::DirEntry>| match entry.unwrap().path() {
        path if path.is_dir() => code(&path),
        path if path.ends_with("tests.rs") => String::new(),
        path => std::fs::read_to_string(path).unwrap(),
    };
    std::fs::read_dir(folder).unwrap().map(read).collect()
}

/// Returns the names in a table; `""` is that of the engine's options.
fn names_in(table: &str) -> Vec<String> {
    let unknown = format!("{table}.no_such");
    let all = [("topic", "t"), ("group", "g"), (unknown.trim_start_matches('.'), "1")];
    let launch = Service::new(settings(&all)).run((), async |_, _| Outcome::Done);
    let error = try_start(launch).unwrap_err().to_string();
    let (_, known) = error.split_once("expected ").unwrap_or_else(|| panic!("{error}"));
    let names = known.split('`').skip(1).step_by(2);
    names.map(|name| format!("{table}.{name}").trim_start_matches('.').to_owned()).collect()
}

fn all_settings() -> BTreeSet<String> {
    let mut names: BTreeSet<_> = TABLES.iter().flat_map(|(table, _)| names_in(table)).collect();
    // The service takes its top-level settings by their names.
    let service = code(&root().join("crates/keylane-service/src"));
    // Exclude the names that belong to the rules file or to an example in the documentation.
    let is_own = |name: &String| name != "rules" && !name.contains('.');
    for call in service.split("settings.take").skip(1) {
        let name = call.split_once('(').and_then(|(_, it)| it.strip_prefix('"')?.split_once('"'));
        names.extend(name.map(|(name, _)| name.to_owned()).filter(is_own));
    }
    names.extend(["key_field", "key_header", "tenant_field", "tenant_header"].map(String::from));
    names
}

/// Returns the public methods of a type that take it by value and return it.
fn options_of(code: &str, builder: &str) -> Vec<String> {
    let start = format!("\nimpl {builder} {{\n");
    let blocks = code.split(&start).skip(1).map(|rest| rest.split("\n}\n").next().unwrap());
    let signatures = blocks.flat_map(|block| block.split("\n    pub fn ").skip(1));
    let signatures = signatures.map(|rest| rest.split(" {\n").next().unwrap());
    let is_option = |it: &&str| {
        let returned = it.rsplit("->").next().unwrap();
        it.contains("self")
            && !it.contains("&self")
            && !it.contains("&mut self")
            && returned.contains("Self")
    };
    signatures.filter(is_option).map(|it| it.split(['(', '<']).next().unwrap().to_owned()).collect()
}

#[test]
fn every_option_of_an_adaptor_has_a_setting() {
    let known = all_settings();
    let (mut missing, mut options) = (Vec::new(), 0);
    for (adaptor, builder, table) in BUILDERS {
        let Some((_, file)) = TABLES.iter().find(|(name, _)| name == table) else { continue };
        let code = code(&root().join("crates").join(adaptor).join("src"));
        assert!(
            code.contains(&format!("\nimpl {builder} {{")),
            "{builder} is gone; update BUILDERS"
        );
        for option in options_of(&code, builder) {
            options += 1;
            let (method, same_name) = (format!("{builder}::{option}"), format!("{table}.{option}"));
            let renamed = RENAMED.iter().find(|(name, _)| *name == method);
            let setting = renamed.map_or(Some(&*same_name), |(_, setting)| *setting);
            if let Some(setting) = setting.filter(|setting| !known.contains(*setting)) {
                missing.push(format!(
                    "{method} has no setting: add {setting} to its table in \
                     crates/keylane-service/src/{file}, pass it to the builder there, and list it \
                     in docs/reference/settings.md. If its setting has another name, or it \
                     takes code, add it to RENAMED in {}.",
                    file!(),
                ));
            }
        }
    }
    assert!(options >= 5, "the options were not found");
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}

#[test]
fn the_manual_lists_every_setting_and_no_other() {
    let page = std::fs::read_to_string(root().join("docs/reference/settings.md")).unwrap();
    // The sections from here on list the forwarder's own settings, and options that take code.
    let (page, _) = page.split_once("\n## The forwarder\n").unwrap();
    let first_cells = page.lines().filter_map(|line| line.strip_prefix("| ")?.split(" |").next());
    let listed: BTreeSet<_> =
        first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    let mut known = all_settings();
    known.extend(names_in(""));
    let is_listed = |name: &&String| {
        listed.iter().any(|listed| listed == name || listed.starts_with(&format!("{name}.")))
    };
    let is_built = |name: &str| {
        let is_off = |system, is_on: bool| !is_on && name.starts_with(system);
        !is_off("kafka", cfg!(feature = "kafka"))
            && !is_off("rocketmq", cfg!(feature = "rocketmq"))
            && !is_off("schema_registry.", cfg!(feature = "schemas"))
    };
    let unlisted: Vec<_> = known.iter().filter(|name| !is_listed(name)).collect();
    assert!(
        unlisted.is_empty(),
        "add these to a table's first column in docs/reference/settings.md: {unlisted:?}"
    );
    let unknown: Vec<_> =
        listed.iter().filter(|name| is_built(name) && !known.contains(**name)).collect();
    assert!(unknown.is_empty(), "docs/reference/settings.md lists what is no setting: {unknown:?}");
}
