//! The frames of both brokers' protocols: a big-endian 32-bit length, and that many bytes.

use std::io::{self, Read, Write};

/// Reads a frame, without its length.
///
/// # Errors
///
/// The stream fails or ends.
pub fn read_frame(mut stream: impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let (length, mut frame) = (u64::from(u32::from_be_bytes(length)), Vec::new());
    if stream.take(length).read_to_end(&mut frame)? as u64 != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(frame)
}

/// Writes a frame.
///
/// # Errors
///
/// The stream fails, or the frame exceeds 4 GiB.
pub fn write_frame(mut stream: impl Write, frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), frame].concat())
}
