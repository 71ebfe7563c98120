//! Compares the kinds of commands, entries and objects that this build knows with those that are
//! stored. The known ones come from their definitions, so that there is no list to forget. Only the
//! uses of a feature level's new fields are listed here.

use std::borrow::Borrow;
use std::collections::BTreeSet;

use bytes::{Buf as _, Bytes};
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{ArchiveIndex, ArchivedEntry};
use pyramid_state::entry::{self, Entry, EntryKind};
use pyramid_storage::archive_object;
use pyramid_writer::objects::checkpoint;

use super::files::{BUCKET, GoldenWriter, PRUNED, REPLICAS};
use crate::harness::CLUSTER;
use crate::store::names;

const STORED_PROTO: &str =
    include_str!("../../../../protocol/proto/pyramid/stored/v1/stored.proto");
const OBJECT_NAMES_SOURCE: &str = include_str!("../../../../storage/src/object_names.rs");

/// Each place that can have a field or a value of feature level 2.
pub(super) const LEVEL_2_KINDS: [&str; 13] = [
    "Bootstrap with a level",
    "SetFeatureLevel above 1",
    "ChunkCommitted with a long suffix",
    "merge with a long suffix",
    "repair with a long suffix",
    "erasure with a long suffix",
    "new page with a long suffix",
    "PageTrimmed with a long suffix",
    "checkpoint above level 1",
    "checkpoint with a chunk with a long suffix",
    "checkpoint with a page with a long suffix",
    "page with a long suffix and a chunk with a short suffix",
    "repeated erasure of a key",
];

/// Returns each field and enum value of `stored.proto`, as the name of its type and its number.
pub(super) fn stored_fields() -> BTreeSet<String> {
    let mut fields = BTreeSet::new();
    let mut type_name = "";
    for line in STORED_PROTO.lines() {
        let code = line.split("//").next().unwrap().replace(';', " ");
        if line.starts_with("message ") || line.starts_with("enum ") {
            type_name = line.split_whitespace().nth(1).unwrap();
        } else if let Some((_, value)) = code.split_once(" = ")
            && let Some(Ok(number)) = value.split_whitespace().next().map(str::parse::<u32>)
        {
            fields.insert(format!("{type_name} {number}"));
        }
    }
    fields
}

/// Returns the kinds that none of the Writers has in its objects.
pub(super) fn missing_kinds(writers: impl Iterator<Item: Borrow<GoldenWriter>>) -> Vec<String> {
    let known = known_kinds();
    let stored: BTreeSet<String> = writers.flat_map(|it| stored_kinds(it.borrow())).collect();
    assert!(
        stored.is_subset(&known),
        "this build knows only {known:?} of {stored:?}"
    );
    known.difference(&stored).cloned().collect()
}

fn known_kinds() -> BTreeSet<String> {
    let (_, oneof) = STORED_PROTO.split_once("oneof command {").unwrap();
    let members = oneof.lines().map(str::trim).take_while(|line| *line != "}");
    let members = members.filter(|line| !line.starts_with("//"));
    let commands = members
        .filter_map(|line| line.split_whitespace().next())
        .map(command_kind);

    let entries = (0..=u16::MAX).filter_map(|kind| {
        let header = [kind, entry::VERSION, 0, 0].map(u16::to_le_bytes).concat();
        EntryKind::of(&Bytes::from(header)).ok()
    });

    // Each name, except for owner files and receipts, ends with its random part and an extension.
    // That of a chunk or a page depends on the feature level.
    let endings = OBJECT_NAMES_SOURCE.split("{r:016x}.").skip(1);
    let objects = endings
        .filter_map(|rest| rest.split('"').next())
        .filter(|extension| *extension != "{suffix}")
        .chain(["json", "pyh", "chunk", "pyc", "page", "pyi"]);
    commands
        .chain(entries.map(entry_kind))
        .chain(objects.map(object_kind))
        .chain(LEVEL_2_KINDS.map(str::to_owned))
        .collect()
}

