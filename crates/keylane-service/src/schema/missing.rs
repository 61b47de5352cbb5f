//! A stub of the registry for builds without the feature `schemas`.

use std::borrow::Cow;

use keylane::source::Source;
use keylane::{BoxError, Message};
use keylane_identity::{IdentityVersion, Record};

use crate::field::Found;
use crate::{Error, Settings};

/// An uninhabited type, so that none of its methods can be called.
#[derive(Debug, Clone)]
pub(crate) enum SchemaRegistry {}

impl SchemaRegistry {
    pub(crate) fn from_settings(settings: &mut Settings) -> Result<Option<Self>, Error> {
        match settings.take::<serde::de::IgnoredAny>("schema_registry")? {
            Some(_) if !settings.is_off("schema_registry") => {
                let problem = "this program was built without the feature schemas";
                Err(settings.invalid("schema_registry", problem))
            }
            _ => Ok(None),
        }
    }

    pub(crate) fn decodes_keys(&self) -> bool {
        match *self {}
    }

    pub(crate) fn decoding(&self) -> String {
        match *self {}
    }

    pub(crate) fn type_name(&self, _: &Message) -> Option<String> {
        match *self {}
    }

    pub(crate) fn key_record(&self, _: &Message, _: IdentityVersion) -> Option<Record> {
        match *self {}
    }

    pub(crate) fn as_string(_: &[u8]) -> Option<Vec<u8>> {
        None
    }

    pub(crate) fn fetch(&self, _: &Message) -> Result<(), BoxError> {
        match *self {}
    }

    pub(crate) fn gate(&self, _: Box<dyn Source>) -> Result<Box<dyn Source>, Error> {
        match *self {}
    }

    pub(crate) fn for_serde<'a>(&self, _: &'a Message) -> Result<Option<Cow<'a, [u8]>>, BoxError> {
        match *self {}
    }

    pub(crate) fn find<'a>(&self, _: &'a Message, _: &[String]) -> Found<'a> {
        match *self {}
    }

    pub(crate) fn key<'a>(&self, _: &'a Message) -> Result<Option<Cow<'a, [u8]>>, BoxError> {
        match *self {}
    }

    pub(crate) fn first_error(&self, _: &Message) -> Option<BoxError> {
        match *self {}
    }
}
