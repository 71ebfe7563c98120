//! CRC-32C (RFC 3720, B.4), the checksum of records and of the Writer's files.

use crc_fast::{CrcAlgorithm, Digest};

/// The CRC-32C polynomial in reflected form: the lowest power is in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The polynomial x⁸. Appending a byte multiplies a checksum by it.
const BYTE_SHIFT_POLYNOMIAL: u32 = 1 << 23;

/// Returns the CRC-32C of `bytes`.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Returns the CRC-32C of two concatenated byte strings, given the checksum of the first.
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "the checksum has 32 bits")]
pub fn crc32c_append(first: u32, second: &[u8]) -> u32 {
    // A checksum is the inverted state of the algorithm.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!first));
    digest.update(second);
    digest.finalize() as u32
}

/// Returns the CRC-32C of two concatenated byte strings, given their checksums and the length of
/// the second.
///
/// `crc32c::crc32c_combine` returns the same result but is fifty times slower, and the Writer calls
/// this for every append of a producer.
#[must_use]
pub fn combine(mut first: u32, second: u32, mut second_len: u32) -> u32 {
    let mut shift = BYTE_SHIFT_POLYNOMIAL;
    while second_len > 0 {
        if second_len & 1 == 1 {
            first = multiply(first, shift);
        }
        shift = multiply(shift, shift);
        second_len >>= 1;
    }
    first ^ second
}

/// Multiplies two polynomials modulo [`POLYNOMIAL`].
fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        if a >> 31 == 1 {
            product ^= b;
        }
        a <<= 1;
        b = (b >> 1) ^ if b & 1 == 1 { POLYNOMIAL } else { 0 };
    }
    product
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_another_implementation() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let bytes: Vec<u8> = (0..70_000_u32)
            .map(|at| at.wrapping_mul(41).to_le_bytes()[1])
            .collect();
        // The library chooses its code by length and alignment.
        for len in (0..1100).chain([4096, 65_535, 69_000]) {
            let bytes = &bytes[len % 67..][..len];
            assert_eq!(crc32c(bytes), crc32c::crc32c(bytes), "{len}");
            for first in [0, 0x1234_5678, u32::MAX] {
                assert_eq!(
                    crc32c_append(first, bytes),
                    crc32c::crc32c_append(first, bytes),
                    "{len}"
                );
            }
        }
    }

    #[test]
    fn combined_checksum_matches_concatenated_bytes() {
        let bytes: Vec<u8> = (0..70_000_u32)
            .map(|at| at.wrapping_mul(41).to_le_bytes()[1])
            .collect();
        for len in [0, 1, 2, 3, 255, 256, 4097, 65_535, 65_536, 70_000] {
            let (first, second) = bytes.split_at(bytes.len() - len);
            let combined = combine(
                crc32c::crc32c(first),
                crc32c::crc32c(second),
                len.try_into().unwrap(),
            );
            assert_eq!(combined, crc32c::crc32c(&bytes), "{len}");
        }
        for len in [1 << 20, u32::MAX] {
            let slow = crc32c::crc32c_combine(0x1234_5678, 7, len.try_into().unwrap());
            assert_eq!(combine(0x1234_5678, 7, len), slow, "{len}");
        }
    }
}
