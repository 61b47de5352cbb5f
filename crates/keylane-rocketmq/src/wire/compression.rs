//! Compresses and decompresses message bodies.

use std::io::{self, Read};

use bytes::Bytes;

use super::read::WireError;

/// The largest body after decompression, which guards against decompression bombs. By default,
/// producers send at most 4 MiB.
pub(crate) const BODY_MAX: usize = 64 * 1024 * 1024;

/// How a body was compressed: bits 8 to 10 of a message's flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compression {
    Lz4,
    Zstd,
    Zlib,
}

impl Compression {
    pub(crate) fn from_flags(flags: i32) -> Result<Self, WireError> {
        match (flags >> 8) & 0b111 {
            // Producers before 5.0 support only zlib, and leave these bits zero.
            0 | 3 => Ok(Self::Zlib),
            1 => Ok(Self::Lz4),
            2 => Ok(Self::Zstd),
            other => Err(WireError::new(format!("body compressed in an unknown way ({other})"))),
        }
    }

    /// Decompresses a body. Returns `None` if the result would exceed the byte limit `longest`.
    pub(crate) fn decompress(
        self,
        body: &[u8],
        longest: usize,
    ) -> Result<Option<Bytes>, WireError> {
        let plain = match self {
            Self::Zlib => bounded(flate2::read::ZlibDecoder::new(body), longest),
            Self::Lz4 => bounded(lz4_flex::frame::FrameDecoder::new(body), longest),
            Self::Zstd => ruzstd::decoding::StreamingDecoder::new(body)
                .map_err(io::Error::other)
                .and_then(|plain| bounded(plain, longest)),
        };
        plain.map_err(|error| WireError::new(format!("{self:?} body: {error}")))
    }
}

/// Bodies of at least this length are compressed before they are sent, as the Java client does.
const COMPRESS_FROM: usize = 4 * 1024;

/// Returns the body to send and its compression flags. Large bodies are compressed with zlib, which
/// every version supports.
pub(crate) fn for_sending(body: &Bytes) -> (Bytes, i32) {
    if (1..COMPRESS_FROM).contains(&body.len()) {
        return (body.clone(), 0);
    }
    let mut small = Vec::new();
    let level = flate2::Compression::fast();
    match flate2::read::ZlibEncoder::new(&body[..], level).read_to_end(&mut small) {
        Ok(_) if small.len() < body.len() || body.is_empty() => {
            (small.into(), super::message::COMPRESSED)
        }
        _ => (body.clone(), 0),
    }
}

fn bounded(plain: impl Read, longest: usize) -> io::Result<Option<Bytes>> {
    let mut bytes = Vec::new();
    plain.take(longest as u64 + 1).read_to_end(&mut bytes)?;
    // Free the spare capacity, so that a message's size reflects its memory use.
    bytes.shrink_to_fit();
    Ok((bytes.len() <= longest).then(|| bytes.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn compressed(how: Compression, body: &[u8]) -> Vec<u8> {
        match how {
            Compression::Zlib => {
                let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), Default::default());
                encoder.write_all(body).unwrap();
                encoder.finish().unwrap()
            }
            Compression::Lz4 => {
                let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
                encoder.write_all(body).unwrap();
                encoder.finish().unwrap()
            }
            Compression::Zstd => {
                ruzstd::encoding::compress_to_vec(body, ruzstd::encoding::CompressionLevel::Fastest)
            }
        }
    }

    #[test]
    fn flags_name_the_way() {
        let way = |flags| Compression::from_flags(flags);
        assert_eq!(way(0x001), Ok(Compression::Zlib));
        assert_eq!(way(0x101), Ok(Compression::Lz4));
        assert_eq!(way(0x201), Ok(Compression::Zstd));
        assert_eq!(way(0x301), Ok(Compression::Zlib));
        assert!(way(0x401).is_err());
    }

    #[test]
    fn each_way_back() {
        let body = b"account 9: withdraw 5; ".repeat(400);
        for how in [Compression::Zlib, Compression::Lz4, Compression::Zstd] {
            let small = compressed(how, &body);
            assert!(small.len() < body.len(), "{how:?}");
            assert_eq!(how.decompress(&small, BODY_MAX).unwrap().unwrap(), body, "{how:?}");
            let cut = how.decompress(&small[..small.len() / 2], BODY_MAX);
            assert!(cut.is_err(), "{how:?}: half a body is not a body");
        }
    }

    #[test]
    fn long_bodies_are_sent_compressed_where_that_helps() {
        let (long, short) = (Bytes::from(vec![b'x'; 4096]), Bytes::from(vec![b'x'; 4095]));
        let (small, flags) = for_sending(&long);
        assert!(small.len() < 100);
        assert_eq!(
            Compression::from_flags(flags).unwrap().decompress(&small, BODY_MAX).unwrap(),
            Some(long)
        );
        assert_eq!(for_sending(&short), (short.clone(), 0));
        // An incompressible body, here the high bytes of a pseudo-random sequence, is sent
        // unchanged.
        let mut state = 1u64;
        let noise: Bytes = (0..8192)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                state.to_be_bytes()[0]
            })
            .collect();
        assert!(for_sending(&noise) == (noise.clone(), 0));
    }

    #[test]
    fn a_bomb_is_refused() {
        let bomb = compressed(Compression::Zlib, &vec![0; BODY_MAX + 1]);
        assert!(bomb.len() < BODY_MAX / 100);
        assert_eq!(Compression::Zlib.decompress(&bomb, BODY_MAX), Ok(None));
        let most = compressed(Compression::Zlib, &vec![0; BODY_MAX]);
        let plain = Compression::Zlib.decompress(&most, BODY_MAX).unwrap().unwrap();
        assert_eq!(plain.len(), BODY_MAX);
        assert_eq!(Compression::Zlib.decompress(&most, 9), Ok(None));
    }
}
