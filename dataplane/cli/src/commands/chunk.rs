//! `pyramid chunk inspect`: describes and verifies a chunk file.

use std::fs;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use pyramid_protocol::{Batch, StreamId};
use pyramid_runtime::input;
use pyramid_storage::chunk::{
    ChunkHeader, ChunkOutline, DigestChain, HEAD_LEN_MAX, PLAIN_BYTES_MAX, outline,
};
use pyramid_storage::key_object::{KEY_OBJECT_BYTES_MAX, KeyObject, OpenError};
use pyramid_storage::{Chunk, Keks};
use serde_json::{Value, json};

use crate::files::{InputFile, KeyFile};
use crate::output::{Output, OutputFormat, format_bytes, format_time, pluralize, print_record};

/// The limit of a chunk file: the most records, and ample room for the head and for the framing.
const CHUNK_BYTES_MAX: u64 = PLAIN_BYTES_MAX + (16 << 20);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the header of a chunk. With the key file, verify the chunk or print its records.
    Inspect(InspectArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  find .pyramid/objects -name '*.chunk'        # List the chunks of `pyramid dev`
  pyramid chunk inspect CHUNK                  # Show header and frames; needs no key
  pyramid chunk inspect CHUNK --kek-file .pyramid/kek
                                               # Verify every byte
  pyramid chunk inspect CHUNK --kek-file .pyramid/kek --print-records")]
pub(crate) struct InspectArgs {
    /// Path of the chunk file (.chunk or .pyc). `-` is standard input.
    #[arg(value_name = "FILE")]
    file: InputFile,

    /// Path of the Writer's key file. If set, the whole chunk is verified. `-` is standard input.
    #[arg(long, env = "PYRAMID_KEK_FILE", value_name = "FILE")]
    kek_file: Option<InputFile>,

    /// Path of the stream's key object (.pyk). By default, it is looked up in the object directory
    /// that contains the chunk. `-` is standard input.
    #[arg(long, value_name = "FILE", requires = "kek_file")]
    key_object: Option<InputFile>,

    /// Print the records instead of the header.
    #[arg(long, requires = "kek_file")]
    print_records: bool,
}

/// Inspects the chunk. Fails if it is invalid or damaged, or if its keys are missing.
pub(crate) async fn run(command: Command, output: &mut Output) -> anyhow::Result<()> {
    let Command::Inspect(args) = command;
    let InspectArgs {
        file,
        kek_file,
        key_object,
        print_records,
    } = args;
    let name = file.to_string();
    let (outline, bytes) = read_chunk(&file)?;
    let stored = u64::try_from(bytes.len())?;
    if outline.header.total_len != stored {
        bail!(
            "{name} is damaged: the header specifies {} bytes, but the file has {stored}{}",
            outline.header.total_len,
            if stored < outline.header.total_len {
                "; the file is truncated"
            } else {
                ""
            }
        );
    }
    let Some(kek_file) = kek_file else {
        let hint = "Not verified. To verify the chunk, pass the Writer's key file with --kek-file.";
        let lines = to_text(&outline)
            .into_iter()
            .chain([String::new(), hint.to_owned()]);
        return output.print_all(lines, [to_json(&outline, None)]);
    };
    let keks = KeyFile::read(&kek_file)?.keks;
    let candidates = match key_object {
        Some(path) => vec![path],
        None => key_objects(file.path(), outline.header.stream_id)?,
    };
    let stream = open_key(&candidates, &outline.header, &keks)?;
    let verified = verify(&name, &bytes, &outline, &stream)?;
    if print_records {
        for batch in &verified.batches {
            for record in batch.iter() {
                let (offset, record) = record?;
                print_record(None, offset, batch.append_time_ms, &record, output)?;
            }
        }
        return output.flush();
    }
    if output.format() == OutputFormat::Json {
        output.json(&to_json(&outline, Some(&verified)))?;
    } else {
        to_text(&outline)
            .iter()
            .try_for_each(|line| output.line(line))?;
        output.line("")?;
        output.line(format!(
            "Verified: {} in {} of stream {:?}; the chunk is intact.",
            pluralize(verified.records, "record"),
            pluralize(u64::try_from(verified.batches.len())?, "batch"),
            verified.stream
        ))?;
    }
    output.flush()
}

/// Reads the head first, so that another kind of file is refused before all of it is read.
fn read_chunk(file: &InputFile) -> anyhow::Result<(ChunkOutline, Vec<u8>)> {
    let name = file.to_string();
    let action = || format!("read {name}");
    let mut rest = file.open().with_context(action)?;
    let head_len = HEAD_LEN_MAX as u64;
    let head = input::read_bytes(rest.by_ref().take(head_len), head_len).with_context(action)?;
    let outline = outline(&name, &head).ok().with_context(|| {
        if file
            .path()
            .and_then(Path::extension)
            .is_some_and(|extension| extension == "page" || extension == "pyi")
        {
            return format!("{name} is an index page, not a chunk; `pyramid verify` checks it");
        }
        format!("{name} is not a chunk in a supported format, or its header is damaged")
    })?;
    let bytes = input::read_bytes(head.as_slice().chain(rest), CHUNK_BYTES_MAX);
    Ok((outline, bytes.with_context(action)?))
}

/// A chunk that was fully decrypted and verified.
struct VerifiedChunk {
    stream: String,
    records: u64,
    batches: Vec<Batch>,
}

fn verify(
    name: &str,
    bytes: &[u8],
    outline: &ChunkOutline,
    stream: &KeyObject,
) -> anyhow::Result<VerifiedChunk> {
    let chunk = Chunk::open(name, &stream.key, bytes).context(
        "cannot decrypt the chunk with the stream key; either the chunk is damaged or forged, or \
         the key object belongs to another stream",
    )?;
    let batches = chunk.open_all(bytes)?;
    let digests = outline
        .header
        .digests(&stream.key)
        .context("decrypt the digests")?;
    let mut digest = DigestChain::new(&stream.key, digests.before);
    batches.iter().for_each(|batch| digest.push(batch));
    if digest.digest() != digests.after {
        bail!("{name} is damaged: its records do not match its digest");
    }
    let records = batches
        .iter()
        .map(|batch| u64::from(batch.record_count))
        .sum();
    Ok(VerifiedChunk {
        stream: stream.name.clone(),
        records,
        batches,
    })
}

/// Finds the key objects of the chunk's stream, assuming the bucket layout:
/// `<cluster>/c/<hh>/<stream>/<chunk>` and `<cluster>/k/<stream>-<r>`.
fn key_objects(chunk: Option<&Path>, stream_id: StreamId) -> anyhow::Result<Vec<InputFile>> {
    // A pipe has no directory.
    let chunk = chunk.and_then(|it| it.canonicalize().ok());
    let dir = chunk.and_then(|it| Some(it.ancestors().nth(4)?.join("k")));
    let listed = dir.as_ref().and_then(|dir| fs::read_dir(dir).ok());
    let prefix = format!("{:016}-", stream_id.get());
    let paths = listed
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok().map(|e| e.path()));
    let mut found: Vec<_> = paths
        .filter(|path| {
            let name = path
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or_default();
            name.starts_with(&prefix) && name.ends_with(".pyk")
        })
        .map(InputFile::Path)
        .collect();
    found.sort();
    if found.is_empty() {
        bail!(
            "no key object found for stream {stream_id}; download k/{prefix}*.pyk from the object \
             store and pass it with --key-object"
        );
    }
    Ok(found)
}

