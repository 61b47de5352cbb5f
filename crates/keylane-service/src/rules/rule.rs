//! A rule as the rules file and the admin API spell it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::limits::RateSpec;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rule {
    /// Empty until [`checked`](Self::checked) derives it.
    #[serde(default)]
    pub(crate) id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant_hex: Option<String>,
    action: Action,
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<RateSpec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    concurrency: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    weight: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<Until>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Pause,
    Limit,
    Skip,
    DeadLetter,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Until {
    TimestampMs(i64),
    Offsets(BTreeMap<String, u64>),
}

impl Rule {
    /// Checks which fields go together, and derives a missing id from the action and the subject.
    pub(crate) fn checked(mut self) -> Result<Self, String> {
        let (kind, name) = self.subject()?;
        let has_limit = self.rate.is_some() || self.concurrency.is_some() || self.weight.is_some();
        if has_limit != (self.action == Action::Limit) {
            return Err(
                "rate, concurrency and weight belong to the action limit, which needs one of them"
                    .into(),
            );
        }
        if self.until.is_some() != matches!(self.action, Action::Skip | Action::DeadLetter) {
            return Err("until belongs to the actions skip and dead_letter, which need it".into());
        }
        if self.id.is_empty() {
            let action = serde_json::json!(self.action);
            let hash = xxhash_rust::xxh3::xxh3_64(&name) >> 16;
            self.id = format!("{}-{kind}-{hash:012x}", action.as_str().unwrap_or_default());
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.:-".contains(c);
        if self.id.len() > 100 || !self.id.chars().all(is_allowed) {
            return Err("an id has up to 100 letters, digits and characters of _.:-".into());
        }
        Ok(self)
    }

    fn subject(&self) -> Result<(&'static str, Vec<u8>), String> {
        match (&self.key, &self.key_hex, &self.tenant, &self.tenant_hex) {
            (Some(key), None, None, None) => Ok(("key", key.clone().into_bytes())),
            (None, Some(hex), None, None) => Ok(("key", from_hex(hex)?)),
            (None, None, Some(tenant), None) => Ok(("tenant", tenant.clone().into_bytes())),
            (None, None, None, Some(hex)) => Ok(("tenant", from_hex(hex)?)),
            _ => Err("a rule needs exactly one of key, key_hex, tenant and tenant_hex".into()),
        }
    }
}

fn from_hex(hex: &str) -> Result<Vec<u8>, String> {
    let digit = |byte: u8| u8::try_from(char::from(byte).to_digit(16)?).ok();
    let byte = |pair: &[u8]| Some(digit(pair[0])? << 4 | digit(*pair.get(1)?)?);
    let bytes: Option<_> = hex.as_bytes().chunks(2).map(byte).collect();
    bytes.ok_or_else(|| "key_hex and tenant_hex need two hexadecimal digits per byte".into())
}
