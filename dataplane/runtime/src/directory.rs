//! Creates directories so that they survive a power failure.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// Creates a directory and its missing parents, each with the `mkdir` mode `mode`. An existing
/// directory is left unchanged. This function blocks.
///
/// A new directory is only durable once its parent is synced, so each parent is synced.
///
/// # Errors
///
/// Returns the file system's error. Some directories may have been created; retrying is safe.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    create_missing_dirs(path, mode, sync_directory)
}

/// Creates the missing levels of `path` from the top, and calls `sync` on the parent of each.
fn create_missing_dirs(
    path: &Path,
    mode: u32,
    mut sync: impl FnMut(&Path) -> io::Result<()>,
) -> io::Result<()> {
    for level in path_levels(path, |level| or_current_dir(level).is_dir()) {
        let created = DirBuilder::new().mode(mode).create(level);
        let synced = level.parent().map_or(Ok(()), &mut sync);
        match created {
            Ok(()) => synced?,
            // An earlier call may have crashed before its sync. A sync error is ignored here,
            // because the directory may be a volume mounted under a parent that this process cannot
            // open.
            Err(_exists) if or_current_dir(level).is_dir() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Makes the entries of a directory durable. This function blocks.
///
/// # Errors
///
/// Returns the file system's error. The entries may or may not be durable in that case.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(or_current_dir(path))?.sync_all()
}

/// Returns the deepest existing ancestor of `path`, followed by each level down to `path`.
fn path_levels(path: &Path, exists: impl Fn(&Path) -> bool) -> Vec<&Path> {
    let mut levels = Vec::new();
    for level in path.ancestors() {
        levels.push(level);
        if exists(level) {
            break;
        }
    }
    levels.reverse();
    levels
}

/// Maps the empty path, which is the parent of a single-component relative path, to `.`.
fn or_current_dir(path: &Path) -> &Path {
    if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_is_synced_after_each_level_is_created() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path();
        let parent = root.join("parent");
        let data = root.join("parent/data");
        // Returns each synced directory below `root`, and its number of entries at that time.
        let create = || {
            let mut synced = Vec::new();
            let sync = |directory: &Path| {
                if directory.starts_with(root) {
                    synced.push((directory.to_owned(), directory.read_dir()?.count()));
                }
                Ok(())
            };
            create_missing_dirs(&data, 0o700, sync).unwrap();
            synced
        };
        assert_eq!(create(), [(root.to_owned(), 1), (parent.clone(), 1)]);
        assert_eq!(
            create(),
            [(parent, 1)],
            "the first call may have crashed before its sync"
        );
    }

    #[test]
    fn failed_sync_is_an_error_only_for_a_new_directory() {
        let root = tempfile::tempdir().unwrap();
        let denied = |_: &Path| Err(io::ErrorKind::PermissionDenied.into());
        let create = || create_missing_dirs(&root.path().join("data"), 0o700, denied);
        assert_eq!(
            create().unwrap_err().kind(),
            io::ErrorKind::PermissionDenied
        );
        create().unwrap();
    }

    #[test]
    fn levels_start_at_the_deepest_existing_ancestor() {
        let of = |path: &str, existing: &[&str]| {
            let levels = path_levels(Path::new(path), |level| {
                existing.iter().any(|it| level == Path::new(it))
            });
            levels
                .iter()
                .map(|level| level.display().to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(of("/a/b/c", &["/", "/a"]), ["/a", "/a/b", "/a/b/c"]);
        assert_eq!(of("/a/b", &["/", "/a", "/a/b"]), ["/a/b"]);
        assert_eq!(of("a/b", &[""]), ["", "a", "a/b"]);
    }
}
