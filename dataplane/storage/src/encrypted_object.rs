//! The format of key objects, snapshots and archive objects, which can be opened with the KEK alone,
//! and of index pages, for which a key that is derived from the stream key takes its place.
//!
//! ```text
//! header (144) │ frame table (80 a frame) │ MAC (32) │ ciphertext of the frames
//!
//!   0  8 "PYRSEAL1"   8 2 version (1)   10 2 header_len (144)   12 4 kind
//!  16 16 cluster id
//!  32 16 ident: stream id 8, zero 8 (1 stream-key); index 8, term 8 (2 snapshot);
//!               first index 8, last index 8 (3 archive); stream id 8, r 8 (4 index-page)
//!  48  4 frame_count   52 1 codec (1 zstd)   53 1 cipher (1 AES-256-CBC + BLAKE3)   54 2 zero
//!  56  8 plain_bytes   64 8 total_len
//!  72 32 KEK id, padded with zeros
//! 104 40 random key, wrapped by that KEK
//! ```
//!
//! The table, MAC and frames are described in `frame.rs`. A row's first offset is a byte position
//! in the content, and its time and batch count are zero. Keys are derived with the labels `pyramid
//! <kind> enc v1` and `pyramid <kind> mac v1`, and the tag context is `<kind> ‖ cluster id ‖
//! ident`. An object therefore cannot be opened as another kind or under another name.

use bytes::{Buf, BufMut, Bytes};
use pyramid_runtime::Entropy;
use zeroize::Zeroizing;

use crate::{
    cluster_id::ClusterId,
    frame::{
        self, CorruptError, Decompressor, FrameBinding, FrameEncryptor, FrameTable, PlainFrame,
        TableBounds,
    },
    keys::{ChunkKey, FrameKeys, KEK_ID_BYTES_MAX, Keks, UnwrapError, WRAPPED_KEY_LEN},
};

/// The length of the header in bytes.
pub(crate) const HEADER_LEN: usize = 144;

const MAGIC: &[u8; 8] = b"PYRSEAL1";
const VERSION: u16 = 1;
const CODEC_ZSTD: u8 = 1;
const CIPHER_AES_256_CBC_BLAKE3: u8 = 1;

/// The version, codec and cipher that this build writes and reads.
const FORMAT: (u16, u8, u8) = (VERSION, CODEC_ZSTD, CIPHER_AES_256_CBC_BLAKE3);

/// The type of an encrypted object's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectKind {
    /// A stream's key and name: `stored.v1.StreamKey`.
    StreamKey,
    /// An image of the Writer's whole state: `stored.v1.State`.
    Snapshot,
    /// A range of log entries, in frames of any length.
    Archive,
    /// References to chunks of one stream: `stored.v1.IndexPage`.
    IndexPage,
}

impl ObjectKind {
    fn number(self) -> u32 {
        match self {
            Self::StreamKey => 1,
            Self::Snapshot => 2,
            Self::Archive => 3,
            Self::IndexPage => 4,
        }
    }

    fn of(number: u32) -> Option<Self> {
        [
            Self::StreamKey,
            Self::Snapshot,
            Self::Archive,
            Self::IndexPage,
        ]
        .into_iter()
        .find(|kind| kind.number() == number)
    }

    fn name(self) -> &'static str {
        match self {
            Self::StreamKey => "stream-key",
            Self::Snapshot => "snapshot",
            Self::Archive => "archive",
            Self::IndexPage => "index-page",
        }
    }

    /// Returns the maximum content size in bytes.
    fn plain_bytes_max(self) -> u64 {
        match self {
            Self::StreamKey => 64 << 10,
            Self::Snapshot => 4 << 30,
            Self::Archive => 128 << 20,
            Self::IndexPage => 4 << 20,
        }
    }

    /// Returns whether content of this size can have this number of frames.
    fn allows_frames(self, frame_count: u32, plain_bytes: u64) -> bool {
        let full = plain_bytes.div_ceil(TARGET_LEN);
        // A stream's section of an archive object has at least one op, which exceeds 64 bytes.
        let most = if self == Self::Archive {
            full + plain_bytes / 64
        } else {
            full
        };
        (full..=most).contains(&frame_count.into())
    }
}

/// The value of [`frame::TARGET_LEN`] as a `u64`.
const TARGET_LEN: u64 = 256 << 10;
const _: () = assert!(
    frame::TARGET_LEN == 256 << 10,
    "the two constants must be equal"
);

