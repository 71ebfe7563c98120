//! Reads the files that users provide: up to a limit, and as editors and shells save them.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Removes a byte order mark, and converts UTF-16 with such a mark, which `>` writes in PowerShell,
/// to UTF-8. All other bytes pass unchanged and unchecked.
pub fn decode(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(input)
}

/// Reads the whole input. This function blocks.
///
/// # Errors
///
/// Fails with [`ErrorKind::FileTooLarge`] as soon as the input exceeds `bytes_max`, or with the error
/// of the input.
pub fn read_bytes(input: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut limited = input.take(bytes_max.saturating_add(1));
    limited.read_to_end(&mut bytes)?;
    if limited.limit() == 0 {
        let message = format!("the input is larger than the limit of {bytes_max} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Reads the whole input, and [decodes](decode) it. The limit applies before the decoding. Line ends
/// are kept, so split the text with [`str::lines`], or trim it. This function blocks.
///
/// # Errors
///
/// Fails as [`read_bytes`] does, and with [`ErrorKind::InvalidData`] if the input is not text. The
/// message never quotes the input, which may be a secret.
pub fn read_text(input: impl Read, bytes_max: u64) -> io::Result<String> {
    let bytes = read_bytes(input, bytes_max)?;
    into_text(read_bytes(decode(bytes.as_slice()), u64::MAX)?)
}

/// Opens a file, and reads it as [text](read_text). This function blocks.
///
/// # Errors
///
/// Fails if the file cannot be opened, and as [`read_text`] does.
pub fn read_file(path: &Path, bytes_max: u64) -> io::Result<String> {
    read_text(File::open(path)?, bytes_max)
}

/// Runs [`read_file`] on a thread that may block.
///
/// # Errors
///
/// Fails as [`read_file`] does.
pub async fn load_file(path: &Path, bytes_max: u64) -> io::Result<String> {
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || read_file(&path, bytes_max)).await?
}

/// Checks that [decoded](decode) bytes are text.
///
/// # Errors
///
/// Fails with [`ErrorKind::InvalidData`] for invalid UTF-8, and for a NUL, which is the sign of UTF-16
/// without a mark.
pub fn into_text(bytes: Vec<u8>) -> io::Result<String> {
    let text = String::from_utf8(bytes).ok();
    text.filter(|it| !it.contains('\0')).ok_or_else(|| {
        io::Error::new(
            ErrorKind::InvalidData,
            "the input is not text; save it as UTF-8, or as UTF-16 with a byte order mark",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_selects_the_encoding_and_is_removed() {
        for input in [
            &b"\xc3\xa4\r\n"[..],
            b"\xef\xbb\xbf\xc3\xa4\r\n",
            b"\xff\xfe\xe4\0\r\0\n\0",
            b"\xfe\xff\0\xe4\0\r\0\n",
        ] {
            assert_eq!(read_text(input, 8).unwrap(), "\u{e4}\r\n", "{input:?}");
        }
    }

    #[test]
    fn other_encodings_are_refused() {
        for input in [&b"caf\xe9"[..], b"\xef\xbb\xbfcaf\xe9", b"a\0b\0"] {
            let error = read_text(input, 8).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{input:?}");
        }
    }

    #[test]
    fn reading_stops_after_the_limit() {
        assert_eq!(read_bytes(&b"abc"[..], 3).unwrap(), b"abc");
        let over = read_bytes(&b"abcd"[..], 3).unwrap_err();
        assert_eq!(over.kind(), ErrorKind::FileTooLarge);
        let endless = read_text(io::repeat(b'a'), 3).unwrap_err();
        assert_eq!(endless.kind(), ErrorKind::FileTooLarge);
    }
}
