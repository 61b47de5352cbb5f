//! Removes gzip compression and byte order marks, and converts UTF-16 to UTF-8.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding};
use flate2::read::MultiGzDecoder;

/// Returns a reader of the file's decompressed text. Text with a byte order mark is converted to
/// UTF-8, and other bytes pass through unchanged.
pub fn text(bytes: impl Read + 'static) -> io::Result<Box<dyn Read>> {
    let (mut magic, mut bytes) = peek(bytes)?;
    if magic.starts_with(b"\x1f\x8b") {
        (magic, bytes) = peek(MultiGzDecoder::new(bytes))?;
    }
    if let [b'P', b'K', 3, 4] | [0xd0, 0xcf, 0x11, 0xe0] = magic[..] {
        return Err(io::Error::other("this is a spreadsheet or ZIP file; export it as CSV"));
    }
    let Some((encoding, _)) = Encoding::for_bom(&magic) else { return Ok(bytes) };
    let decoder = Some(encoding.new_decoder_with_bom_removal());
    Ok(Box::new(Decoded { bytes: BufReader::new(bytes), decoder, text: Cursor::default() }))
}

/// Returns the first four bytes, and a reader of all bytes.
fn peek(mut bytes: impl Read + 'static) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut magic = Vec::new();
    bytes.by_ref().take(4).read_to_end(&mut magic)?;
    Ok((magic.clone(), Box::new(Cursor::new(magic).chain(bytes))))
}

/// Adapts a decoder to `Read`. Unlike the crate `encoding_rs_io`, it fails on malformed input
/// instead of replacing it.
struct Decoded {
    bytes: BufReader<Box<dyn Read>>,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
    text: Cursor<String>,
}

impl Read for Decoded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.text.fill_buf()?.is_empty()
            && let Some(decoder) = &mut self.decoder
        {
            let bytes = self.bytes.fill_buf()?;
            let is_last = bytes.is_empty();
            let mut text = String::with_capacity(1 << 15);
            let (result, used) =
                decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
            if let DecoderResult::Malformed(..) = result {
                let problem = format!("the input is not valid {}", decoder.encoding().name());
                return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
            }
            self.bytes.consume(used);
            self.text = Cursor::new(text);
            if is_last {
                self.decoder = None;
            }
        }
        self.text.read(buffer)
    }
}
