//! A tree of settings that records the origin of each value.

use std::collections::BTreeMap;
use std::sync::Arc;

use toml_edit::{Document, Item, Value};

/// The precedence of a value, lowest first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layer {
    #[default]
    BuiltIn,
    Program,
    File,
    Environment,
    Override,
}

#[derive(Clone, Default)]
pub(super) struct Node {
    pub(super) content: Content,
    /// The value's precedence. For a table, this is the highest layer among its values.
    pub(super) layer: Layer,
    pub(super) origin: Arc<str>,
    pub(super) spelling: Spelling,
}

/// How a value reads as text. TOML drops a number's spelling, but the name `1.10` is not `1.1`.
#[derive(Clone, Default)]
pub(super) enum Spelling {
    /// The content is what was written.
    #[default]
    Same,
    /// The number stands for this text, as it was written.
    Written(Arc<str>),
    /// The number is refused as text. Earlier releases read the group `2024.10` as `2024.1` and
    /// stored its offsets there, so either reading could select the wrong group.
    Ambiguous { is_float: bool },
}

#[derive(Clone)]
pub(super) enum Content {
    /// An untyped value, which the deserializer converts to the requested type: an environment
    /// variable, or a number or boolean in a file.
    Bare(String),
    Quoted(String),
    List(Vec<Node>),
    Table(BTreeMap<String, Node>),
}

impl Default for Content {
    fn default() -> Self {
        Self::Table(BTreeMap::new())
    }
}

impl Node {
    /// Creates a tree with one value.
    pub(super) fn single(path: &[&str], text: String, layer: Layer, origin: &str) -> Self {
        let root = Self { layer, origin: origin.into(), ..Self::default() };
        path.iter().rev().fold(root.with(Content::Bare(text)), |child, name| {
            root.with(Content::Table([((*name).to_owned(), child)].into()))
        })
    }

    /// Parses TOML. An error includes the line number but not the line's text, which may contain a
    /// secret.
    pub(super) fn parse(text: &str, file: &str) -> Result<Self, String> {
        let breaks: Vec<_> = text.match_indices('\n').map(|(at, _)| at).collect();
        let origin = |span: Option<std::ops::Range<usize>>| match span {
            Some(span) => {
                format!("{file} line {}", breaks.partition_point(|at| *at < span.start) + 1)
            }
            None => file.to_owned(),
        };
        let document = Document::parse(text)
            .map_err(|error| format!("{}: {}", origin(error.span()), error.message()))?;
        Ok(Self::from_toml(document.as_item(), text, &|item| origin(item.span())))
    }

    fn from_toml(item: &Item, text: &str, origin: &impl Fn(&Item) -> String) -> Self {
        let child = |item: &Item| Self::from_toml(item, text, origin);
        let content = match item {
            Item::Value(Value::String(text)) => Content::Quoted(text.value().clone()),
            Item::Value(Value::Integer(number)) => Content::Bare(number.value().to_string()),
            Item::Value(Value::Float(number)) => Content::Bare(number.value().to_string()),
            Item::Value(Value::Boolean(flag)) => Content::Bare(flag.value().to_string()),
            Item::Value(Value::Datetime(time)) => Content::Quoted(time.value().to_string()),
            Item::Value(Value::Array(_)) | Item::ArrayOfTables(_) => {
                Content::List((0..).map_while(|index: usize| item.get(index)).map(child).collect())
            }
            _ => {
                let entries = item.as_table_like().into_iter().flat_map(|table| table.iter());
                let entry = |(name, item): (&str, &Item)| {
                    let mut node = child(item);
                    let is_of_message = matches!(name, "key" | "tenant" | "tenants" | "values");
                    if !is_of_message && matches!(node.spelling, Spelling::Written(_)) {
                        node.spelling = Spelling::Ambiguous { is_float: true };
                    }
                    (name.to_owned(), node)
                };
                Content::Table(entries.map(entry).collect())
            }
        };
        let written = item.span().and_then(|span| text.get(span));
        let spelling = match (&content, written) {
            (Content::Bare(number), Some(written)) if number != written => match item.is_float() {
                true => Spelling::Written(written.into()),
                false => Spelling::Ambiguous { is_float: false },
            },
            _ => Spelling::Same,
        };
        Self { content, layer: Layer::File, origin: origin(item).into(), spelling }
    }

    /// Returns a node with this content, and with the layer and origin of `self`.
    pub(super) fn with(&self, content: Content) -> Self {
        Self {
            content,
            layer: self.layer,
            origin: Arc::clone(&self.origin),
            spelling: Spelling::Same,
        }
    }

