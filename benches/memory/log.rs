//! The embedded log as the benchmark's source.

use keylane_log::{Log, LogSource, Record};

use super::{Filled, Result, Shape};

pub(super) fn fill(shape: Shape) -> Filled {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let log = Log::open(folder.path())?;
    log.create_topic("t", shape.queues)?;
    let producer = log.producer("t")?;
    let (payload, mut batch, mut bytes) = (vec![7; shape.bytes], producer.batch(), 0);
    let list = shape.header_list();
    let headers: Vec<_> =
        list.iter().map(|(name, it)| (name.as_bytes(), Some(it.as_bytes()))).collect();
    for n in 0..shape.each() {
        for queue in 0..shape.queues {
            let key = (n * 7 + u64::from(queue)).to_le_bytes();
            let record = Record::new().with_key(&key).with_payload(&payload).to_queue(queue);
            batch.push(&record.with_headers(&headers))?;
            bytes += shape.message_bytes() + 32;
            if bytes > 1 << 20 {
                producer.append(&mut batch)?;
                bytes = 0;
            }
        }
    }
    producer.append(&mut batch)?;
    Ok((folder.path().display().to_string(), Box::new(folder)))
}

pub(super) fn source(folder: &str) -> Result<LogSource> {
    Ok(Log::open(folder)?.source("t", "g")?)
}
