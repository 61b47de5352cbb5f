//! The annotations of a JSON Schema. Its data is read without it.

use serde_json::Value;

#[derive(Debug, Default)]
pub(crate) struct Schema {
    title: Option<String>,
    defaults: Vec<(String, Value)>,
}

impl Schema {
    /// A text that is not JSON has no annotations.
    pub(super) fn compile(text: &str) -> Self {
        let root: Value = serde_json::from_str(text).unwrap_or_default();
        let mut defaults = Vec::new();
        let mut unvisited = vec![&root];
        while let Some(value) = unvisited.pop() {
            for (name, property) in value["properties"].as_object().into_iter().flatten() {
                defaults.extend(property.get("default").map(|it| (name.clone(), it.clone())));
            }
            let members = value.as_object().into_iter().flatten();
            unvisited.extend(members.filter(|(name, _)| *name != "default").map(|(_, it)| it));
            unvisited.extend(value.as_array().into_iter().flatten());
        }
        Self { title: root["title"].as_str().map(str::to_owned), defaults }
    }

    pub(super) fn title(&self) -> Option<&str> {
        self.title.as_deref()
    }

    pub(super) fn defaults(&self) -> &[(String, Value)] {
        &self.defaults
    }
}