    /// Parses a variable's value as a JSON array or object. Returns `None` if it is neither.
    pub(super) fn expanded(&self) -> Option<Self> {
        let Content::Bare(text) = &self.content else { return None };
        let json = serde_json::from_str(text).ok().filter(|_| text.starts_with(['[', '{']))?;
        Some(self.with_json(json))
    }

    fn with_json(&self, json: serde_json::Value) -> Self {
        use serde_json::Value;

        self.with(match json {
            Value::String(text) => Content::Quoted(text),
            Value::Array(all) => {
                Content::List(all.into_iter().map(|json| self.with_json(json)).collect())
            }
            Value::Object(all) => {
                let present = all.into_iter().filter(|(_, json)| !json.is_null());
                Content::Table(present.map(|(name, json)| (name, self.with_json(json))).collect())
            }
            other => Content::Bare(other.to_string()),
        })
    }

    /// Merges `other` into this tree. Tables are merged recursively. For other values the higher
    /// layer wins, and `other` wins a tie.
    pub(super) fn merge(&mut self, other: Self) {
        match (&mut self.content, other.content) {
            (Content::Table(ours), Content::Table(theirs)) => {
                for (name, node) in theirs {
                    match ours.get_mut(&name) {
                        Some(existing) => existing.merge(node),
                        None => drop(ours.insert(name, node)),
                    }
                }
            }
            (ours, theirs) if other.layer >= self.layer => *ours = theirs,
            _ => {}
        }
        if other.layer >= self.layer {
            self.layer = other.layer;
            self.origin = other.origin;
            self.spelling = other.spelling;
        }
    }

    pub(super) fn get(&self, path: &[impl AsRef<str>]) -> Option<&Self> {
        path.iter().try_fold(self, |node, name| match &node.content {
            Content::Table(table) => table.get(name.as_ref()),
            _ => None,
        })
    }

    fn get_mut(&mut self, path: &[String]) -> Option<&mut Self> {
        path.iter().try_fold(self, |node, name| match &mut node.content {
            Content::Table(table) => table.get_mut(name),
            _ => None,
        })
    }

    /// Removes `field` from each entry of the table at `map`, if its value is `false`.
    pub(super) fn remove_false_from_entries(&mut self, map: &[String], field: &[String]) {
        let Some(Self { content: Content::Table(entries), .. }) = self.get_mut(map) else { return };
        for entry in entries.values_mut() {
            if entry.get(field).is_some_and(Self::is_false) {
                entry.remove(field);
            }
        }
    }

    /// Returns the keys of this node if it is a table.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let table = if let Content::Table(table) = &self.content { Some(table) } else { None };
        table.into_iter().flat_map(BTreeMap::keys).map(String::as_str)
    }

    pub(super) fn remove(&mut self, path: &[impl AsRef<str>]) -> Option<Self> {
        let Content::Table(table) = &mut self.content else { return None };
        match path {
            [] => None,
            [name] => table.remove(name.as_ref()),
            [name, rest @ ..] => table.get_mut(name.as_ref())?.remove(rest),
        }
    }

    /// Removes a value, and the tables that this leaves empty. Returns whether anything was removed.
    pub(super) fn prune(&mut self, path: &[&str]) -> bool {
        let mut is_changed = self.remove(path).is_some();
        for end in (1..path.len()).rev() {
            let content = self.get(&path[..end]).map(|node| &node.content);
            if matches!(content, Some(Content::Table(table)) if table.is_empty()) {
                is_changed |= self.remove(&path[..end]).is_some();
            }
        }
        is_changed
    }

    pub(super) fn is_false(&self) -> bool {
        matches!(&self.content, Content::Bare(text) if text.eq_ignore_ascii_case("false"))
    }

    /// Returns the boolean that a word such as `off` or `Yes` stands for.
    pub(super) fn as_switch(&self) -> Option<bool> {
        let (Content::Bare(text) | Content::Quoted(text)) = &self.content else { return None };
        match &*text.trim().to_ascii_lowercase() {
            "true" | "on" | "yes" => Some(true),
            "false" | "off" | "no" => Some(false),
            _ => None,
        }
    }

    /// Replaces a word such as `off` at `path` with `true` or `false`. Returns whether the value
    /// changed.
    pub(super) fn respell_switch(&mut self, path: &[String]) -> bool {
        let Some(node) = self.get_mut(path) else { return false };
        let Some(flag) = node.as_switch().map(|flag| flag.to_string()) else { return false };
        let is_respelled = !matches!(&node.content, Content::Bare(text) if *text == flag);
        node.content = Content::Bare(flag);
        is_respelled
    }
}
