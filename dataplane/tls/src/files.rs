//! Size-limited reads and durable writes of key and certificate files.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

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

/// Reads a whole file, and fails if it exceeds [`FILE_BYTES_MAX`].
pub(crate) fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    File::open(path)?
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut content)?;
    if u64::try_from(content.len()).unwrap_or(u64::MAX) > FILE_BYTES_MAX {
        let text = format!("the file is larger than {FILE_BYTES_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(content)
}

pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    String::from_utf8(read_bounded(path)?).map_err(|_binary| {
        io::Error::new(io::ErrorKind::InvalidData, "the file is not valid UTF-8")
    })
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