/// The identity that an encrypted object is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ObjectIdentity {
    pub(crate) kind: ObjectKind,
    pub(crate) cluster_id: ClusterId,
    pub(crate) ident: [u64; 2],
}

/// An error from opening an encrypted object.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OpenError {
    /// The KEK named in the header is missing. The header is not yet authenticated at this point,
    /// so the object may also be damaged.
    UnknownKek { kek_id: String },
    /// The KEK named in the header cannot unwrap the object's key. Either the key file has a
    /// different key under this id, or the header is damaged.
    WrongKek { kek_id: String },
    /// The header names a version, codec or cipher of a newer version, so it cannot be authenticated.
    Unsupported,
    /// The object failed any other check.
    Damaged,
}

impl From<CorruptError> for OpenError {
    fn from(CorruptError: CorruptError) -> Self {
        Self::Damaged
    }
}

#[derive(Debug)]
struct ObjectHeader {
    name: ObjectIdentity,
    frame_count: u32,
    plain_bytes: u64,
    total_len: u64,
    kek_id: String,
    wrapped_key: [u8; WRAPPED_KEY_LEN],
}

/// Encrypts `content` under a new random key. Returns `None` if the content is empty or too large
/// for its kind.
pub(crate) fn encrypt(
    name: &ObjectIdentity,
    content: &[u8],
    keks: &Keks,
    entropy: &dyn Entropy,
) -> Option<Bytes> {
    encrypt_frames(
        name,
        content.chunks(frame::TARGET_LEN).collect(),
        keks,
        entropy,
    )
}

/// Works like [`encrypt`] on content that is already divided into frames. Each one is dropped as
/// soon as it is encrypted.
pub(crate) fn encrypt_frames(
    name: &ObjectIdentity,
    frames: Vec<impl AsRef<[u8]>>,
    keks: &Keks,
    entropy: &dyn Entropy,
) -> Option<Bytes> {
    let plain_len: usize = frames.iter().map(|frame| frame.as_ref().len()).sum();
    encrypt_each(
        name,
        frames.into_iter(),
        plain_len,
        plain_len,
        keks,
        entropy,
    )
}

/// Works like [`encrypt`] on `plain_len` bytes, with which `read` fills one frame at a time. The
/// object grows as needed, so content that compresses well takes little memory.
pub(crate) fn encrypt_from(
    name: &ObjectIdentity,
    plain_len: usize,
    mut read: impl FnMut(&mut [u8]),
    keks: &Keks,
    entropy: &dyn Entropy,
) -> Option<Bytes> {
    let frames = (0..plain_len).step_by(frame::TARGET_LEN).map(|start| {
        let mut frame = Zeroizing::new(vec![0; frame::TARGET_LEN.min(plain_len - start)]);
        read(&mut frame);
        frame
    });
    encrypt_each(name, frames, plain_len, 0, keks, entropy)
}

/// Encrypts frames of `plain_len` bytes in all, in a buffer with room for `reserved_len` of them.
fn encrypt_each(
    name: &ObjectIdentity,
    frames: impl ExactSizeIterator<Item = impl AsRef<[u8]>>,
    plain_len: usize,
    reserved_len: usize,
    keks: &Keks,
    entropy: &dyn Entropy,
) -> Option<Bytes> {
    let plain_bytes = u64::try_from(plain_len).ok()?;
    let frame_count = u32::try_from(frames.len()).ok()?;
    if !(1..=name.kind.plain_bytes_max()).contains(&plain_bytes)
        || !name.kind.allows_frames(frame_count, plain_bytes)
    {
        return None;
    }
    let key = ChunkKey::random(entropy);
    let keys = key.frame_keys(name.kind.name());
    let context = name.frame_context();
    let head_len = frame::head_len(HEADER_LEN, frame_count)?;
    let object = frame::reserve(head_len, frames.len(), reserved_len);
    let binding = FrameBinding {
        number: 0,
        context: &context,
        keys: &keys,
    };
    let mut encryptor = FrameEncryptor::new(binding, entropy, object);
    let mut first_offset = 0;
    for frame in frames {
        let bytes = frame.as_ref();
        encryptor.push(&PlainFrame {
            first_offset,
            bytes,
            ..PlainFrame::default()
        });
        first_offset += bytes.len() as u64;
    }
    let (rows, mut object) = encryptor.finish();
    let (kek_id, wrapped_key) = keks.wrap_chunk_key(&key);
    let header = ObjectHeader {
        name: *name,
        frame_count,
        plain_bytes,
        total_len: u64::try_from(object.len()).ok()?,
        kek_id: kek_id.to_owned(),
        wrapped_key,
    };
    frame::put_head(
        &frame::encode_head(&header.encode(), &rows, &keys),
        &mut object,
    );
    Some(object.into())
}

