//! A second producer, for messages that need other settings.

use keylane_source::SourceError;
use parking_lot::Mutex;

use super::{KafkaProducer, KafkaProducerBuilder};

/// A producer that is created from another one's settings when it is first needed.
#[derive(Default)]
pub(crate) struct Sibling(Mutex<Option<KafkaProducer>>);

impl Sibling {
    pub(crate) fn get(
        &self,
        original: &KafkaProducer,
        configure: fn(KafkaProducerBuilder) -> KafkaProducerBuilder,
    ) -> Result<KafkaProducer, SourceError> {
        let mut sibling = self.0.lock();
        if let Some(producer) = &*sibling {
            return Ok(producer.clone());
        }
        let producer = configure(original.shared.builder.clone()).build();
        let producer = producer.map_err(|error| SourceError::retryable(error.to_string()))?;
        Ok(sibling.insert(producer).clone())
    }
}
