"""Prints the records of a chunk, one JSON object per line.

It needs the chunk, the key object of its stream and the key file of the Writer, and no other part
of Pyramid. docs/internals/formats.md describes each step.
"""

import argparse
import base64
import hmac
import json
import re
import struct
import sys
from collections import namedtuple
from pathlib import Path

import zstandard
from blake3 import blake3
from cryptography.hazmat.primitives import hashes, keywrap, padding
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

# All integers are little endian.
CHUNK_HEADER = struct.Struct("<8sHHI 16sQ QQQ II QI BBH QQQQ 40s 32s32s QQ 32s")
ChunkHeader = namedtuple(
    "ChunkHeader",
    "magic version header_len key_generation cluster_id epoch stream_id base_offset"
    " next_offset batch_count frame_count intent generation codec cipher flags first_time_ms"
    " last_time_ms plain_bytes total_len wrapped_key digest_before digest_after"
    " erasure_epoch erasure_index writer_mac",
)
ENCRYPTED_HEADER = struct.Struct("<8sHHI 16s 16s I BBH QQ 32s 40s")
EncryptedHeader = namedtuple(
    "EncryptedHeader",
    "magic version header_len kind cluster_id ident frame_count codec cipher zero plain_bytes"
    " total_len kek_id wrapped_key",
)
FRAME_ROW = struct.Struct("<QQ IIII 16s 32s")
FrameRow = namedtuple(
    "FrameRow", "first_offset first_time_ms batch_count plain_len packed_len flags iv tag"
)
BATCH_START = struct.Struct("<BQ BQ BI BI")
KEY_LEN = 32
TAG_LEN = 32
CIPHER_BLOCK_LEN = 16
NOT_COMPRESSED = 1
HAS_ERASURES = 1


class Unreadable(Exception):
    """The object is damaged, has an unknown format, or cannot be decrypted with these keys."""


def check(condition, problem):
    if not condition:
        raise Unreadable(problem)


def keyed_hash(key, *parts):
    return blake3(b"".join(parts), key=key).digest()


def derive(key, label):
    return HKDF(hashes.SHA256(), length=32, salt=None, info=label.encode()).derive(key)


def unwrap(wrapping_key, wrapped_key):
    try:
        return keywrap.aes_key_unwrap(wrapping_key, wrapped_key)
    except keywrap.InvalidUnwrap as error:
        raise Unreadable("the object's key is wrapped with a different key") from error


def unmask(chunk_key, position, digest):
    pad = derive(chunk_key, f"pyramid chunk digest {position} v1")
    return bytes(a ^ b for a, b in zip(digest, pad))


def decrypt(key, iv, ciphertext):
    decryptor = Cipher(algorithms.AES256(key), modes.CBC(iv)).decryptor()
    unpadder = padding.PKCS7(8 * CIPHER_BLOCK_LEN).unpadder()
    padded = decryptor.update(ciphertext) + decryptor.finalize()
    return unpadder.update(padded) + unpadder.finalize()