/// Authenticates and decrypts a whole object. It never returns partial content.
pub(crate) fn open(
    name: &ObjectIdentity,
    object: &[u8],
    keks: &Keks,
) -> Result<Zeroizing<Vec<u8>>, OpenError> {
    let encrypted = EncryptedObject::open(name, object, keks)?;
    let mut content = Zeroizing::new(Vec::with_capacity(
        usize::try_from(encrypted.plain_bytes).map_err(|_| CorruptError)?,
    ));
    encrypted.for_each_frame(object, |frame| content.extend_from_slice(frame))?;
    Ok(content)
}

/// An encrypted object with an authenticated head. Its frames are opened one at a time, so an
/// object larger than memory can still be verified.
#[derive(Clone, Debug)]
pub(crate) struct EncryptedObject {
    kind: ObjectKind,
    keys: FrameKeys,
    context: Vec<u8>,
    table: FrameTable,
    plain_bytes: u64,
}

impl EncryptedObject {
    /// Opens the head at the start of `bytes`, which must belong to the object `name`.
    pub(crate) fn open(
        name: &ObjectIdentity,
        bytes: &[u8],
        keks: &Keks,
    ) -> Result<Self, OpenError> {
        let format = decode_format(bytes).ok_or(CorruptError)?;
        let opened = Self::open_as_known_format(name, bytes, keks);
        if format == FORMAT {
            return opened;
        }
        // If the head is authentic in the known format, only the fields that name it are damaged.
        // A newer version may use the bytes of the codec and the cipher for something else.
        let is_damaged =
            opened.is_ok() || matches!(format, (0, _, _) | (VERSION, 0, _) | (VERSION, _, 0));
        Err(if is_damaged {
            OpenError::Damaged
        } else {
            OpenError::Unsupported
        })
    }

    /// Opens the head as if its header named [`FORMAT`].
    fn open_as_known_format(
        name: &ObjectIdentity,
        bytes: &[u8],
        keks: &Keks,
    ) -> Result<Self, OpenError> {
        let header = ObjectHeader::decode(bytes)?;
        let head_len = frame::head_len(HEADER_LEN, header.frame_count).ok_or(CorruptError)?;
        let mut head = header.encode();
        head.extend_from_slice(bytes.get(HEADER_LEN..head_len).ok_or(CorruptError)?);
        if header.name != *name {
            return Err(OpenError::Damaged);
        }
        let key = header.unwrap_key(keks)?;
        let keys = key.frame_keys(name.kind.name());
        frame::verify_head(&head, &keys)?;
        let bounds = TableBounds {
            frame_len_max: frame::TARGET_LEN,
            plain_len: header.plain_bytes,
            total_len: header.total_len,
        };
        let table = FrameTable::decode(&head, HEADER_LEN, &bounds)?;
        let kind = name.kind;
        let context = name.frame_context();
        Ok(Self {
            kind,
            keys,
            context,
            table,
            plain_bytes: header.plain_bytes,
        })
    }

    /// Decrypts the frames of the whole `object` in order.
    pub(crate) fn for_each_frame(
        &self,
        object: &[u8],
        mut take: impl FnMut(&[u8]),
    ) -> Result<(), OpenError> {
        if u64::try_from(object.len()) != Ok(self.table.end()) {
            return Err(OpenError::Damaged);
        }
        for frame in 0..self.table.rows().len() {
            let ciphertext = self.table.ciphertext(frame, object).ok_or(CorruptError)?;
            take(&self.open_frame(frame, ciphertext)?);
        }
        Ok(())
    }

    /// Decrypts one frame. `ciphertext` must be exactly the bytes in [`FrameTable::range`].
    fn open_frame(&self, frame: usize, ciphertext: &[u8]) -> Result<Zeroizing<Vec<u8>>, OpenError> {
        let row = self.table.row(frame).ok_or(CorruptError)?;
        let number = u32::try_from(frame).map_err(|_| CorruptError)?;
        let before = frame
            .checked_sub(1)
            .and_then(|before| self.table.row(before));
        let start = before.map_or(Some(0), |it| {
            it.first_offset.checked_add(it.plain_len.into())
        });
        let is_next = start == Some(row.first_offset)
            && (self.kind == ObjectKind::Archive
                || row.first_offset == u64::from(number) * TARGET_LEN);
        if !is_next || row.first_time_ms != 0 || row.batch_count != 0 {
            return Err(OpenError::Damaged);
        }
        let binding = FrameBinding {
            number,
            context: &self.context,
            keys: &self.keys,
        };
        Ok(Zeroizing::new(frame::open(
            row,
            &binding,
            ciphertext,
            &mut Decompressor::default(),
        )?))
    }
}

