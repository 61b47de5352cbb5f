//! Reads the text files that users supply.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// What a file contains, which decides its maximum size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A token, a password or signing keys. The longest real ones have a few KiB.
    Secret,
    /// A settings file or a client's properties, which may list thousands of routes or embed
    /// certificates.
    Settings,
    /// A rules file. 10,000 rules take about 1 MiB.
    Rules,
    /// Certificates or a private key. A bundle of all public roots has about 250 KiB.
    Pem,
}

impl Kind {
    /// The maximum size of such a file.
    pub const fn bytes_max(self) -> usize {
        match self {
            Self::Secret => 1 << 20,
            Self::Settings => 4 << 20,
            Self::Rules => 8 << 20,
            Self::Pem => 16 << 20,
        }
    }

    /// Checks a file's size.
    ///
    /// # Errors
    ///
    /// The size exceeds [`bytes_max`](Self::bytes_max).
    pub fn check_size(self, bytes: usize) -> io::Result<()> {
        if bytes <= self.bytes_max() {
            return Ok(());
        }
        let problem = format!("the file exceeds the limit of {} MiB", self.bytes_max() >> 20);
        Err(io::Error::new(ErrorKind::FileTooLarge, problem))
    }
}

/// Reads a file in UTF-8, or in UTF-16 with a byte order mark. The result has no such mark.
///
/// # Errors
///
/// The file is unreadable, too large, or not valid text. The error shows neither the path nor the
/// content, because either may be a secret.
pub fn read(path: impl AsRef<Path>, kind: Kind) -> io::Result<String> {
    let mut bytes = Vec::new();
    // A pipe or a device has no size, so bound the read itself.
    File::open(path)?.take(kind.bytes_max() as u64 + 1).read_to_end(&mut bytes)?;
    kind.check_size(bytes.len())?;
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    // UTF-16 without a mark and UTF-32 can decode without an error, but then have NUL characters.
    let invalid =
        if is_malformed { text.find(['\0', char::REPLACEMENT_CHARACTER]) } else { text.find('\0') };
    let Some(at) = invalid else { return Ok(text.into_owned()) };
    let line = text[..at].matches('\n').count() + 1;
    let problem = format!("line {line} is not valid text; save the file as UTF-8");
    Err(io::Error::new(ErrorKind::InvalidData, problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a\r\nZo\u{eb} \u{1f600} \u{fffd}";

    fn read_back(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&file, bytes).expect("the disk has room");
        read(&file, Kind::Secret).map_err(|error| error.to_string())
    }

    fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn every_unicode_encoding_gives_the_same_text() {
        let marked = format!("\u{feff}{TEXT}");
        let little = utf16(&marked, u16::to_le_bytes);
        let big = utf16(&marked, u16::to_be_bytes);
        for bytes in [TEXT.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(read_back(bytes).as_deref(), Ok(TEXT));
        }
    }

    #[test]
    fn other_bytes_are_refused_with_their_line() {
        let unmarked = utf16("a\nb", u16::to_le_bytes);
        for (bytes, line) in [
            (&b"a\nZo\xeb"[..], 2),
            (&unmarked, 1),
            (b"\xff\xfea\0\n\0b", 2),
            (b"\xff\xfe\0\0a\0\0\0", 1),
        ] {
            let expected = format!("line {line} is not valid text; save the file as UTF-8");
            assert_eq!(read_back(bytes), Err(expected));
        }
    }

    #[test]
    fn a_file_may_reach_its_limit_but_not_exceed_it() {
        let bytes = vec![b'a'; (1 << 20) + 1];
        assert_eq!(read_back(&bytes[1..]).map(|text| text.len()), Ok(1 << 20));
        assert_eq!(read_back(&bytes), Err("the file exceeds the limit of 1 MiB".to_owned()));
    }
}
