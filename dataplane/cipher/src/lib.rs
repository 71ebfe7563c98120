//! AES-256-CBC with PKCS#7 padding (NIST SP 800-38A, RFC 5652 6.3), and buffer wiping.
//!
//! The crates `aes`, `cbc` and `zeroize` are generic, so their code is compiled as part of the
//! calling crate, and it is fifty times slower without optimisation. This crate is kept small so
//! that debug builds can optimise it on its own; see `[profile.dev.package]`.

use aes::Aes256;
use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{BlockModeDecrypt, BlockModeEncrypt, KeyIvInit};
use zeroize::Zeroize;

/// The length of a key in bytes.
pub const KEY_LEN: usize = 32;

/// The length of an initialisation vector in bytes.
pub const IV_LEN: usize = 16;

/// The length of a block in bytes. Padding fills the last block, or adds one if it is full.
pub const BLOCK_LEN: usize = 16;

/// Pads and encrypts `plain`, and appends the ciphertext to `object`.
#[expect(
    clippy::missing_panics_doc,
    reason = "the buffer always has room for the padding"
)]
pub fn encrypt(key: &[u8; KEY_LEN], iv: &[u8; IV_LEN], plain: &[u8], object: &mut Vec<u8>) {
    let start = object.len();
    object.resize(start + (plain.len() / BLOCK_LEN + 1) * BLOCK_LEN, 0);
    let (_, ciphertext) = object.split_at_mut(start);
    cbc::Encryptor::<Aes256>::new(key.into(), iv.into())
        .encrypt_padded_b2b::<Pkcs7>(plain, ciphertext)
        .expect("the buffer has room for the padding");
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

    fn encrypted(plain: &[u8]) -> Vec<u8> {
        let mut object = Vec::new();
        encrypt(&key(), &IV, plain, &mut object);
        object
    }

    #[test]
    fn matches_nist_test_vector() {
        let object = encrypted(&PLAIN);
        assert_eq!(object[..16], CIPHERTEXT);
        // A full block is followed by a block of padding.
        assert_eq!(object.len(), 32);
        assert_eq!(
            decrypt(&key(), &IV, &object, &mut [7; 32]),
            Some(&PLAIN[..])
        );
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