/// Returns the unauthenticated name and KEK id from the header, to diagnose an object that fails to
/// open.
pub(crate) fn peek_header(bytes: &[u8]) -> Option<(ObjectIdentity, String)> {
    let ObjectHeader { name, kek_id, .. } = ObjectHeader::decode(bytes).ok()?;
    (decode_format(bytes)? == FORMAT).then_some((name, kek_id))
}

/// Returns why `keks` cannot unwrap the key in a well-formed header.
pub(crate) fn peek_key_error(bytes: &[u8], keks: &Keks) -> Option<OpenError> {
    ObjectHeader::decode(bytes).ok()?.unwrap_key(keks).err()
}

/// Returns the version, codec and cipher in the header, or `None` if there is no header.
fn decode_format(bytes: &[u8]) -> Option<(u16, u8, u8)> {
    let version = bytes.strip_prefix(MAGIC.as_slice())?.first_chunk::<2>()?;
    Some((
        u16::from_le_bytes(*version),
        *bytes.get(52)?,
        *bytes.get(53)?,
    ))
}

impl ObjectIdentity {
    fn frame_context(&self) -> Vec<u8> {
        let mut context = self.kind.name().as_bytes().to_vec();
        context.put_slice(self.cluster_id.as_bytes());
        self.ident.iter().for_each(|part| context.put_u64_le(*part));
        context
    }
}

impl ObjectHeader {
    fn unwrap_key(&self, keks: &Keks) -> Result<ChunkKey, OpenError> {
        keks.unwrap_chunk_key(&self.kek_id, &self.wrapped_key)
            .map_err(|error| match error {
                UnwrapError::UnknownKek { kek_id } => OpenError::UnknownKek { kek_id },
                UnwrapError::WrongKey { kek_id } => OpenError::WrongKek { kek_id },
            })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_LEN);
        bytes.put_slice(MAGIC);
        bytes.put_u16_le(VERSION);
        bytes.put_u16_le(u16::try_from(HEADER_LEN).expect("144 fits 16 bits"));
        bytes.put_u32_le(self.name.kind.number());
        bytes.put_slice(self.name.cluster_id.as_bytes());
        self.name
            .ident
            .iter()
            .for_each(|part| bytes.put_u64_le(*part));
        bytes.put_u32_le(self.frame_count);
        bytes.put_u8(CODEC_ZSTD);
        bytes.put_u8(CIPHER_AES_256_CBC_BLAKE3);
        bytes.put_u16_le(0);
        bytes.put_u64_le(self.plain_bytes);
        bytes.put_u64_le(self.total_len);
        bytes.put_slice(self.kek_id.as_bytes());
        bytes.put_bytes(0, KEK_ID_BYTES_MAX - self.kek_id.len());
        bytes.put_slice(&self.wrapped_key);
        bytes
    }

    /// Decodes all fields except those that [`decode_format`] returns.
    fn decode(bytes: &[u8]) -> Result<Self, CorruptError> {
        let mut rest = bytes.get(..HEADER_LEN).ok_or(CorruptError)?;
        let known = rest.starts_with(MAGIC);
        rest.advance(MAGIC.len() + size_of::<u16>());
        if !known || usize::from(rest.get_u16_le()) != HEADER_LEN {
            return Err(CorruptError);
        }
        let number = rest.get_u32_le();
        let kind = ObjectKind::of(number).ok_or(CorruptError)?;
        let cluster_id = ClusterId::from_slice(rest.get(..ClusterId::LEN).ok_or(CorruptError)?)
            .ok_or(CorruptError)?;
        rest.advance(ClusterId::LEN);
        let ident = [rest.get_u64_le(), rest.get_u64_le()];
        let frame_count = rest.get_u32_le();
        rest.advance(2 * size_of::<u8>());
        let zero = rest.get_u16_le();
        let plain_bytes = rest.get_u64_le();
        let total_len = rest.get_u64_le();
        let (kek_id, wrapped_key) = rest
            .split_at_checked(KEK_ID_BYTES_MAX)
            .ok_or(CorruptError)?;
        let is_valid = zero == 0
            && (1..=kind.plain_bytes_max()).contains(&plain_bytes)
            && kind.allows_frames(frame_count, plain_bytes);
        if !is_valid {
            return Err(CorruptError);
        }
        Ok(Self {
            name: ObjectIdentity {
                kind,
                cluster_id,
                ident,
            },
            frame_count,
            plain_bytes,
            total_len,
            kek_id: decode_kek_id(kek_id).ok_or(CorruptError)?,
            wrapped_key: wrapped_key.try_into().map_err(|_| CorruptError)?,
        })
    }
}

