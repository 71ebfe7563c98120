//! Reads and writes the files below `tests/golden`.
//!
//! ```text
//! releases.txt                  each set, with the checksum of its directory
//! <set>/                        a version such as `0.1.0`, or a feature level such as `level-2`
//! <set>/fields.txt              the numbers of the fields in `stored.proto`, from level 2 on
//! <set>/<writer>/
//!     expected.json             what the Writer must serve
//!     keys.txt                  its key file
//!     bucket/                   its objects, as a `file:` object store has them
//!     pruned/                   the archive objects that it has deleted
//!     replica-<n>/, fenced/     its data directories; `zstd -d` restores the WAL segments
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use pyramid_state::entry::FEATURE_LEVEL_MAX;
use pyramid_storage::{Keks, MemoryStore, ObjectKey};
use pyramid_wal::disk::Disk as _;
use pyramid_wal::disk::sim::SimDisk;
use sha2::{Digest as _, Sha256};

use super::expected::Expected;
use crate::machine::Machine;

pub(super) const BUCKET: &str = "bucket";
pub(super) const PRUNED: &str = "pruned";
pub(super) const REPLICAS: [&str; 3] = ["replica-0", "replica-1", "replica-2"];
pub(super) const FENCED: &str = "fenced";

const RELEASES_FILE: &str = "releases.txt";
const FIELDS_FILE: &str = "fields.txt";
const EXPECTED_FILE: &str = "expected.json";
const KEY_FILE: &str = "keys.txt";

/// Git stores no empty directory, so each has this file.
const EMPTY_MARKER: &str = ".empty";

/// Files above this size are compressed. WAL segments are mostly zeros.
const PLAIN_BYTES_MAX: usize = 64 << 10;
const COMPRESSED_SUFFIX: &str = ".zst";
const COMPRESSION_LEVEL: i32 = 9;

/// The content of files, by their paths within a directory.
type Files = BTreeMap<String, Vec<u8>>;

/// The files of one Writer.
pub(super) struct GoldenWriter(Files);

impl GoldenWriter {
    pub(super) fn new(expected: &Expected, keys: &str, store: &MemoryStore) -> Self {
        let expected = serde_json::to_string_pretty(expected).unwrap() + "\n";
        let mut golden = Self(Files::new());
        golden
            .0
            .insert(EXPECTED_FILE.to_owned(), expected.into_bytes());
        golden
            .0
            .insert(KEY_FILE.to_owned(), keys.as_bytes().to_vec());
        golden.add_objects(BUCKET, store);
        golden
    }

    /// Returns the Writers of all sets.
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let sets = sets();
        assert!(
            !sets.is_empty(),
            "there is no golden data; run `make golden`"
        );
        sets.into_iter().flat_map(|set| Self::of(&set))
    }

    /// Returns the Writers of one set. A failed test shows which one it has read last.
    #[expect(clippy::print_stderr, reason = "the output is captured")]
    pub(super) fn of(set: &str) -> impl Iterator<Item = Self> + use<> {
        let set = set.to_owned();
        let directory = directory_of(&set);
        subdirectories(&directory).into_iter().map(move |writer| {
            eprintln!("reading tests/golden/{set}/{writer}");
            Self(read_tree(&directory.join(writer)))
        })
    }

    pub(super) fn expected(&self) -> Expected {
        serde_json::from_slice(&self.0[EXPECTED_FILE]).unwrap()
    }

    pub(super) fn keys(&self) -> &str {
        std::str::from_utf8(&self.0[KEY_FILE]).unwrap()
    }

    pub(super) fn keks(&self) -> Keks {
        Keks::parse(self.keys()).unwrap()
    }

    pub(super) fn has_directory(&self, directory: &str) -> bool {
        !self.below(directory).is_empty()
    }

    fn below(&self, directory: &str) -> Vec<(&str, &[u8])> {
        let prefix = format!("{directory}/");
        let files = self.0.iter();
        files
            .filter_map(|(path, bytes)| Some((path.strip_prefix(&prefix)?, &bytes[..])))
            .collect()
    }

    pub(super) fn objects(&self, directory: &str) -> Vec<(ObjectKey, &[u8])> {
        let files = self.below(directory).into_iter();
        files
            .map(|(path, bytes)| (path.parse().unwrap(), bytes))
            .collect()
    }

    pub(super) fn add_objects(&mut self, directory: &str, store: &MemoryStore) {
        for (key, bytes) in store.objects() {
            self.0.insert(format!("{directory}/{key}"), bytes.to_vec());
        }
    }

    pub(super) fn copy_objects(&self, directory: &str, store: &MemoryStore) {
        for (key, bytes) in self.objects(directory) {
            store.tamper(&key, bytes.to_vec().into());
        }
    }

    pub(super) fn add_disk(&mut self, directory: &str, disk: &SimDisk) {
        let mut paths = disk.list("").unwrap();
        while let Some(path) = paths.pop() {
            let (suffix, bytes) = match disk.contents(&path) {
                Ok(bytes) if bytes.len() <= PLAIN_BYTES_MAX => (String::new(), bytes),
                Ok(bytes) => {
                    let bytes = zstd::encode_all(&bytes[..], COMPRESSION_LEVEL).unwrap();
                    (COMPRESSED_SUFFIX.to_owned(), bytes)
                }
                Err(_) => {
                    let names = disk.list(&path).unwrap();
                    paths.extend(names.iter().map(|name| format!("{path}/{name}")));
                    if !names.is_empty() {
                        continue;
                    }
                    (format!("/{EMPTY_MARKER}"), Vec::new())
                }
            };
            self.0.insert(format!("{directory}/{path}{suffix}"), bytes);
        }
    }

    /// Returns a disk with a copy of a data directory.
    pub(super) fn disk(&self, directory: &str) -> SimDisk {
        let disk = SimDisk::new();
        for (path, bytes) in self.below(directory) {
            let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
            if !parent.is_empty() {
                disk.create_dir(parent).unwrap();
            }
            if name == EMPTY_MARKER {
                continue;
            }
            let (path, bytes) = match path.strip_suffix(COMPRESSED_SUFFIX) {
                Some(path) => (path, zstd::decode_all(bytes).unwrap()),
                None => (path, bytes.to_vec()),
            };
            let file = disk.create(path).unwrap();
            file.write_at(&bytes, 0).unwrap();
            file.sync().unwrap();
            disk.sync_dir(parent).unwrap();
        }
        disk.sync_dir("").unwrap();
        disk
    }
}

