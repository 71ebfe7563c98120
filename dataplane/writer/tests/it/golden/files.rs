//! Reads and writes the files below `tests/golden`.
//!
//! ```text
//! releases.txt                  each released version, with the checksum of its directory
//! <version>/<writer>/           `next` stands for a version that is not released yet
//!     expected.json             what the Writer must serve
//!     keys.txt                  its key file
//!     bucket/                   its objects, as a `file:` object store has them
//!     pruned/                   the archive objects that it has deleted
//!     replica-<n>/, fenced/     its data directories; `zstd -d` restores the WAL segments
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use pyramid_storage::{Keks, MemoryStore, ObjectKey};
use pyramid_wal::disk::Disk as _;
use pyramid_wal::disk::sim::SimDisk;
use sha2::{Digest as _, Sha256};

use super::expected::Expected;
use crate::machine::Machine;

/// The directory for what this build stores beyond its last release.
pub(super) const NEXT: &str = "next";

pub(super) const BUCKET: &str = "bucket";
pub(super) const PRUNED: &str = "pruned";
pub(super) const REPLICAS: [&str; 3] = ["replica-0", "replica-1", "replica-2"];
pub(super) const FENCED: &str = "fenced";

const RELEASES_FILE: &str = "releases.txt";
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

    /// Returns the Writers of all versions. A failed test shows which one it has read last.
    #[expect(clippy::print_stderr, reason = "the output is captured")]
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let versions = versions();
        assert!(
            !versions.is_empty(),
            "there is no golden data; run `make golden`"
        );
        let directories = versions.into_iter().flat_map(|version| {
            let writers = subdirectories(&root().join(&version));
            writers
                .into_iter()
                .map(move |writer| format!("{version}/{writer}"))
        });
        directories.map(|directory| {
            eprintln!("reading tests/golden/{directory}");
            Self(read_tree(&root().join(directory)))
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

/// Returns the versions that have a directory.
pub(super) fn versions() -> Vec<String> {
    subdirectories(&root())
}

/// Returns the recorded checksum of each released version.
pub(super) fn releases() -> BTreeMap<String, String> {
    let text = fs::read_to_string(root().join(RELEASES_FILE)).unwrap_or_default();
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    lines
        .map(|(version, checksum)| (version.to_owned(), checksum.to_owned()))
        .collect()
}

/// Returns the SHA-256 of the paths, lengths and contents of a version's files.
pub(super) fn checksum(version: &str) -> String {
    let mut hash = Sha256::new();
    for (path, bytes) in read_tree(&root().join(version)) {
        hash.update(format!("{path} {}\n", bytes.len()));
        hash.update(bytes);
    }
    hex::encode(hash.finalize())
}

/// Stores the Writers as those of this version, or as [`NEXT`] if the version already has some.
/// Returns the name of the directory.
pub(super) fn save(writers: &[(&str, GoldenWriter)]) -> &'static str {
    let mut releases = releases();
    let own = env!("CARGO_PKG_VERSION");
    let version = if releases.contains_key(own) {
        NEXT
    } else {
        own
    };
    if root().join(NEXT).exists() {
        fs::remove_dir_all(root().join(NEXT)).unwrap();
    }
    let directory = root().join(version);
    assert!(
        !directory.exists(),
        "{version} is not in {RELEASES_FILE}; restore its line from Git"
    );
    for (name, GoldenWriter(files)) in writers {
        for (path, bytes) in files {
            let path = directory.join(name).join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }
    if version != NEXT {
        releases.insert(version.to_owned(), checksum(version));
        let lines: Vec<_> = releases
            .iter()
            .map(|(name, sum)| format!("{name} {sum}\n"))
            .collect();
        fs::write(root().join(RELEASES_FILE), lines.concat()).unwrap();
    }
    version
}