/// Decodes the zero-padded KEK id field.
fn decode_kek_id(field: &[u8]) -> Option<String> {
    let len = field
        .iter()
        .position(|&byte| byte == 0)
        .unwrap_or(field.len());
    let (id, zeros) = field.split_at_checked(len)?;
    if zeros.iter().any(|&byte| byte != 0) {
        return None;
    }
    let id = String::from_utf8(id.to_vec()).ok()?;
    crate::keys::is_kek_id(&id).then_some(id)
}

#[cfg(test)]
mod tests {
    use pyramid_runtime::SeededEntropy;

    use super::*;

    const NAME: ObjectIdentity = ObjectIdentity {
        kind: ObjectKind::StreamKey,
        cluster_id: ClusterId::new([0xc1; 16]),
        ident: [77, 0],
    };

    fn keks() -> Keks {
        Keks::parse(&Keks::generate("k1", &SeededEntropy::new(9))).unwrap()
    }

    fn encrypted_object(name: &ObjectIdentity, content: &[u8]) -> Vec<u8> {
        encrypt(name, content, &keks(), &SeededEntropy::new(1))
            .unwrap()
            .to_vec()
    }

    #[test]
    fn content_of_any_length_round_trips() {
        let snapshot = ObjectIdentity {
            kind: ObjectKind::Snapshot,
            ident: [5, 2],
            ..NAME
        };
        for len in [1, 15, 16, 17, 262_143, 262_144, 262_145, 1_000_000] {
            for random in [true, false] {
                let mut content = vec![0; len];
                if random {
                    SeededEntropy::new(3).fill(&mut content);
                }
                let object = encrypted_object(&snapshot, &content);
                assert_eq!(
                    open(&snapshot, &object, &keks()).unwrap().as_slice(),
                    content,
                    "{len}"
                );
            }
        }
    }

    #[test]
    fn empty_or_oversized_content_is_rejected() {
        let encrypt =
            |content: &[u8]| encrypt(&NAME, content, &keks(), &SeededEntropy::new(1)).is_some();
        assert!(!encrypt(b""));
        assert!(encrypt(&vec![0; 64 << 10]));
        assert!(!encrypt(&vec![0; (64 << 10) + 1]));
    }

    /// This test covers invariants I1 and I2 of `docs/internals/security.md`.
    #[test]
    fn flipped_bits_and_length_changes_are_detected() {
        let object = encrypted_object(&NAME, b"authenticated content");
        let keks = keks();
        for bit in 0..object.len() * 8 {
            let mut changed = object.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(open(&NAME, &changed, &keks).is_err(), "bit {bit}");
        }
        for len in 0..object.len() {
            assert_eq!(
                open(&NAME, &object[..len], &keks),
                Err(OpenError::Damaged),
                "cut to {len}"
            );
        }
        for trailer in [&[0][..], &[16; 16], &object] {
            let longer = [&object, trailer].concat();
            assert_eq!(open(&NAME, &longer, &keks), Err(OpenError::Damaged));
        }
    }

    /// This test covers invariant I4 of `docs/internals/security.md`.
    #[test]
    fn object_is_bound_to_its_name() {
        let object = encrypted_object(&NAME, b"content");
        let others = [
            ObjectIdentity {
                kind: ObjectKind::Snapshot,
                ..NAME
            },
            ObjectIdentity {
                cluster_id: ClusterId::new([0xc2; 16]),
                ..NAME
            },
            ObjectIdentity {
                ident: [78, 0],
                ..NAME
            },
            ObjectIdentity {
                ident: [77, 1],
                ..NAME
            },
        ];
        for other in others {
            assert_eq!(
                open(&other, &object, &keks()),
                Err(OpenError::Damaged),
                "{other:?}"
            );
            // An attacker with bucket access can also rewrite the name in the header.
            let mut renamed = object.clone();
            renamed[..64].copy_from_slice(&encrypted_object(&other, b"CONTENT")[..64]);
            assert_eq!(
                open(&other, &renamed, &keks()),
                Err(OpenError::Damaged),
                "{other:?}"
            );
            // The attacker can also combine one object's valid head with another object's frames.
            let other_object = encrypted_object(&other, b"CONTENT");
            let head_len = HEADER_LEN + 80 + 32;
            let mixed = [&other_object[..head_len], &object[head_len..]].concat();
            assert_eq!(
                open(&other, &mixed, &keks()),
                Err(OpenError::Damaged),
                "{other:?}"
            );
        }
    }