fn stored_kinds(golden: &GoldenWriter) -> BTreeSet<String> {
    let mut kinds: BTreeSet<_> = level_2_kinds_of_state(golden).map(str::to_owned).collect();
    let keks = golden.keks();
    for (key, bytes) in [BUCKET, PRUNED]
        .into_iter()
        .flat_map(|it| golden.objects(it))
    {
        kinds.insert(object_kind(key.as_str().rsplit_once('.').unwrap().1));
        let Some(name) = names().parse_archive(&key) else {
            continue;
        };
        let opened = archive_object::open(key.as_str(), bytes, names().cluster_id(), &name, &keks);
        let mut content: Bytes = opened.unwrap();
        let len = content.get_u32_le() as usize;
        let index: ArchiveIndex = pyramid_protocol::stored::decode(&content[..len]).unwrap();
        for ArchivedEntry { head, .. } in index.entries {
            kinds.insert(entry_kind(EntryKind::of(&head).unwrap()));
            // The head of a batch does not decode alone.
            if let Ok(Entry::Control { command, .. }) = Entry::decode(&head) {
                kinds.extend(level_2_kind(&command).map(str::to_owned));
                kinds.insert(command_kind(
                    format!("{command:?}").split_once('(').unwrap().0,
                ));
            }
        }
    }
    kinds
}

#[expect(clippy::wildcard_enum_match_arm, reason = "level 2 is final")]
fn level_2_kind(command: &Command) -> Option<&'static str> {
    let (is_used, kind) = match command {
        Command::Bootstrap(it) => (it.feature_level > 1, "Bootstrap with a level"),
        Command::SetFeatureLevel(it) => (it.level > 1, "SetFeatureLevel above 1"),
        Command::ChunkCommitted(it) => (
            it.chunk.as_ref()?.long_suffix,
            "ChunkCommitted with a long suffix",
        ),
        Command::PageTrimmed(it) => (
            it.page.as_ref()?.long_suffix,
            "PageTrimmed with a long suffix",
        ),
        Command::ChunksReplaced(it) => {
            let has_long_suffix = it.chunks.iter().any(|chunk| chunk.long_suffix);
            match &it.page {
                Some(page) => (page.long_suffix, "new page with a long suffix"),
                None if it.is_repair => (has_long_suffix, "repair with a long suffix"),
                None if it.is_erasure => (has_long_suffix, "erasure with a long suffix"),
                None => (has_long_suffix, "merge with a long suffix"),
            }
        }
        _ => return None,
    };
    is_used.then_some(kind)
}

/// Looks at the newest checkpoint, which has the same messages as a snapshot.
fn level_2_kinds_of_state(golden: &GoldenWriter) -> impl Iterator<Item = &'static str> {
    let found = checkpoint::find(&golden.disk(REPLICAS[0]), &CLUSTER).unwrap();
    let state = found.newest.map(|it| it.image.state.to_image());
    let state = state.unwrap_or_default();
    let objects = golden.objects(BUCKET);
    let stored_chunks = objects
        .iter()
        .filter_map(|(key, _)| names().parse_chunk(key));
    let short_chunks: Vec<_> = stored_chunks.filter(|it| !it.long_suffix).collect();

    let mut chunks = state.streams.iter().flat_map(|it| &it.chunks);
    let mut pages = state.streams.iter().flat_map(|it| &it.pages);
    let has_mixed_page = short_chunks.iter().any(|chunk| {
        let streams = state.streams.iter();
        let own = streams.filter(|it| it.id == chunk.stream_id.get());
        own.flat_map(|it| &it.pages).any(|page| {
            let offsets = page.base_offset..page.next_offset;
            page.long_suffix && offsets.contains(&chunk.base_offset.get())
        })
    });
    let expected = golden.expected();
    let kinds = [
        (state.feature_level > 1, "checkpoint above level 1"),
        (
            chunks.any(|it| it.long_suffix),
            "checkpoint with a chunk with a long suffix",
        ),
        (
            pages.any(|it| it.long_suffix),
            "checkpoint with a page with a long suffix",
        ),
        (
            has_mixed_page,
            "page with a long suffix and a chunk with a short suffix",
        ),
        (
            expected
                .streams
                .values()
                .any(|it| it.repeated_key.is_some()),
            "repeated erasure of a key",
        ),
    ];
    kinds
        .into_iter()
        .filter_map(|(is_used, kind)| is_used.then_some(kind))
}

fn command_kind(name: &str) -> String {
    format!("command {name}")
}

fn entry_kind(kind: EntryKind) -> String {
    format!("entry {kind:?}")
}

fn object_kind(extension: &str) -> String {
    format!("object .{extension}")
}