def open_frames(data, header_len, frame_count, object_key, kind, context):
    """Verifies a whole chunk or encrypted object, and returns the content of its frames."""
    encryption_key = derive(object_key, f"pyramid {kind} enc v1")
    mac_key = derive(object_key, f"pyramid {kind} mac v1")
    table_end = header_len + frame_count * FRAME_ROW.size
    position = table_end + TAG_LEN
    mac = keyed_hash(mac_key, data[:table_end], b"PYRH1")
    check(hmac.compare_digest(mac, data[table_end:position]), "the head is damaged")

    content = []
    for number in range(frame_count):
        encoded_row = data[header_len + number * FRAME_ROW.size :][: FRAME_ROW.size]
        row = FrameRow._make(FRAME_ROW.unpack(encoded_row))
        cipher_len = (row.packed_len // CIPHER_BLOCK_LEN + 1) * CIPHER_BLOCK_LEN
        ciphertext = data[position : position + cipher_len]
        position += cipher_len
        described = encoded_row[:-TAG_LEN]
        place = struct.pack("<I", number)
        tag = keyed_hash(mac_key, ciphertext, described, place, context, b"PYRF1")
        check(hmac.compare_digest(tag, row.tag), f"frame {number} is damaged")
        packed = decrypt(encryption_key, row.iv, ciphertext)
        if not row.flags & NOT_COMPRESSED:
            # There may be several zstd frames.
            reader = zstandard.ZstdDecompressor().stream_reader(packed, read_across_frames=True)
            packed = reader.readall()
        check(len(packed) == row.plain_len, f"frame {number} has the wrong length")
        content.append(packed)
    check(position == len(data), "the length does not match the head")
    return b"".join(content)


def read_keks(path):
    """Returns the keys of a key file, or of a directory with a file for each key, by id."""
    if path.is_dir():
        files = (file for file in path.iterdir() if not file.name.startswith("."))
        return {file.name: file.read_bytes() for file in files}
    lines = (line.partition("#")[0].strip() for line in path.read_text().splitlines())
    pairs = (line.split("=") for line in lines if line)
    return {kek_id.strip(): bytes.fromhex(digits) for kek_id, digits in pairs}


def open_key_object(data, keks, cluster_id, stream_id):
    """Returns the generations of a stream's key, oldest first."""
    check(len(data) >= ENCRYPTED_HEADER.size, "the file is truncated")
    header = EncryptedHeader._make(ENCRYPTED_HEADER.unpack_from(data))
    known = (header.magic, header.version, header.header_len, header.kind)
    check(known == (b"PYRSEAL1", 1, ENCRYPTED_HEADER.size, 1), "not a version 1 key object")
    check((header.codec, header.cipher) == (1, 1), "it has an unknown codec or cipher")
    ident = struct.pack("<QQ", stream_id, 0)
    check((header.cluster_id, header.ident) == (cluster_id, ident), "it belongs to another stream")
    kek_id = header.kek_id.rstrip(b"\0").decode()
    check(kek_id in keks, f"the key file has no key {kek_id!r}")
    object_key = unwrap(keks[kek_id], header.wrapped_key)
    context = b"stream-key" + cluster_id + ident
    content = open_frames(
        data, header.header_len, header.frame_count, object_key, "stream-key", context
    )
    keys = dict(fields(content))[3]
    return [keys[start : start + KEY_LEN] for start in range(0, len(keys), KEY_LEN)]


def find_stream_key(key_objects, keks, header):
    """Returns the generations from the first readable key object that has the chunk's."""
    problem = "no key object found for the stream; pass one with --key-object"
    for path in key_objects:
        try:
            keys = open_key_object(path.read_bytes(), keks, header.cluster_id, header.stream_id)
            missing = f"it lacks generation {header.key_generation} of the stream key"
            check(1 <= header.key_generation <= len(keys), missing)
            unwrap(keys[header.key_generation - 1], header.wrapped_key)
            return keys
        except Unreadable as error:
            problem = f"{path}: {error}"
    raise Unreadable(problem)


def read_chunk(path, keks, key_objects):
    """Returns the offset, time and encoded message of each record."""
    data = path.read_bytes()
    check(len(data) >= CHUNK_HEADER.size, "the file is truncated")
    header = ChunkHeader._make(CHUNK_HEADER.unpack_from(data))
    known = (header.magic, header.version, header.header_len, header.codec, header.cipher)
    check(known == (b"PYRCHNK1", 1, CHUNK_HEADER.size, 1, 1), "not a version 1 chunk")
    if not key_objects:
        # <cluster id>/c/<hh>/<stream id>/<chunk> and <cluster id>/k/<stream id>-<r>.pyk
        directory = (path.resolve().parent / "../../../k").resolve()
        key_objects = sorted(directory.glob(f"{header.stream_id:016}-*.pyk"))
    generations = find_stream_key(key_objects, keks, header)
    stream_key = generations[header.key_generation - 1]
    table = data[CHUNK_HEADER.size :][: header.frame_count * FRAME_ROW.size]
    writer_key = derive(stream_key, "pyramid chunk writer v1")
    mac = keyed_hash(writer_key, data[: CHUNK_HEADER.size - TAG_LEN], table)
    check(hmac.compare_digest(mac, header.writer_mac), "the head is damaged or forged")
    chunk_key = unwrap(stream_key, header.wrapped_key)
    place = struct.pack("<QQI", header.stream_id, header.base_offset, header.generation)
    context = header.cluster_id + place
    content = open_frames(data, header.header_len, header.frame_count, chunk_key, "chunk", context)

    digest_key = derive(generations[0], "pyramid digest v1")
    digest = unmask(chunk_key, "before", header.digest_before)
    records = []
    for _, batch in fields(content):
        _, offset, _, time_ms, _, record_count, _, _ = BATCH_START.unpack_from(batch)
        encoded = batch[BATCH_START.size :]
        place = struct.pack("<QQI", offset, time_ms, record_count)
        digest = keyed_hash(digest_key, encoded, place, digest)
        for _, record in fields(encoded):
            records.append((offset, time_ms, record))
            offset += 1
    expected = unmask(chunk_key, "after", header.digest_after)
    # A chunk with erasures keeps the digests of its original records.
    check(digest == expected or header.flags & HAS_ERASURES, "the records do not match the digest")
    return records


def fields(message):
    """Yields the number and value of each field of a protobuf message."""
    position = 0
    while position < len(message):
        tag, position = varint(message, position)
        value, position = varint(message, position)
        if tag & 7 == 2:  # Length-delimited: the varint is the length.
            end = position + value
            value = message[position:end]
            position = end
        yield tag >> 3, value


def varint(message, position):
    number = shift = 0
    while True:
        byte = message[position]
        number |= (byte & 0x7F) << shift
        position = position + 1
        shift = shift + 7
        if byte < 0x80:
            return number, position


def to_json(offset, time_ms, record):
    by_number = dict(fields(record))
    value = text("value", by_number.get(1, b""))
    key = key_text(by_number[3]) if by_number.get(3) else {}
    headers = [dict(fields(header)) for number, header in fields(record) if number == 2]
    headers = [{"name": one[1].decode()} | text("value", one.get(2, b"")) for one in headers]
    erased = {"erased": True} if by_number.get(4) else {}
    return {"offset": offset, "time_ms": time_ms} | key | value | {"headers": headers} | erased


def key_text(key):
    """Percent-encodes a key if a copy of its text could name another key."""
    decoded = key.decode(errors="surrogateescape")
    is_text = not re.search(r"[\udc80-\udcff]", decoded)
    if is_text and decoded == decoded.strip() and not re.search(r"%[0-9A-Fa-f]{2}|[\x00-\x1f\x7f-\x9f\\]", decoded):
        return {"key": decoded}

    def spell(character):
        if character not in "%+&#\\" and ("!" <= character <= "~" or is_text and character.isalnum()):
            return character
        return "".join(f"%{byte:02X}" for byte in character.encode(errors="surrogateescape"))
    return {"key_encoded": "".join(map(spell, decoded))}


def text(name, value):
    try:
        if all(byte >= 0x20 or byte in b"\t\n\r" for byte in value):
            return {name: value.decode()}
    except UnicodeDecodeError:
        pass
    return {f"{name}_base64": base64.b64encode(value).decode()}


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("chunk", type=Path, help="path of the chunk file (.chunk or .pyc)")
    parser.add_argument("--kek-file", type=Path, required=True, help="the key file of the Writer")
    help_text = "key object of the stream (.pyk); default: looked up next to the chunk"
    parser.add_argument("--key-object", type=Path, action="append", help=help_text)
    args = parser.parse_args()
    try:
        records = read_chunk(args.chunk, read_keks(args.kek_file), args.key_object)
    except Unreadable as error:
        sys.exit(f"{args.chunk} cannot be read: {error}")
    for record in records:
        print(json.dumps(to_json(*record)))


if __name__ == "__main__":
    main()
