//! Size-limited reads and durable writes of key and certificate files.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use pyramid_runtime::input;

/// The size limit of a file in a TLS directory.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;

/// Directories are only accessible to their owner.
pub(crate) const DIRECTORY_MODE: u32 = 0o700;

/// The permissions of a new file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FileMode {
    /// Only the owner can read the file.
    Private,
    /// Any user with access to the directory can read the file.
    Public,
}

/// Reads a whole text, and fails if it exceeds [`FILE_BYTES_MAX`].
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    input::read_file(path, FILE_BYTES_MAX)
}

/// Creates a new file and syncs its content to disk.
pub(crate) fn write_new(path: &Path, content: &[u8], mode: FileMode) -> io::Result<()> {
    let mode = match mode {
        FileMode::Private => 0o600,
        FileMode::Public => 0o644,
    };
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.write_all(content)?;
    file.sync_all()
}
