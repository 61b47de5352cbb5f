//! Identity version 2 of a JSON key, with owned maps and strings and without a cache.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::Normalizer;
use crate::declared::{Declared, text};
use crate::leaves::decimal;

const DEPTH_MAX: usize = 32;
const EMPTY: [&str; 3] = ["null", "false", "[]"];

type Members<'a> = BTreeMap<String, &'a RawValue>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope<'a> {
    #[serde(borrow)]
    schema: &'a RawValue,
    payload: &'a RawValue,
}

fn envelope(json: &[u8]) -> Option<Envelope<'_>> {
    let has_schema = json.windows(8).any(|it| it == b"\"schema\"");
    let envelope: Envelope<'_> = has_schema.then(|| serde_json::from_slice(json).ok())??;
    envelope.schema.get().starts_with('{').then_some(envelope)
}

pub(super) fn identity(key: &[u8]) -> Option<Vec<u8>> {
    let (json, declared) = match envelope(matches!(key, [b'{' | b'"', ..]).then_some(key)?) {
        Some(it) => (it.payload, Declared::list(&serde_json::from_str(it.schema.get()).ok()?)),
        None => (serde_json::from_slice(key).ok()?, Vec::new()),
    };
    let mut values = Vec::new();
    add("", json, &declared, 0, &mut values)?;
    Some(if values.is_empty() { b"0".to_vec() } else { values.join(&0xff) })
}

fn add(
    path: &str,
    json: &RawValue,
    declared: &[Declared],
    depth: usize,
    values: &mut Vec<Vec<u8>>,
) -> Option<()> {
    if json.get().starts_with('{') {
        return children::<Members<'_>>(json, depth)?.into_iter().try_for_each(|(name, it)| {
            add(&[path, "/", &name].concat(), it, declared, depth + 1, values)
        });
    }
    let default = declared.iter().find(|it| it.path == path).and_then(|it| it.default.as_deref());
    let as_json = || compact(serde_json::from_str(default?).ok()?, depth);
    let value = match json.get().starts_with('"') {
        true => Some(serde_json::from_str(json.get()).ok()?),
        false => Some(compact(json, depth)?)
            .filter(|it| !EMPTY.contains(&it.as_str()) && as_json().as_ref() != Some(it)),
    };
    let canonical =
        |text: &str| Normalizer::default().canonical(text.as_bytes().into()).into_owned();
    let value = value.and_then(|it| text(Value::String(it))).map(|it| canonical(&it));
    values.extend(value.filter(|it| it != b"0" && default.map(canonical).as_ref() != Some(it)));
    Some(())
}

fn children<'a, T: Deserialize<'a>>(json: &'a RawValue, depth: usize) -> Option<T> {
    (depth < DEPTH_MAX).then(|| serde_json::from_str(json.get()).ok())?
}

fn compact(json: &RawValue, depth: usize) -> Option<String> {
    let text = json.get();
    let child = |json| compact(json, depth + 1);
    Some(match text.as_bytes().first()? {
        b'{' => {
            let members = children::<Members<'_>>(json, depth)?.into_iter();
            let members =
                members.map(|(name, it)| Some(format!("{}:{}", Value::String(name), child(it)?)));
            format!("{{{}}}", members.collect::<Option<Vec<_>>>()?.join(","))
        }
        b'[' => {
            let items = children::<Vec<&RawValue>>(json, depth)?.into_iter().map(child);
            format!("[{}]", items.collect::<Option<Vec<_>>>()?.join(","))
        }
        b'"' => Value::String(serde_json::from_str(text).ok()?).to_string(),
        b'-' | b'0'..=b'9' => decimal(text).unwrap_or_else(|| text.to_owned()),
        _ => text.to_owned(),
    })
}
