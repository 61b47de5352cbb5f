//! Finds the output that is to blame for a refused batch.
//!
//! A broker refuses a whole batch, and librdkafka usually reports the error for every message in it.
//! So batches are made smaller until the refused one has a single message:
//!
//! - After a batch that is too large, `batch.size` is lowered for good, because the batch itself may
//!   be to blame. librdkafka sends a message alone if it exceeds that size.
//! - After an invalid batch, `batch.num.messages` is lowered until the search ends.

use std::time::{Duration, Instant};

use keylane_source::Output;

use super::flaw::{Flaw, Verdict};
use crate::native::Code;
use crate::producer::{KafkaProducer, KafkaProducerBuilder};

/// How much smaller each round's batches are. A round costs a new producer, so four must suffice for
/// librdkafka's default of 10,000 messages.
const NARROWING: usize = 16;

/// A search ends after this time without a refusal, because its output may no longer be sent.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// The settings of the next producer, which depend on the refusals so far.
#[derive(Debug)]
pub(crate) struct Search {
    config: KafkaProducerBuilder,
    /// During a search, the most messages in a batch, and the time of the last refusal.
    narrowed: Option<(usize, Instant)>,
}

impl Search {
    pub(crate) fn new(config: KafkaProducerBuilder) -> Self {
        Self { config, narrowed: None }
    }

    pub(crate) fn config(&self) -> KafkaProducerBuilder {
        match self.narrowed {
            Some((count, _)) => {
                self.config.clone().replace("batch.num.messages", &count.to_string())
            }
            None => self.config.clone(),
        }
    }

    /// Handles outputs that a producer with the current [`config`](Self::config) has failed to
    /// store. Returns a verdict once one of them is certainly to blame. That producer must then be
    /// replaced in either case; `reader` can be any producer, and reads the topic's settings.
    pub(crate) fn on_refusal(
        &mut self,
        failed: &[(Code, &Output)],
        reader: Option<&KafkaProducer>,
        now: Instant,
    ) -> Option<Verdict> {
        if failed.is_empty() {
            return None;
        }
        let too_large = failed.iter().filter(|(code, _)| Flaw::is_about_size(*code));
        let (code, output) = match too_large.max_by_key(|(_, output)| output.size()) {
            Some((_, largest)) if largest.size() < self.config.batch_bytes() => {
                let bytes = self.config.shrink_batches();
                let topic = largest.topic();
                log::info!("kafka: {topic} refuses large batches; batch.size is now {bytes}");
                return None;
            }
            Some(alone) => alone,
            None if matches!(self.narrowed, Some((1, _))) => &failed[0],
            None => {
                let count =
                    self.narrowed.map_or(failed.len(), |(count, _)| count.min(failed.len()));
                self.narrowed = Some((count.div_ceil(NARROWING), now));
                return None;
            }
        };
        self.narrowed = None;
        Verdict::new(*code, output, self.config.compresses(), reader)
    }

    /// Ends a search that finds nothing. Returns whether the producer must be replaced for that.
    pub(crate) fn abandon_if_old(&mut self, now: Instant) -> bool {
        self.narrowed.take_if(|(_, at)| now >= *at + ABANDONED_AFTER).is_some()
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::types::RDKafkaRespErr::{
        RD_KAFKA_RESP_ERR_INVALID_RECORD as INVALID_RECORD,
        RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE as TOO_LARGE,
    };

    use super::*;

    fn search() -> Search {
        Search::new(KafkaProducer::builder("localhost:1"))
    }

    fn messages_max(search: &Search) -> Option<String> {
        search.config().client_config().unwrap().get("batch.num.messages").map(str::to_owned)
    }

    #[test]
    fn a_large_output_is_blamed_only_once_it_exceeds_the_batch_size() {
        let mut search = search();
        let batch = [8, 80_000, 16].map(|bytes| Output::to("t").with_payload(vec![0; bytes]));
        let failed = batch.each_ref().map(|output| (TOO_LARGE.into(), output));
        let verdicts = [(); 3].map(|()| search.on_refusal(&failed, None, Instant::now()));
        let blamed = verdicts.each_ref().map(|verdict| verdict.as_ref().map(Verdict::sample));
        assert_eq!(blamed, [None, None, Some(&batch[1])]);
        assert_eq!(search.config().batch_bytes(), 62_500);
    }

    #[test]
    fn an_invalid_output_is_blamed_only_in_a_batch_of_its_own() {
        let mut search = search();
        let output = Output::to("t");
        let now = Instant::now();
        for (suspects, expected) in [(200, Some("13")), (13, Some("1")), (2, None)] {
            let failed = vec![(INVALID_RECORD.into(), &output); suspects];
            assert_eq!(search.on_refusal(&failed, None, now).is_some(), expected.is_none());
            assert_eq!(messages_max(&search).as_deref(), expected);
        }
    }

    #[test]
    fn a_search_without_further_refusals_restores_the_batches() {
        let mut search = search();
        let now = Instant::now();
        search.on_refusal(&[(INVALID_RECORD.into(), &Output::to("t"))], None, now);
        assert!(!search.abandon_if_old(now + ABANDONED_AFTER / 2));
        assert!(search.abandon_if_old(now + ABANDONED_AFTER));
        assert_eq!(messages_max(&search), None);
    }
}
