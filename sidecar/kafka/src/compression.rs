//! Decompresses the records of a batch into a buffer of a fixed size.
//!
//! That buffer is also the decoder's window, so nothing in the input chooses the size of an
//! allocation. The batch's checksum has already covered the input.

use std::io::Write as _;

use bytes::Buf as _;
use flate2::write::MultiGzDecoder;
use tokio::task::yield_now;

/// The start of snappy-java's framing. Other clients send a single raw block.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const LZ4_MAGIC: &[u8] = b"\x04\x22\x4d\x18";
/// The input after which gzip lets other tasks run. Ten bits can make it rebuild its tables, so the
/// size of the output does not limit its time.
const GZIP_STEP_BYTES: usize = 4 << 10;
/// The window, the tables and the buffer of gzip, and three header fields of up to 64 KiB.
const GZIP_DECODER_BYTES: usize = 288 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl Compression {
    /// Returns the memory that a decoder holds besides its output while other tasks run.
    pub(crate) fn decoder_bytes(self) -> usize {
        if self == Self::Gzip {
            GZIP_DECODER_BYTES
        } else {
            0
        }
    }

    /// Returns `None` if the input is malformed, or its content exceeds `bytes_max`.
    pub(crate) async fn decompress(self, input: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
        let mut output = vec![0; bytes_max];
        let len = match self {
            Self::Gzip => gzip(input, &mut output).await,
            Self::Snappy => snappy(input, &mut output),
            Self::Lz4 => lz4(input, &mut output),
            Self::Zstd => zstd::bulk::decompress_to_buffer(input, &mut output).ok(),
        }?;
        output.truncate(len);
        Some(output)
    }
}

async fn gzip(input: &[u8], output: &mut [u8]) -> Option<usize> {
    let capacity = output.len();
    let mut decoder = MultiGzDecoder::new(output);
    for step in input.chunks(GZIP_STEP_BYTES) {
        decoder.write_all(step).ok()?;
        yield_now().await;
    }
    let unused = decoder.finish().ok()?;
    Some(capacity - unused.len())
}

fn snappy(input: &[u8], output: &mut [u8]) -> Option<usize> {
    let mut decoder = snap::raw::Decoder::new();
    let Some(mut rest) = input.strip_prefix(XERIAL_MAGIC) else {
        return decoder.decompress(input, output).ok();
    };
    let _versions = rest.split_off(..8)?;
    let mut len = 0;
    while !rest.is_empty() {
        let block_len = rest.try_get_u32().ok()? as usize;
        let block = rest.split_off(..block_len)?;
        len += decoder.decompress(block, output.get_mut(len..)?).ok()?;
    }
    Some(len)
}

/// Decodes one frame of <https://github.com/lz4/lz4/blob/dev/doc/lz4_Frame_format.md>. The library's
/// frame decoder would allocate several times the declared block size, which can be 4 MiB.
fn lz4(input: &[u8], output: &mut [u8]) -> Option<usize> {
    const VERSION_AND_DICTIONARY: u8 = 0xc1;
    const VERSION_1: u8 = 0x40;
    const BLOCK_CHECKSUM: u8 = 0x10;
    const CONTENT_SIZE: u8 = 0x08;
    const CONTENT_CHECKSUM: u8 = 0x04;
    const UNCOMPRESSED_BLOCK: u32 = 1 << 31;

    let mut rest = input.strip_prefix(LZ4_MAGIC)?;
    let flags = rest.try_get_u8().ok()?;
    if flags & VERSION_AND_DICTIONARY != VERSION_1 {
        return None;
    }
    let field_len = |flag: u8, len: usize| if flags & flag == 0 { 0 } else { len };
    let _descriptor = rest.split_off(..2 + field_len(CONTENT_SIZE, 8))?;
    let mut len = 0;
    loop {
        let header = rest.try_get_u32_le().ok()?;
        if header == 0 {
            return (rest.len() == field_len(CONTENT_CHECKSUM, 4)).then_some(len);
        }
        let block = rest.split_off(..(header & !UNCOMPRESSED_BLOCK) as usize)?;
        let _checksum = rest.split_off(..field_len(BLOCK_CHECKSUM, 4))?;
        let (earlier, free) = output.split_at_mut_checked(len)?;
        len += if header & UNCOMPRESSED_BLOCK == 0 {
            lz4_flex::block::decompress_into_with_dict(block, free, earlier).ok()?
        } else {
            free.get_mut(..block.len())?.copy_from_slice(block);
            block.len()
        };
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Read as _;
    use std::pin::pin;

    use bytes::BufMut as _;

    use super::*;

    #[tokio::test]
    async fn gzip_of_empty_blocks_lets_other_tasks_run() {
        let mut member = Vec::new();
        flate2::read::GzEncoder::new(b"tea".as_slice(), flate2::Compression::fast())
            .read_to_end(&mut member)
            .unwrap();
        let (header, rest) = member.split_at(10);
        let empty_block = b"\0\0\0\xff\xff";
        let blocks = empty_block.repeat(GZIP_STEP_BYTES);
        let input = [header, blocks.as_slice(), rest].concat();
        let mut decompress = pin!(Compression::Gzip.decompress(&input, 9));
        let mut poll_count = 0;
        let content = poll_fn(|context| {
            poll_count += 1;
            decompress.as_mut().poll(context)
        })
        .await;
        assert_eq!(content.unwrap(), b"tea");
        assert!(poll_count > empty_block.len());
    }

    #[tokio::test]
    async fn content_must_be_complete_and_fit_the_buffer() {
        let half = b"tea and coffee, ".repeat(20);
        let content = half.repeat(2);
        let mut member = Vec::new();
        flate2::read::GzEncoder::new(half.as_slice(), flate2::Compression::fast())
            .read_to_end(&mut member)
            .unwrap();
        let raw_snappy = |it: &[u8]| snap::raw::Encoder::new().compress_vec(it).unwrap();
        let len = |it: &[u8]| u32::try_from(it.len()).unwrap();
        let mut xerial = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec();
        for block in [raw_snappy(&half), raw_snappy(&half)] {
            xerial.put_u32(len(&block));
            xerial.put_slice(&block);
        }
        // The first block is not compressed, and the second refers to it.
        let lz4_frame = |descriptor: &[u8], checksum: &[u8]| {
            let mut frame = [LZ4_MAGIC, descriptor].concat();
            let linked = lz4_flex::block::compress_with_dict(&half, &half);
            for (flag, block) in [(1_u32 << 31, half.clone()), (0, linked), (0, Vec::new())] {
                frame.put_u32_le(flag | len(&block));
                frame.put_slice(&block);
                frame.put_slice(checksum);
            }
            frame
        };
        for (compression, input) in [
            (Compression::Gzip, member.repeat(2)),
            (Compression::Snappy, raw_snappy(&content)),
            (Compression::Snappy, xerial),
            (Compression::Lz4, lz4_frame(b"\x40\x70\0", b"")),
            (
                Compression::Lz4,
                lz4_frame(b"\x5c\x70\x80\x02\0\0\0\0\0\0\0", b"hash"),
            ),
            (
                Compression::Zstd,
                zstd::encode_all(content.as_slice(), 1).unwrap(),
            ),
        ] {
            let results = [
                compression.decompress(&input, content.len()).await,
                compression.decompress(&input, content.len() - 1).await,
                compression
                    .decompress(&input[..input.len() - 1], content.len())
                    .await,
            ];
            assert_eq!(
                results,
                [Some(content.clone()), None, None],
                "{compression:?}"
            );
        }
    }
}