/// Replaces the key file of a machine.
pub(super) fn set_keys(machine: &Machine, keys: &str) {
    fs::write(machine.dir.path().join("kek"), keys).unwrap();
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

fn directory_of(set: &str) -> PathBuf {
    let directory = root().join(set);
    assert!(
        directory.exists(),
        "{set} has no golden data; run `make golden`, and commit the result"
    );
    directory
}

fn subdirectories(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let entries = entries.filter(|entry| entry.path().is_dir());
    let mut names: Vec<_> = entries
        .map(|it| it.file_name().into_string().unwrap())
        .collect();
    names.sort_unstable();
    names
}

fn read_tree(directory: &Path) -> Files {
    let mut files = Files::new();
    let mut paths = vec![directory.to_owned()];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(
                fs::read_dir(path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else {
            let relative = path.strip_prefix(directory).unwrap().to_str().unwrap();
            files.insert(relative.to_owned(), fs::read(&path).unwrap());
        }
    }
    files
}

/// Returns the name of the set of this build's feature level.
pub(super) fn level_set() -> String {
    format!("level-{FEATURE_LEVEL_MAX}")
}

/// Returns the sets that have a directory.
pub(super) fn sets() -> Vec<String> {
    subdirectories(&root())
}

/// Returns the recorded checksum of each set.
pub(super) fn releases() -> BTreeMap<String, String> {
    let text = fs::read_to_string(root().join(RELEASES_FILE)).unwrap_or_default();
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    lines
        .map(|(set, checksum)| (set.to_owned(), checksum.to_owned()))
        .collect()
}

/// Returns the SHA-256 of the paths, lengths and contents of a set's files.
pub(super) fn checksum(set: &str) -> String {
    let mut hash = Sha256::new();
    for (path, bytes) in read_tree(&root().join(set)) {
        hash.update(format!("{path} {}\n", bytes.len()));
        hash.update(bytes);
    }
    hex::encode(hash.finalize())
}

/// Returns the fields of `stored.proto` with which a set was written.
pub(super) fn stored_fields(set: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(directory_of(set).join(FIELDS_FILE)).unwrap();
    text.lines().map(str::to_owned).collect()
}

/// Returns the sets of this version and of this feature level that are not recorded yet. With
/// `replaces_level`, that includes the set of the level, unless a release has that level.
pub(super) fn sets_to_write(replaces_level: bool) -> Vec<String> {
    let mut recorded = releases();
    if replaces_level {
        recorded.remove(&level_set());
        let mut released = recorded.keys().flat_map(|set| GoldenWriter::of(set));
        assert!(
            released.all(|it| it.expected().feature_level() < FEATURE_LEVEL_MAX),
            "a release has feature level {FEATURE_LEVEL_MAX}; raise FEATURE_LEVEL_MAX"
        );
    }
    let mut sets = vec![env!("CARGO_PKG_VERSION").to_owned(), level_set()];
    sets.retain(|set| !recorded.contains_key(set));
    sets
}

/// Stores the Writers and the fields of `stored.proto` as a set, and records its checksum.
pub(super) fn save(set: &str, writers: &[(&str, GoldenWriter)], fields: &BTreeSet<String>) {
    let mut releases = releases();
    let directory = root().join(set);
    if releases.contains_key(set) {
        fs::remove_dir_all(&directory).unwrap();
    }
    assert!(
        !directory.exists(),
        "{set} is not in {RELEASES_FILE}; restore its line from Git"
    );
    for (name, GoldenWriter(files)) in writers {
        for (path, bytes) in files {
            let path = directory.join(name).join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }
    let lines: Vec<_> = fields.iter().map(|field| format!("{field}\n")).collect();
    fs::write(directory.join(FIELDS_FILE), lines.concat()).unwrap();

    releases.insert(set.to_owned(), checksum(set));
    let lines: Vec<_> = releases
        .iter()
        .map(|(name, sum)| format!("{name} {sum}\n"))
        .collect();
    fs::write(root().join(RELEASES_FILE), lines.concat()).unwrap();
}
