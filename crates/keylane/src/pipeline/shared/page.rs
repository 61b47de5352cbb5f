//! The bits of 512 messages, shared between the source thread and the shards.

use std::fmt;

use crate::sync::{AtomicU64, Ordering};

/// Bits in a word.
const WORD: usize = u64::BITS as usize;
/// Words in a page: one cache line pair, small enough that a slow queue costs little.
const WORDS: usize = 8;
/// Messages in a page.
pub(crate) const PAGE_MESSAGES: usize = WORDS * WORD;

/// One bit per message, set once it is finished.
///
/// Any thread sets bits, but only those of messages that it was handed; the source thread reads
/// them. A bit is set with `Release` after the listener has returned and read with `Acquire`:
/// whoever sees a watermark sees what the listeners below it have done.
#[derive(Default)]
pub(crate) struct Page {
    words: [AtomicU64; WORDS],
}

impl Page {
    /// Sets the bits of `mask` in a word.
    pub(crate) fn set(&self, word: usize, mask: u64) {
        self.words[word].fetch_or(mask, Ordering::Release);
    }

    /// The number of bits that are set from the first on, without a gap.
    pub(crate) fn leading(&self) -> usize {
        let mut leading = 0;
        for word in &self.words {
            let ones = word.load(Ordering::Acquire).trailing_ones() as usize;
            leading += ones;
            if ones < WORD {
                break;
            }
        }
        leading
    }

    /// The clear bits among the first `registered`. Reads the last word first.
    pub(crate) fn unfinished(&self, registered: usize) -> Bits {
        let mut bits = Bits::default();
        for word in (0..registered.div_ceil(WORD)).rev() {
            let used = (registered - word * WORD).min(WORD);
            bits.0[word] = !self.words[word].load(Ordering::Acquire) & (u64::MAX >> (WORD - used));
        }
        bits
    }

    /// The number of bits that are set.
    pub(crate) fn count(&self) -> u64 {
        self.words.iter().map(|word| u64::from(word.load(Ordering::Acquire).count_ones())).sum()
    }
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Page({} of {PAGE_MESSAGES})", self.count())
    }
}

/// Collects finished messages of one page, so that a word is written once and not once a message.
#[derive(Debug, Default)]
pub(crate) struct Finished {
    word: usize,
    mask: u64,
}

impl Finished {
    /// Adds one message; writes the word before, when the message lies in another one.
    pub(crate) fn add(&mut self, page: &Page, bit: u16) {
        let (word, mask) = (usize::from(bit) / WORD, 1 << (usize::from(bit) % WORD));
        if word != self.word {
            self.flush(page);
            self.word = word;
        }
        self.mask |= mask;
    }

    /// Writes what is left.
    pub(crate) fn flush(&mut self, page: &Page) {
        if self.mask != 0 {
            page.set(self.word, self.mask);
            self.mask = 0;
        }
    }
}

/// A set of messages of one page.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Bits([u64; WORDS]);

impl Bits {
    pub(crate) fn insert(&mut self, bit: usize) {
        self.0[bit / WORD] |= 1 << (bit % WORD);
    }

    pub(crate) fn contains(&self, bit: usize) -> bool {
        self.0[bit / WORD] >> (bit % WORD) & 1 == 1
    }

    /// In ascending order.
    pub(crate) fn iter(self) -> impl Iterator<Item = usize> {
        self.0.into_iter().enumerate().flat_map(|(index, mut word)| {
            std::iter::from_fn(move || {
                let bit = word.trailing_zeros() as usize;
                word &= word.checked_sub(1)?;
                Some(index * WORD + bit)
            })
        })
    }
}
