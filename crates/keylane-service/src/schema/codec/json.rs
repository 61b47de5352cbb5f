//! The annotations of a JSON Schema. Its data is read without it.

use serde_json::Value;

use super::Declared;

#[derive(Debug, Default)]
pub(crate) struct Schema {
    title: Option<String>,
    declared: Vec<Declared>,
}

impl Schema {
    /// A text that is not JSON has no annotations.
    pub(super) fn compile(text: &str) -> Self {
        let root: Value = serde_json::from_str(text).unwrap_or_default();
        let declared = Declared::list(&root);
        Self { title: root["title"].as_str().map(str::to_owned), declared }
    }

    pub(super) fn title(&self) -> Option<&str> {
        self.title.as_deref()
    }

    pub(super) fn declared(&self) -> &[Declared] {
        &self.declared
    }
}
