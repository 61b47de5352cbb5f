use std::collections::BTreeMap;

use serde::Deserialize;

use super::*;

fn variables(all: &[(&str, &str)]) -> Result<Settings, Error> {
    Settings::from_variables("APP", all.iter().map(|(name, value)| (name.into(), value.into())))
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Own {
    size: Option<u64>,
    text: Option<String>,
    flag: Option<bool>,
    list: Vec<u16>,
    map: BTreeMap<String, String>,
}

#[test]
fn layers_override_each_other_whatever_the_order_of_calls() {
    let settings =
        variables(&[("APP_T__C", "3"), ("APP_T__D", "3"), ("APP_T__E", ""), ("T__A", "3")]);
    let settings = settings.unwrap().set("t.d", 4, "--d");
    let settings = settings.toml("[t]\nb = 2\nc = 2\nd = 2", "app.toml").unwrap();
    let mut settings = ["a", "b", "c", "d"]
        .into_iter()
        .fold(settings, |settings, name| settings.set_default(&format!("t.{name}"), 1));
    let table: BTreeMap<String, u8> = settings.take("t").unwrap().unwrap();
    assert_eq!(Vec::from_iter(table.into_values()), [1, 2, 3, 4]);
}

#[test]
fn text_is_converted_to_the_type_that_is_read() {
    let all = [
        ("APP_OWN__SIZE", "64MiB"),
        ("APP_OWN__TEXT", "007"),
        ("APP_OWN__FLAG", "false"),
        ("APP_OWN__LIST", "400, 422"),
        ("APP_OWN__MAP", r#"{"A-b": "false"}"#),
    ];
    let expected = Own {
        size: Some(64 << 20),
        text: Some("007".into()),
        flag: Some(false),
        list: vec![400, 422],
        map: [("A-b".into(), "false".into())].into(),
    };
    assert_eq!(variables(&all).unwrap().take("own").unwrap(), Some(expected));
}

#[test]
fn false_removes_a_value_unless_it_is_quoted() {
    let settings = Settings::new().set_default("own.size", 1).set_default("other.size", 1);
    let text = "other = false\n[own]\nsize = false\ntext = 'false'\nlist = false";
    let mut settings = settings.toml(text, "app.toml").unwrap();
    let expected = Own { text: Some("false".into()), ..Own::default() };
    assert_eq!(settings.take("own").unwrap(), Some(expected));
    assert_eq!(settings.take::<Own>("other").unwrap(), None);
}

#[test]
fn errors_name_the_setting_and_its_origin_and_no_secret() {
    let error = |settings: Result<Settings, Error>| {
        settings.and_then(|mut settings| settings.take::<Own>("own")).unwrap_err().to_string()
    };
    let file = |text| Settings::new().toml(text, "app.toml");
    for (error, start) in [
        (
            error(variables(&[("APP_OWN__SIZE", "1XB")])),
            "setting own.size, from APP_OWN__SIZE: invalid value",
        ),
        (error(variables(&[("APP_OWN", "secret")])), "setting own, from APP_OWN: invalid type"),
        (
            error(variables(&[("APP_A__B", "1"), ("APP_A", "1")])),
            "APP_A conflicts with another variable, APP_A__B",
        ),
        (
            error(file("[own]\n\ntxet = 'secret'")),
            "setting own.txet, from app.toml line 3: unknown field",
        ),
        (
            error(file("own.list = [\n1,\n70000]")),
            "setting own.list.1, from app.toml line 3: invalid value",
        ),
        (error(file("\ntoken = \"secret")), "app.toml line 2: "),
        (
            error(variables(&[("APP_CONFIG", "missing.toml")])),
            "read the settings file missing.toml: ",
        ),
    ] {
        assert!(error.starts_with(start) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn only_what_was_not_taken_is_left_and_service_links_are_ignored() {
    let all = [
        ("APP_DB__URL", "x"),
        ("APP_SIZE", "1"),
        ("APP_PORT", "tcp://10.0.0.1:80"),
        ("APP_PORT_80_TCP_ADDR", "10.0.0.1"),
        ("APP_ADMIN_SERVICE_HOST", "10.0.0.1"),
        ("APP_SERVICE_PORT_HTTP", "80"),
    ];
    let mut settings = variables(&all).unwrap();
    assert!(settings.rest::<Own>(|_| true).unwrap_err().to_string().contains("APP_DB__URL"));
    settings.take::<String>("db.url").unwrap();
    assert_eq!(settings.rest::<Own>(|_| true).unwrap(), Own { size: Some(1), ..Own::default() });
}

#[test]
fn a_setting_that_was_taken_still_reaches_a_reader_that_knows_it() {
    let mut settings = variables(&[("APP_SIZE", "7"), ("APP_POOL", "8")]).unwrap();
    assert_eq!(settings.take("size").unwrap(), Some(7));
    assert_eq!(settings.take("pool").unwrap(), Some(8));
    assert_eq!(settings.rest::<Own>(|_| true).unwrap(), Own { size: Some(7), ..Own::default() });
}

#[test]
fn a_number_is_text_only_if_it_keeps_its_spelling() {
    let file = |value: &str| Settings::new().toml(&format!("group = {value}"), "app.toml").unwrap();
    for value in ["2024", "2024.1", "-7", "'2024.10'"] {
        let expected = value.trim_matches('\'').to_owned();
        assert_eq!(file(value).take("group").unwrap(), Some(expected.clone()));
        assert_eq!(file(value).take("group").unwrap(), Some(vec![expected]));
    }
    for value in ["2024.10", "1.0", "1e3", "1_000", "0x10", "+7"] {
        let as_text = file(value).take::<String>("group").unwrap_err().to_string();
        let as_list = file(value).take::<Vec<String>>("group").unwrap_err().to_string();
        assert!(as_text.starts_with("setting group, from app.toml line 1: "), "{as_text}");
        assert!(as_text.contains("in quotes") && as_list.contains("in quotes"), "{as_list}");
        assert!(file(value).take::<f64>("group").unwrap().is_some());
    }
    assert_eq!(file("1_000").take("group").unwrap(), Some(vec![1_000]));
    assert_eq!(file("1.0").set("group", "a", "--group").take("group").unwrap(), Some('a'));
}

#[test]
fn a_file_may_be_utf_16_but_not_huge() {
    let path = tempfile::NamedTempFile::new().unwrap();
    let text = "\u{feff}text = 'Zo\u{eb}'\r\n".encode_utf16().flat_map(u16::to_le_bytes);
    std::fs::write(&path, Vec::from_iter(text)).unwrap();
    let text = Settings::new().file(&path).unwrap().take::<String>("text").unwrap();
    assert_eq!(text.as_deref(), Some("Zo\u{eb}"));
    path.as_file().set_len(100 << 20).unwrap();
    let error = Settings::new().file(&path).unwrap_err().to_string();
    assert!(error.ends_with("the file exceeds the limit of 4 MiB"), "{error}");
}

/// A pass over all entries for each `false` would take minutes.
#[test]
fn false_removes_only_its_own_field_from_each_of_many_entries() {
    let entry = |n: usize| {
        format!("[own.e{n}]\nsize = false\nflag = false\ntext = {}\n", ["false", "'a'"][n % 2])
    };
    let text: String = (0..20_000).map(entry).collect();
    let mut settings = Settings::new().toml(&text, "app.toml").unwrap();
    let entries: BTreeMap<String, Own> = settings.take("own").unwrap().unwrap();
    assert_eq!(entries.len(), 20_000);
    assert_eq!(entries["e8"], Own { flag: Some(false), ..Own::default() });
    assert_eq!(entries["e9"], Own { flag: Some(false), text: Some("a".into()), ..Own::default() });
}