    /// This test covers invariant I6 of `docs/internals/security.md`.
    #[test]
    fn wrong_or_unknown_kek_is_rejected() {
        let object = encrypted_object(&NAME, b"content");
        let other_key = Keks::parse(&Keks::generate("k1", &SeededEntropy::new(10))).unwrap();
        let wrong = OpenError::WrongKek {
            kek_id: "k1".to_owned(),
        };
        assert_eq!(open(&NAME, &object, &other_key), Err(wrong));
        let other_id = Keks::parse(&Keks::generate("k2", &SeededEntropy::new(9))).unwrap();
        let unknown = OpenError::UnknownKek {
            kek_id: "k1".to_owned(),
        };
        assert_eq!(open(&NAME, &object, &other_id), Err(unknown));
    }

    /// This test covers invariants I3 and I5 of `docs/internals/security.md`.
    #[test]
    fn swapped_wrapped_keys_and_frames_are_detected() {
        let content = vec![0; 600_000];
        let name = ObjectIdentity {
            kind: ObjectKind::Snapshot,
            ..NAME
        };
        let entropy = SeededEntropy::new(1);
        let [one, two] = [(); 2].map(|()| {
            encrypt(&name, &content, &keks(), &entropy)
                .unwrap()
                .to_vec()
        });
        let mut exchanged = one.clone();
        exchanged[104..144].copy_from_slice(&two[104..144]);
        assert_eq!(open(&name, &exchanged, &keks()), Err(OpenError::Damaged));
        // The two full frames of zeros have ciphertexts of equal length.
        let head_len = HEADER_LEN + 3 * 80 + 32;
        let frame_len = usize::try_from(
            frame::FrameRow::decode(&one[144..224], 1 << 20)
                .unwrap()
                .cipher_len(),
        );
        let frame_len = frame_len.unwrap();
        let mut swapped = one.clone();
        let (first, second) = swapped[head_len..head_len + 2 * frame_len].split_at_mut(frame_len);
        first.swap_with_slice(second);
        assert_ne!(swapped, one);
        assert_eq!(open(&name, &swapped, &keks()), Err(OpenError::Damaged));
    }

    #[test]
    fn newer_format_is_not_mistaken_for_damage() {
        let object = encrypted_object(&NAME, b"content");
        // These are the positions of the version, the codec and the cipher.
        for at in [8, 52, 53] {
            let mut changed = object.clone();
            assert_eq!(changed[at], 1, "byte {at}");
            changed[at] = 2;
            assert_eq!(
                open(&NAME, &changed, &keks()),
                Err(OpenError::Damaged),
                "byte {at}"
            );
            // The MAC of a newer object covers its own format.
            changed[HEADER_LEN + 80] ^= 1;
            assert_eq!(
                open(&NAME, &changed, &keks()),
                Err(OpenError::Unsupported),
                "byte {at}"
            );
            changed[at] = 0;
            assert_eq!(
                open(&NAME, &changed, &keks()),
                Err(OpenError::Damaged),
                "byte {at}"
            );
            changed[8] = 2;
            assert_eq!(
                open(&NAME, &changed, &keks()),
                Err(OpenError::Unsupported),
                "byte {at}"
            );
        }
    }

    /// This test covers invariant I8 of `docs/internals/security.md`.
    #[test]
    fn header_with_oversized_fields_is_rejected() {
        let object = encrypted_object(&NAME, b"content");
        // Corrupt frame_count, the reserved field, plain_bytes, total_len and the KEK id padding.
        for (at, value) in [
            (48, 0xff),
            (51, 0xff),
            (54, 1),
            (56, 0xff),
            (63, 0xff),
            (71, 0xff),
            (103, b'x'),
        ] {
            let mut changed = object.clone();
            changed[at] = value;
            assert_eq!(
                open(&NAME, &changed, &keks()),
                Err(OpenError::Damaged),
                "byte {at}"
            );
        }
    }
}
