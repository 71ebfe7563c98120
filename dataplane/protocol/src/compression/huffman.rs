//! Checks the Huffman-coded literals of a block (RFC 8878, 4.2), where libzstd is lenient.
//!
//! libzstd reads codes of 12 bits, which the format forbids. It also chooses a Huffman decoder by CPU
//! and by input, and only the simplest one requires that a bit stream ends with its last code.

use std::array;

use bytes::Buf;
use ruzstd::huff0::{HuffmanDecoder, HuffmanTable};

const CODE_BITS_MAX: usize = 11;

/// The length of the code that starts with each possible sequence of [`CODE_BITS_MAX`] bits.
pub(super) struct CodeLengths([u8; 1 << CODE_BITS_MAX]);

/// A literals section that is Huffman-coded.
pub(super) struct Literals<'a> {
    /// The section, with its header.
    pub(super) bytes: &'a [u8],
    pub(super) header_len: usize,
    /// Without a table, the section uses that of an earlier block.
    pub(super) has_table: bool,
    /// One or four.
    pub(super) stream_count: usize,
    pub(super) symbol_count: usize,
}

/// A bit stream, which is read backwards. Positions count bits from the start of its section.
#[derive(Default)]
struct BitStream {
    start: usize,
    position: usize,
    symbol_count: usize,
}

impl Literals<'_> {
    /// Checks that each stream has exactly its symbols, and no spare bit. `lengths` holds the table of
    /// the earlier blocks, and afterwards that of this block.
    pub(super) fn check(&self, lengths: &mut Option<CodeLengths>) -> Option<()> {
        let mut rest = self.bytes.get(self.header_len..)?;
        if self.has_table {
            *lengths = Some(CodeLengths::take(&mut rest)?);
        }
        let CodeLengths(lengths) = lengths.as_ref()?;
        let mut streams = self.split(rest)?;
        // The streams take turns, so that the CPU works on all of them at once.
        for index in 0..self.symbol_count.div_ceil(self.stream_count) {
            for stream in &mut streams {
                if index < stream.symbol_count {
                    let length = lengths.get(self.peek(stream.position)?)?;
                    stream.position -= usize::from(*length);
                }
            }
        }
        let has_ended = |stream: &BitStream| stream.position == stream.start;
        streams.iter().all(has_ended).then_some(())
    }

    /// Splits the end of the section, which starts with the lengths of all streams but the last.
    fn split(&self, mut rest: &[u8]) -> Option<[BitStream; 4]> {
        let mut jump_table = rest.split_off(..2 * (self.stream_count - 1))?;
        let mut symbols_left = self.symbol_count;
        let mut streams: [BitStream; 4] = Default::default();
        for stream in streams.iter_mut().take(self.stream_count) {
            let start = 8 * (self.bytes.len() - rest.len());
            let (len, symbol_count) = match jump_table.try_get_u16_le() {
                Ok(len) => (len.into(), self.symbol_count.div_ceil(self.stream_count)),
                Err(_) => (rest.len(), symbols_left),
            };
            symbols_left = symbols_left.checked_sub(symbol_count)?;
            // The highest bit of the last byte marks where the codes start.
            let last_bits = rest.split_off(..len)?.last()?.checked_ilog2()?;
            *stream = BitStream {
                start,
                position: start + 8 * (len - 1) + last_bits as usize,
                symbol_count,
            };
        }
        Some(streams)
    }

    /// Returns the bits below `position`. At the start of a stream, some of them belong to the bytes
    /// before it, and affect only a code that does not fit into the stream anyway.
    fn peek(&self, position: usize) -> Option<usize> {
        let window = u32::from_le_bytes(*self.bytes.get(..=position / 8)?.last_chunk()?);
        Some(window as usize >> (24 + position % 8 - CODE_BITS_MAX) & ((1 << CODE_BITS_MAX) - 1))
    }
}

impl CodeLengths {
    /// Consumes the description of a table, which ruzstd refuses if a code is too long.
    fn take(rest: &mut &[u8]) -> Option<Self> {
        let mut table = HuffmanTable::new();
        let len = table.build_decoder(rest).ok()?;
        rest.split_off(..len as usize)?;
        let mut decoder = HuffmanDecoder::new(&table);
        let symbols: [u8; 1 << CODE_BITS_MAX] = array::from_fn(|bits| {
            decoder.state = (bits << table.max_num_bits >> CODE_BITS_MAX) as u64;
            decoder.decode_symbol()
        });
        // A code that is one bit shorter starts twice as many sequences.
        let mut lengths = [0; 1 << CODE_BITS_MAX];
        let mut unfilled = lengths.as_mut_slice();
        for run in symbols.chunk_by(u8::eq) {
            let length = (symbols.len() / run.len()).ilog2();
            let filled = unfilled.split_off_mut(..run.len())?;
            filled.fill(u8::try_from(length).ok()?);
        }
        Some(Self(lengths))
    }
}
