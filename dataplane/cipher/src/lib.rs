//! AES-256-CBC with PKCS#7 padding (NIST SP 800-38A, RFC 5652 6.3), and buffer wiping.
//!
//! The crates `aes`, `cbc` and `zeroize` are generic, so their code is compiled as part of the
//! calling crate, and it is fifty times slower without optimisation. This crate is kept small so
//! that debug builds can optimise it on its own; see `[profile.dev.package.pyramid-cipher]`.

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::consts::U16;
use aes::cipher::{
    BlockCipherEncBackend, BlockCipherEncClosure, BlockCipherEncrypt, BlockModeDecrypt,
    BlockSizeUser, KeyInit, KeyIvInit,
};
use aes::{Aes256, Block};
use zeroize::Zeroize;

/// The length of a key in bytes.
pub const KEY_LEN: usize = 32;

/// The length of an initialisation vector in bytes.
pub const IV_LEN: usize = 16;

/// The length of a block in bytes. Padding fills the last block, or adds one if it is full.
pub const BLOCK_LEN: usize = 16;

/// The number of messages that keeps the AES units of a core busy in [`encrypt`].
pub const PARALLEL_MESSAGES: usize = 4;

/// A padded message that is encrypted in place.
#[derive(Debug)]
pub struct Message<'a> {
    /// The previous ciphertext block, or the IV at the start.
    previous: [u8; BLOCK_LEN],
    blocks: &'a mut [Block],
}

impl<'a> Message<'a> {
    /// Creates a message from bytes that [`append_padded`] wrote.
    ///
    /// # Panics
    ///
    /// Panics if the length is not a multiple of [`BLOCK_LEN`].
    #[must_use]
    pub fn new(iv: [u8; IV_LEN], padded: &'a mut [u8]) -> Self {
        let (blocks, rest) = Block::slice_as_chunks_mut(padded);
        assert!(rest.is_empty(), "a message must be padded before it is encrypted");
        Self { previous: iv, blocks }
    }
}

/// Appends `plain` and its padding to `object`.
pub fn append_padded(plain: &[u8], object: &mut Vec<u8>) {
    let padding = BLOCK_LEN - plain.len() % BLOCK_LEN;
    object.extend_from_slice(plain);
    object.resize(object.len() + padding, padding.to_le_bytes()[0]);
}

/// Encrypts independent messages in place.
///
/// In CBC, each block waits for the ciphertext of the previous one, so a single message leaves the
/// AES units mostly idle. Alternating between [`PARALLEL_MESSAGES`] messages is almost four times
/// as fast. The `cbc` crate cannot do that, so it only decrypts, and is the reference in the tests.
pub fn encrypt(key: &[u8; KEY_LEN], messages: &mut [Message<'_>]) {
    Aes256::new(key.into()).encrypt_with_backend(Interleaved(messages));
}

/// The encryption loop. `aes` inlines it into the code for the CPU that it detects.
struct Interleaved<'a, 'b>(&'a mut [Message<'b>]);

impl BlockSizeUser for Interleaved<'_, '_> {
    type BlockSize = U16;
}

impl BlockCipherEncClosure for Interleaved<'_, '_> {
    #[inline(always)]
    fn call<B: BlockCipherEncBackend<BlockSize = U16>>(self, aes: &B) {
        let longest = self.0.iter().map(|message| message.blocks.len()).max().unwrap_or(0);
        for at in 0..longest {
            for Message { previous, blocks } in &mut *self.0 {
                let Some(block) = blocks.get_mut(at) else { continue };
                let chained = u128::from_ne_bytes(block.0) ^ u128::from_ne_bytes(*previous);
                let mut chained = Block::from(chained.to_ne_bytes());
                aes.encrypt_block_inplace(&mut chained);
                (*block, *previous) = (chained, chained.0);
            }
        }
    }
}

