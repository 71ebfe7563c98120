//! Compares the kinds of commands, entries and objects that this build knows with those that are
//! stored. The known ones come from their definitions, so that there is no list to forget.

use std::borrow::Borrow;
use std::collections::BTreeSet;

use bytes::{Buf as _, Bytes};
use pyramid_protocol::pb::stored::v1::{ArchiveIndex, ArchivedEntry};
use pyramid_state::entry::{self, Entry, EntryKind};
use pyramid_storage::archive_object;

use super::files::{BUCKET, GoldenWriter, PRUNED};
use crate::store::names;

const STORED_PROTO: &str =
    include_str!("../../../../protocol/proto/pyramid/stored/v1/stored.proto");
const OBJECT_NAMES_SOURCE: &str = include_str!("../../../../storage/src/object_names.rs");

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
        .collect()
}

fn stored_kinds(golden: &GoldenWriter) -> BTreeSet<String> {
    let mut kinds = BTreeSet::new();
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
                kinds.insert(command_kind(
                    format!("{command:?}").split_once('(').unwrap().0,
                ));
            }
        }
    }
    kinds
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
