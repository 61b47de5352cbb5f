//! The messages of one queue, and their encoding in a pull response.

use std::ops::Range;

/// A stored message.
#[derive(Debug, Clone, Default)]
pub struct Put {
    pub body: Vec<u8>,
    /// The system flags, which say whether and how the body is compressed.
    pub flags: i32,
    pub properties: String,
    pub reconsume_times: i32,
    pub stored_ms: i64,
    /// The replica that was the master when the message was stored.
    pub replica: u8,
}

impl Put {
    pub fn new(body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..Self::default() }
    }

    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.properties.push_str(&format!("{name}\u{1}{value}\u{2}"));
        self
    }

    pub fn property(&self, name: &str) -> Option<&str> {
        let pairs = self.properties.split('\u{2}').filter_map(|pair| pair.split_once('\u{1}'));
        pairs.into_iter().find(|(known, _)| *known == name).map(|(_, value)| value)
    }
}

#[derive(Debug, Clone, Default)]
pub struct Log {
    /// The first retained offset.
    pub first: i64,
    /// The messages from `first` on. `None` is an offset without a message.
    pub messages: Vec<Option<Put>>,
}

impl Log {
    pub fn put(&mut self, put: Put) -> i64 {
        self.messages.push(Some(put));
        self.end() - 1
    }

    pub fn end(&self) -> i64 {
        self.first + i64::try_from(self.messages.len()).unwrap()
    }

    pub fn get(&self, offset: i64) -> Option<&Put> {
        let index = usize::try_from(offset - self.first).ok()?;
        self.messages.get(index)?.as_ref()
    }

    /// Deletes the messages before `first`.
    pub fn trim(&mut self, first: i64) {
        self.messages.drain(..usize::try_from(first - self.first).unwrap());
        self.first = first;
    }

    /// Returns the encoded messages from `from` on that match `tags`, and the next offset to read.
    pub fn read(
        &self,
        topic: &str,
        queue: i32,
        from: i64,
        limits: (usize, usize),
        tags: &[&str],
    ) -> (Vec<u8>, i64) {
        self.scan(topic, queue, from..self.end(), limits, tags)
    }

    /// Like [`Self::read`], but examines only these offsets.
    pub fn scan(
        &self,
        topic: &str,
        queue: i32,
        offsets: Range<i64>,
        (count_max, bytes_max): (usize, usize),
        tags: &[&str],
    ) -> (Vec<u8>, i64) {
        let (mut bytes, mut next, mut count) = (Vec::new(), offsets.start, 0);
        while next < self.end().min(offsets.end) && count < count_max {
            if let Some(put) = self.get(next) {
                let tag = put.property("TAGS").unwrap_or("");
                if tags.is_empty() || tags.iter().any(|wanted| hash(wanted) == hash(tag)) {
                    let message = put.encode(topic, queue, next);
                    // The first message is returned whatever its size.
                    if count > 0 && bytes.len() + message.len() > bytes_max {
                        break;
                    }
                    bytes.extend(message);
                    count += 1;
                }
            }
            next += 1;
        }
        (bytes, next)
    }
}

/// Java's hash of a string, by which brokers compare tags.
fn hash(text: &str) -> u32 {
    text.encode_utf16().fold(0u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()))
}

impl Put {
    fn encode(&self, topic: &str, queue: i32, offset: i64) -> Vec<u8> {
        let mut rest = Vec::new();
        rest.extend(0xDAA3_20A7_u32.to_be_bytes());
        rest.extend(0u32.to_be_bytes()); // no checksum
        rest.extend(queue.to_be_bytes());
        rest.extend(0i32.to_be_bytes()); // flag
        rest.extend(offset.to_be_bytes());
        rest.extend((offset * 100).to_be_bytes()); // commit log
        rest.extend(self.flags.to_be_bytes());
        rest.extend(self.stored_ms.to_be_bytes());
        rest.extend([127, 0, 0, 1, 0, 0, 0, 9]);
        rest.extend(self.stored_ms.to_be_bytes());
        rest.extend([127, 0, 0, 1, 0, 0, self.replica, 9]);
        rest.extend(self.reconsume_times.to_be_bytes());
        rest.extend(0i64.to_be_bytes());
        rest.extend(u32::try_from(self.body.len()).unwrap().to_be_bytes());
        rest.extend(&self.body);
        rest.push(u8::try_from(topic.len()).unwrap());
        rest.extend(topic.as_bytes());
        rest.extend(u16::try_from(self.properties.len()).unwrap().to_be_bytes());
        rest.extend(self.properties.as_bytes());
        let mut all = u32::try_from(rest.len() + 4).unwrap().to_be_bytes().to_vec();
        all.extend(rest);
        all
    }
}