/// Decrypts into `buffer`, which must be at least as long as the ciphertext. Returns the plaintext,
/// or `None` if the padding is invalid.
///
/// Callers must verify a MAC first. Otherwise the result is a padding oracle.
pub fn decrypt<'a>(
    key: &[u8; KEY_LEN],
    iv: &[u8; IV_LEN],
    ciphertext: &[u8],
    buffer: &'a mut [u8],
) -> Option<&'a [u8]> {
    let cipher = cbc::Decryptor::<Aes256>::new(key.into(), iv.into());
    cipher.decrypt_padded_b2b::<Pkcs7>(ciphertext, buffer).ok()
}

/// Empties a buffer, and overwrites all of its memory with zeros.
pub fn wipe(buffer: &mut Vec<u8>) {
    // Clearing first is faster: spare capacity is zeroed in bulk, but elements one by one.
    buffer.clear();
    buffer.zeroize();
}

#[cfg(test)]
mod tests {
    use aes::cipher::BlockModeEncrypt;

    use super::*;

    /// The first block of the test vector in NIST SP 800-38A, F.2.5.
    const PLAIN: [u8; 16] = 0x6bc1_bee2_2e40_9f96_e93d_7e11_7393_172a_u128.to_be_bytes();
    const CIPHERTEXT: [u8; 16] = 0xf58c_4c04_d6e5_f1ba_779e_abfb_5f7b_fbd6_u128.to_be_bytes();
    const IV: [u8; 16] = 0x0001_0203_0405_0607_0809_0a0b_0c0d_0e0f_u128.to_be_bytes();

    fn key() -> [u8; KEY_LEN] {
        let front = 0x603d_eb10_15ca_71be_2b73_aef0_857d_7781_u128.to_be_bytes();
        let back = 0x1f35_2c07_3b61_08d7_2d98_10a3_0914_dff4_u128.to_be_bytes();
        [front, back].concat().try_into().unwrap()
    }

    fn padded(plain: &[u8]) -> Vec<u8> {
        let mut object = Vec::new();
        append_padded(plain, &mut object);
        object
    }

    fn encrypted(plain: &[u8]) -> Vec<u8> {
        let mut object = padded(plain);
        encrypt(&key(), &mut [Message::new(IV, &mut object)]);
        object
    }

    #[test]
    fn matches_nist_test_vector() {
        let object = encrypted(&PLAIN);
        assert_eq!(object[..16], CIPHERTEXT);
        // A full block is followed by a block of padding.
        assert_eq!(object.len(), 32);
        assert_eq!(decrypt(&key(), &IV, &object, &mut [7; 32]), Some(&PLAIN[..]));
    }

    #[test]
    fn interleaved_messages_match_the_cbc_crate() {
        let lens = [100, 0, 4097, 15, 16, 17, 1000, 31, 32];
        for count in 0..=lens.len() {
            let plain = |seed: u8, len| (seed..=u8::MAX).cycle().take(len).collect::<Vec<_>>();
            let inputs = || (1..).zip(&lens[..count]).map(|(n, len)| ([n; IV_LEN], plain(n, *len)));
            let expected = inputs().map(|(iv, plain)| {
                cbc::Encryptor::<Aes256>::new(&key().into(), &iv.into())
                    .encrypt_padded_vec::<Pkcs7>(&plain)
            });
            let (ivs, mut objects): (Vec<_>, Vec<_>) =
                inputs().map(|(iv, plain)| (iv, padded(&plain))).unzip();
            let messages = ivs.iter().zip(&mut objects).map(|(iv, bytes)| Message::new(*iv, bytes));
            encrypt(&key(), &mut messages.collect::<Vec<_>>());
            assert_eq!(objects, expected.collect::<Vec<_>>(), "{count} messages");
        }
    }

    #[test]
    fn wipe_clears_buffer_and_keeps_capacity() {
        let mut buffer = vec![7; 100];
        wipe(&mut buffer);
        assert_eq!((buffer.len(), buffer.capacity()), (0, 100));
    }

    #[test]
    fn invalid_padding_is_rejected() {
        let object = encrypted(b"tea");
        assert_eq!(object.len(), BLOCK_LEN);
        // Changing the IV changes the last byte of the first plaintext block.
        let mut iv = IV;
        iv[15] ^= 0xff;
        assert_eq!(decrypt(&key(), &iv, &object, &mut [0; BLOCK_LEN]), None);
    }
}
