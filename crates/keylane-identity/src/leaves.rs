//! Visits the leaf fields of a JSON key in the order of their names, as identity version 2 does.
//! Usual keys need no allocation, because the source thread does this for every message.

use std::borrow::Cow;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;
use smallvec::SmallVec;

use crate::declared::{Declared, is_zero};

/// The maximum nesting depth. Each level is parsed again, so this bounds both work and recursion.
const DEPTH_MAX: usize = 32;
/// The largest exponent that is expanded. It covers every `double`.
const EXPONENT_MAX: usize = 400;
const EMPTY: [&str; 3] = ["null", "false", "[]"];

/// The names from the root to a field. It is displayed like [`Declared::path`].
#[derive(Clone, Copy)]
pub(crate) enum Path<'a> {
    Root,
    Member(&'a Self, &'a str),
}

impl Path<'_> {
    fn is(self, text: &str) -> bool {
        let Self::Member(parent, name) = self else { return text.is_empty() };
        text.strip_suffix(name)
            .and_then(|rest| rest.strip_suffix('/'))
            .is_some_and(|rest| parent.is(rest))
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Member(parent, name) => write!(f, "{parent}/{name}"),
        }
    }
}

/// Calls `visit` with each leaf's path, its declaration, and its value unless that is zero, empty
/// or null. Returns `None`, perhaps after some calls, unless `json` is exactly one JSON value.
pub(crate) fn visit<'a>(
    json: &'a [u8],
    declared: &[Declared],
    mut visit: impl FnMut(Path<'_>, Option<&Declared>, Option<Cow<'a, str>>),
) -> Option<()> {
    let mut json = str::from_utf8(json).ok()?;
    // An object is validated when its members are read.
    if !json.starts_with('{') {
        json = serde_json::from_str::<&RawValue>(json).ok()?.get();
    }
    visit_at(Path::Root, json, 0, declared, &mut visit)
}

fn visit_at<'a>(
    path: Path<'_>,
    json: &'a str,
    depth: usize,
    declared: &[Declared],
    visit: &mut impl FnMut(Path<'_>, Option<&Declared>, Option<Cow<'a, str>>),
) -> Option<()> {
    if json.starts_with('{') {
        let mut members = Members::default();
        return members.read(json, depth)?.try_for_each(|(name, it)| {
            visit_at(Path::Member(&path, name), it, depth + 1, declared, visit)
        });
    }
    let field = declared.iter().find(|field| path.is(&field.path));
    let default = || {
        let default: &RawValue = serde_json::from_str(field?.default.as_deref()?).ok()?;
        compact(default.get(), depth)
    };
    let value = match json.starts_with('"') {
        true => Some(serde_json::from_str::<Text<'_>>(json).ok()?.0),
        false => Some(compact(json, depth)?)
            .filter(|it| !EMPTY.contains(&&**it) && default().as_deref() != Some(it)),
    };
    visit(path, field, value.filter(|value| !is_zero(value)));
    Some(())
}

/// A string that is borrowed unless it has escapes.
#[derive(Deserialize)]
#[serde(transparent)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The names and the JSON values of an object's members.
#[derive(Default)]
struct Members<'a>(SmallVec<(Text<'a>, &'a RawValue), 4>);

impl<'a> Members<'a> {
    /// Returns the object's members, sorted by name. If a name repeats, its last value counts.
    fn read(
        &mut self,
        json: &'a str,
        depth: usize,
    ) -> Option<impl Iterator<Item = (&str, &'a str)>> {
        let mut parser = (depth < DEPTH_MAX).then(|| serde_json::Deserializer::from_str(json))?;
        parser.deserialize_map(&mut *self).and_then(|()| parser.end()).ok()?;
        self.0.sort_by(|(a, _), (b, _)| a.0.cmp(&b.0));
        let by_name = self.0.chunk_by(|(a, _), (b, _)| a.0 == b.0).filter_map(<[_]>::last);
        Some(by_name.map(|(name, value)| (&*name.0, value.get())))
    }
}

impl<'a> Visitor<'a> for &mut Members<'a> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(())
    }
}

/// Formats a JSON value canonically, so that equal values have equal text. This avoids [`Value`],
/// which would round numbers to 64 bits.
fn compact(json: &str, depth: usize) -> Option<Cow<'_, str>> {
    Some(match json.as_bytes().first()? {
        b'{' => {
            let member =
                |(name, it)| Some(format!("{}:{}", Value::from(name), compact(it, depth + 1)?));
            let members: Option<Vec<_>> =
                Members::default().read(json, depth)?.map(member).collect();
            format!("{{{}}}", members?.join(",")).into()
        }
        b'[' => {
            let items: Vec<&RawValue> =
                (depth < DEPTH_MAX).then(|| serde_json::from_str(json).ok())??;
            let items: Option<Vec<_>> =
                items.iter().map(|item| compact(item.get(), depth + 1)).collect();
            format!("[{}]", items?.join(",")).into()
        }
        b'"' => Value::String(serde_json::from_str(json).ok()?).to_string().into(),
        _ if json.bytes().all(|byte| byte.is_ascii_digit()) => json.into(),
        b'-' | b'0'..=b'9' => decimal(json).map_or(json.into(), Cow::Owned),
        _ => json.into(),
    })
}

/// Writes a JSON number without an exponent and without needless zeros, because Java writes the
/// `double` 12500000 as `1.25E7`.
pub(crate) fn decimal(number: &str) -> Option<String> {
    let (sign, unsigned) = number.split_at(usize::from(number.starts_with('-')));
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let exponent = exponent.parse::<isize>().ok().filter(|it| it.unsigned_abs() <= EXPONENT_MAX)?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let zeros = "0".repeat(exponent.unsigned_abs());
    let digits = [&zeros, whole, fraction, &zeros].concat();
    let (whole, fraction) =
        digits.split_at((zeros.len() + whole.len()).checked_add_signed(exponent)?);
    Some(match (whole.trim_start_matches('0'), fraction.trim_end_matches('0')) {
        ("", "") => "0".to_owned(),
        ("", fraction) => format!("{sign}0.{fraction}"),
        (whole, "") => [sign, whole].concat(),
        (whole, fraction) => format!("{sign}{whole}.{fraction}"),
    })
}