/// Returns the first candidate that can be decrypted and has the chunk's key generation.
fn open_key(
    candidates: &[InputFile],
    header: &ChunkHeader,
    keks: &Keks,
) -> anyhow::Result<KeyObject> {
    let mut last_error = None;
    let mut other = None;
    for file in candidates {
        let name = file.to_string();
        let bytes = file.read_with(|it| Ok(input::read_bytes(it, KEY_OBJECT_BYTES_MAX)?))?;
        match KeyObject::open(&name, &bytes, header.cluster_id, header.stream_id, keks) {
            Ok(object) if header.digests(&object.key).is_some() => return Ok(object),
            Ok(object) => other = Some(object),
            Err(error @ OpenError::Unsupported { .. }) => return Err(error.into()),
            Err(error) => last_error = Some(error),
        }
    }
    if let Some(object) = other {
        ensure!(
            !header.needs_newer_key(&object.key),
            "the chunk needs generation {} of the stream key, but the key object ends at generation \
             {}; use the newest key object and key file",
            header.key_generation,
            object.key.generation()
        );
        return Ok(object);
    }
    match last_error {
        Some(error) => Err(error).context("cannot decrypt the stream key with the key file"),
        None => bail!("no key object found for the chunk's stream"),
    }
}

fn to_text(outline: &ChunkOutline) -> Vec<String> {
    let ChunkOutline {
        header,
        head_len,
        frames,
    } = outline;
    let rows = [
        ("cluster", header.cluster_id.to_string()),
        ("stream id", header.stream_id.to_string()),
        ("epoch", header.epoch.to_string()),
        (
            "offsets",
            format!(
                "{} to {} (exclusive)",
                header.base_offset, header.next_offset
            ),
        ),
        (
            "appended",
            format_time_range(header.first_time_ms, header.last_time_ms),
        ),
        ("batches", header.batch_count.to_string()),
        ("intent", header.intent.to_string()),
        (
            "content",
            format!("zstd, {} uncompressed", format_bytes(header.plain_bytes)),
        ),
        (
            "cipher",
            format!(
                "AES-256-CBC with keyed BLAKE3, key generation {}",
                header.key_generation
            ),
        ),
        (
            "length",
            format!(
                "{}, including a {head_len} B head",
                format_bytes(header.total_len)
            ),
        ),
        ("frames", frames.len().to_string()),
    ];
    let mut lines: Vec<_> = rows
        .iter()
        .map(|(name, value)| format!("{name:<11}{value}"))
        .collect();
    lines.extend(frames.iter().map(|frame| {
        format!(
            "  from offset {}: {}, {} uncompressed, bytes {} to {}",
            frame.first_offset,
            pluralize(frame.batch_count.into(), "batch"),
            format_bytes(frame.plain_len.into()),
            frame.range.start,
            frame.range.end
        )
    }));
    lines
}

