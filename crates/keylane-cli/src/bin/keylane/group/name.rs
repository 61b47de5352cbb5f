//! Keys and tenants as cells and as options.
//!
//! A cell is the exact name, or a stand-in that the options refuse because it would match nothing.

use clap::Args;
use serde_json::Value;

use super::cell::text;
use crate::table::hex;
use crate::value;

#[derive(Debug, Args)]
pub(super) struct KeyFlags {
    /// The key: the routing key, if the consumer has one
    #[arg(long, allow_negative_numbers = true, value_parser = |it: &str| exact(it, "key"))]
    pub(super) key: Option<String>,
    /// A key that is shown escaped or cut
    #[arg(long, value_name = "HEX", value_parser = from_hex, conflicts_with = "key")]
    pub(super) key_hex: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct TenantFlags {
    /// The tenant
    #[arg(long, allow_negative_numbers = true, value_parser = |it: &str| exact(it, "tenant"))]
    pub(super) tenant: Option<String>,
    /// A tenant that is shown escaped or cut
    #[arg(long, value_name = "HEX", value_parser = from_hex, conflicts_with = "tenant")]
    pub(super) tenant_hex: Option<String>,
}

impl TenantFlags {
    /// The selected tenant as the API's `tenant_hex`.
    pub(super) fn hex(&self) -> Option<String> {
        self.tenant_hex.clone().or_else(|| self.tenant.as_ref().map(|it| hex(it.as_bytes())))
    }
}

fn from_hex(text: &str) -> Result<String, &'static str> {
    value::hex(text).map(|bytes| hex(&bytes))
}

fn exact(name: &str, kind: &str) -> Result<String, String> {
    match is_stand_in(name) {
        false => Ok(name.to_owned()),
        true => Err(format!(
            "this is how an escaped, cut or hidden {kind} is shown; use --{kind}-hex with the value \
             from `keylane blocked`, or from `keylane status --json`"
        )),
    }
}

/// The admin API refuses the same names in rules.
fn is_stand_in(name: &str) -> bool {
    let is_byte = |rest: &str| rest.get(..2).is_some_and(|it| value::hex(it).is_ok());
    name.split(r"\x").skip(1).any(is_byte)
        || [r"\u{", "… ("].iter().any(|mark| name.contains(mark))
        || name.ends_with('…')
        || ["(hidden)", "(no key)"].contains(&name)
}

/// Escapes control characters, and spaces that a table would hide, in a way that marks a stand-in.
pub(super) fn cell(name: &Value) -> String {
    let Some(name) = name.as_str() else { return text(name) };
    let is_padded = name.trim() != name;
    let escape = |c: char| match c.is_control() || (is_padded && c.is_whitespace()) {
        true => c.escape_unicode().to_string(),
        false => c.to_string(),
    };
    text(&name.chars().map(escape).collect::<String>().into())
}

/// The hex form of the field `kind`, if its [`cell`] cannot be used as an option.
pub(super) fn hex_cell(entry: &Value, kind: &str) -> String {
    let hex = entry[format!("{kind}_hex")].as_str();
    hex.filter(|_| is_stand_in(&cell(&entry[kind]))).unwrap_or("-").to_owned()
}
