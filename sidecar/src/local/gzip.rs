//! [`GzipDecoder`]: decompresses a body as it arrives, in constant memory. This module performs no
//! I/O.

use std::io::{self, BufRead, ErrorKind, Read};

use bytes::{Buf as _, Bytes};
use flate2::bufread::MultiGzDecoder;

/// The memory of a decoder: its window and tables, a gzip header, and one piece of output.
pub(super) const DECODER_BYTES: usize = 160 << 10;
/// The size of one piece of output.
const OUTPUT_BYTES_MAX: usize = 16 << 10;
/// The input that may pass without any output. This bounds the names and comments in a header, and
/// runs of empty blocks.
const INPUT_WITHOUT_OUTPUT_BYTES_MAX: usize = 16 << 10;

/// Decodes one gzip member, or several in a row.
pub(super) struct GzipDecoder(Box<MultiGzDecoder<Input>>);

/// The compressed bytes that have arrived. A read beyond them fails with `WouldBlock`, after which
/// the decoder can continue.
struct Input {
    data: Bytes,
    has_ended: bool,
    bytes_since_output: usize,
}

impl GzipDecoder {
    pub(super) fn new() -> Self {
        Self(Box::new(MultiGzDecoder::new(Input {
            data: Bytes::new(),
            has_ended: false,
            bytes_since_output: 0,
        })))
    }

    /// Supplies the input that [`Self::decode`] needs, or `None` at the end of the body.
    pub(super) fn feed(&mut self, data: Option<Bytes>) {
        let input = self.0.get_mut();
        input.has_ended = data.is_none();
        input.data = data.unwrap_or_default();
    }

    /// Returns the next piece of output, or `None` if it needs input. The piece is empty once the
    /// body has ended and all checksums have matched.
    pub(super) fn decode(&mut self) -> io::Result<Option<Bytes>> {
        let mut output = vec![0; OUTPUT_BYTES_MAX];
        match self.0.read(&mut output) {
            Ok(len) => {
                self.0.get_mut().bytes_since_output = 0;
                output.truncate(len);
                Ok(Some(output.into()))
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl BufRead for Input {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.data.is_empty() && !self.has_ended {
            return Err(ErrorKind::WouldBlock.into());
        }
        let allowed = INPUT_WITHOUT_OUTPUT_BYTES_MAX - self.bytes_since_output;
        if allowed == 0 && !self.data.is_empty() {
            return Err(ErrorKind::InvalidData.into());
        }
        Ok(self.data.get(..allowed).unwrap_or(&self.data))
    }

    fn consume(&mut self, len: usize) {
        self.data.advance(len);
        self.bytes_since_output += len;
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::{Compression, GzBuilder};

    use super::*;

    fn compress(name_len: usize, text: &[u8], level: u32) -> Vec<u8> {
        let mut encoder = GzBuilder::new()
            .filename("n".repeat(name_len))
            .write(Vec::new(), Compression::new(level));
        encoder.write_all(text).unwrap();
        encoder.finish().unwrap()
    }

    /// Decodes a body that arrives in frames of `frame_len` bytes.
    fn decode(body: &[u8], frame_len: usize) -> Option<Vec<u8>> {
        let mut frames = body.chunks(frame_len).map(Bytes::copy_from_slice);
        let mut decoder = GzipDecoder::new();
        let mut text = Vec::new();
        loop {
            match decoder.decode().ok()? {
                None => decoder.feed(frames.next()),
                Some(piece) if piece.is_empty() => return Some(text),
                Some(piece) => text.extend_from_slice(&piece),
            }
        }
    }

    #[test]
    fn members_are_decoded_wherever_frames_end() {
        let long = b"tea".repeat(30_000);
        for (level, frame_len) in [(6, 1), (6, 7), (6, usize::MAX), (0, 999), (0, usize::MAX)] {
            let body = [compress(3, &long, level), compress(3, b"jam", level)].concat();
            let expected = [long.as_slice(), b"jam"].concat();
            assert_eq!(decode(&body, frame_len), Some(expected));
        }
    }

    #[test]
    fn cut_damaged_or_extended_body_is_refused() {
        let mut body = compress(3, b"tea", 6);
        for len in 0..body.len() {
            assert_eq!(decode(&body[..len], 5), None, "{len}");
        }
        assert_eq!(decode(&[body.as_slice(), b"x"].concat(), 5), None);
        let checksum_at = body.len() - 8;
        body[checksum_at] ^= 1;
        assert_eq!(decode(&body, 5), None);
    }

    #[test]
    fn input_without_output_is_limited() {
        let name_len = INPUT_WITHOUT_OUTPUT_BYTES_MAX - compress(0, b"", 6).len();
        assert_eq!(decode(&compress(name_len, b"", 6), 999), Some(Vec::new()));
        assert_eq!(decode(&compress(name_len + 1, b"", 6), 999), None);
    }
}