fn format_time_range(first_ms: u64, last_ms: u64) -> String {
    format!("{} to {}", format_time(first_ms), format_time(last_ms))
}

fn to_json(outline: &ChunkOutline, verified: Option<&VerifiedChunk>) -> Value {
    let ChunkOutline {
        header,
        head_len,
        frames,
    } = outline;
    let frames = frames.iter().map(|frame| {
        json!({
            "first_offset": frame.first_offset.get(),
            "first_time_ms": frame.first_time_ms,
            "batch_count": frame.batch_count,
            "plain_bytes": frame.plain_len,
            "start": frame.range.start,
            "end": frame.range.end,
        })
    });
    json!({
        "cluster_id": header.cluster_id.to_string(),
        "stream_id": header.stream_id.get(),
        "epoch": header.epoch,
        "base_offset": header.base_offset.get(),
        "next_offset": header.next_offset.get(),
        "first_time_ms": header.first_time_ms,
        "last_time_ms": header.last_time_ms,
        "batch_count": header.batch_count,
        "intent": header.intent,
        "generation": header.generation,
        "key_generation": header.key_generation,
        "plain_bytes": header.plain_bytes,
        "total_bytes": header.total_len,
        "head_bytes": head_len,
        "frames": frames.collect::<Vec<_>>(),
        "verified": verified.is_some(),
        "stream": verified.map(|verified| verified.stream.as_str()),
        "record_count": verified.map(|verified| verified.records),
    })
}
