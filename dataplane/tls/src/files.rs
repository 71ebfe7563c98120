//! Reading with a bound, and writing so that a crash leaves the old or the new.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Longest file of a TLS directory.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;

/// Directories are for their owner only.
pub(crate) const DIRECTORY_MODE: u32 = 0o700;

/// Who may read a file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Mode {
    /// Its owner.
    Private,
    /// Everybody who gets into the directory.
    Public,
}

/// All of a file, if it is not too long.
pub(crate) fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
    if u64::try_from(content.len()).unwrap_or(u64::MAX) > FILE_BYTES_MAX {
        let text = format!("it has more than {FILE_BYTES_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(content)
}

pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    String::from_utf8(read_bounded(path)?)
        .map_err(|_binary| io::Error::new(io::ErrorKind::InvalidData, "it is no text"))
}

/// Writes a file that was not there, durably.
pub(crate) fn write_new(path: &Path, content: &[u8], mode: Mode) -> io::Result<()> {
    let mode = match mode {
        Mode::Private => 0o600,
        Mode::Public => 0o644,
    };
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}
