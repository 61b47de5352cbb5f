//! Implements `TopicClient`, which reads and appends without a consumer group and so does not
//! affect retention.

use std::ops::Range;

use keylane_source::{EndOffset, Fetch, Message, Position, QueueId, SourceError, TopicClient};

use crate::inspect::at;
use crate::reader::{self, Read, Reader};
use crate::{Error, Log, Record};

/// A read stops at the end of the first block at which it has read at least this many bytes.
const READ_BYTES: usize = 256 << 10;

impl TopicClient for Log {
    fn queues(&mut self, topic: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError> {
        let queues = self.topic(topic).map_err(source_error)?.queues;
        Ok(queues.iter().map(|info| (info.queue, info.begin..info.end)).collect())
    }

    fn read(&mut self, queue: QueueId, from: Position) -> Result<Fetch, SourceError> {
        read(self, queue, from.get()).map_err(source_error)
    }

    fn publish(&mut self, topic: &str, messages: &[Message]) -> Result<(), SourceError> {
        publish(self, topic, messages).map_err(source_error)
    }

    fn committed(
        &mut self,
        group: &str,
        queues: &[QueueId],
    ) -> Result<Vec<Option<keylane_source::Watermark>>, SourceError> {
        let mut offsets = Vec::new();
        for queues in queues.chunk_by(|one, other| one.topic() == other.topic()) {
            let groups = self.groups(queues[0].topic()).map_err(source_error)?;
            let own = groups.iter().find(|it| it.group == group);
            offsets.extend(queues.iter().map(|it| own?.queues.get(it.index() as usize)?.committed));
        }
        Ok(offsets)
    }

    fn reading_groups(&mut self, topic: &str) -> Result<Vec<String>, SourceError> {
        let groups = self.groups(topic).map_err(source_error)?;
        Ok(groups.into_iter().map(|info| info.group).collect())
    }
}

fn read(log: &Log, queue: QueueId, mut position: u64) -> Result<Fetch, Error> {
    let topic = log.core().topic(queue.topic())?;
    let bounds = topic.queue(queue.index())?;
    let end = bounds.end();
    let mut blocks = Reader::new(log.core(), &topic, queue.index());
    let (mut messages, mut bytes) = (Vec::new(), 0);
    while position < end && bytes < READ_BYTES {
        position = match blocks.block(position)? {
            Read::Trimmed => bounds.begin(),
            Read::Hole(end) => end,
            Read::Block(mut block) => {
                while let Some((offset, stored)) = reader::record(&mut block, queue)? {
                    let message = reader::message(queue, offset, stored);
                    bytes += message.size() + size_of::<Message>();
                    messages.push(message);
                }
                block.header.end()
            }
        };
    }
    Ok(Fetch::new(queue, messages, at(position), EndOffset::At(at(end))))
}

fn publish(log: &Log, topic: &str, messages: &[Message]) -> Result<(), Error> {
    let producer = log.producer(topic)?;
    let mut batch = producer.batch();
    for message in messages {
        let headers: Vec<_> = message.headers().iter().collect();
        let mut record = Record::new().with_headers(&headers);
        if let Some(key) = message.key() {
            record = record.with_key(key);
        }
        if let Some(payload) = message.payload() {
            record = record.with_payload(payload);
        }
        let queue = message.queue();
        let is_own = queue.topic() == topic && queue.index() < producer.queues();
        if is_own || message.key().is_none() {
            record = record.to_queue(queue.index() % producer.queues());
        }
        batch.push(&record)?;
    }
    producer.append(&mut batch)?;
    log.sync()
}

fn source_error(error: Error) -> SourceError {
    match error.is_io() || error.is_full() {
        true => SourceError::retryable(error.to_string()),
        false => SourceError::fatal(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::Offset;

    use super::*;

    #[test]
    fn keyless_messages_of_one_queue_stay_together_in_another_topic() {
        let folder = tempfile::tempdir().unwrap();
        let log = Log::open(folder.path()).unwrap();
        log.ensure_topic("new", 4).unwrap();
        for _ in 0..3 {
            publish(&log, "new", &[Message::new(QueueId::new("old", 6), Offset::ZERO)]).unwrap();
        }
        assert_eq!(read(&log, QueueId::new("new", 2), 0).unwrap().messages.len(), 3);
    }
}
