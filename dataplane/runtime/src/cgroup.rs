//! The memory limits of the process's cgroup, in bytes.
//!
//! In a container, the path in `/proc/self/cgroup` may be the host's. Only the root of the mounted
//! tree exists then, and that is the container's own group.

use std::path::Path;

/// Without a limit, version 1 reports a number above this one, and version 2 reports `max`.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// Returns the smallest limit of the process's group and its ancestors.
#[must_use]
pub fn smallest_memory_limit() -> Option<u64> {
    smallest_limit(&groups(), read_file)
}

/// Returns the limit of the process's own group, such as its container. That of an ancestor can be
/// the memory of a whole node.
#[must_use]
pub fn own_memory_limit() -> Option<u64> {
    own_limit(&groups(), read_file)
}

fn groups() -> String {
    read_file(Path::new("/proc/self/cgroup")).unwrap_or_else(|| "0::/".to_owned())
}

fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// A group that can have a memory limit.
struct Group<'a> {
    root: &'static Path,
    /// The path below `root`.
    path: &'a Path,
    limit_file: &'static str,
}

/// Parses a line of `/proc/self/cgroup`.
fn parse_group(line: &str) -> Option<Group<'_>> {
    let (_id, rest) = line.split_once(':')?;
    let (controllers, path) = rest.split_once(':')?;
    let (root, limit_file) = if controllers.is_empty() {
        ("/sys/fs/cgroup", "memory.max")
    } else if controllers.split(',').any(|it| it == "memory") {
        ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
    } else {
        return None;
    };
    Some(Group {
        root: Path::new(root),
        path: Path::new(path.trim_start_matches('/')),
        limit_file,
    })
}

fn parse_limit(text: &str) -> Option<u64> {
    text.trim().parse().ok().filter(|it| *it < UNLIMITED_BYTES)
}

fn smallest_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let files = groups.lines().filter_map(parse_group).flat_map(|group| {
        let ancestors = group.path.ancestors();
        ancestors.map(move |path| group.root.join(path).join(group.limit_file))
    });
    files.filter_map(|file| parse_limit(&read(&file)?)).min()
}

fn own_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    groups.lines().filter_map(parse_group).find_map(|group| {
        let text = read(&group.root.join(group.path).join(group.limit_file))
            .or_else(|| read(&group.root.join(group.limit_file)))?;
        parse_limit(&text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the smallest limit and the group's own.
    fn limits(groups: &str, files: &[(&str, &str)]) -> [Option<u64>; 2] {
        let read = |path: &Path| {
            let file = files.iter().find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| format!("{text}\n"))
        };
        [smallest_limit(groups, read), own_limit(groups, read)]
    }

    #[test]
    fn ancestors_count_only_for_the_smallest_limit() {
        for (own, parent, expected) in [
            ("100", "max", [Some(100), Some(100)]),
            ("100", "70", [Some(70), Some(100)]),
            ("max", "70", [Some(70), None]),
            ("max", "max", [None, None]),
        ] {
            let files = [
                ("/sys/fs/cgroup/kubepods/a/memory.max", own),
                ("/sys/fs/cgroup/kubepods/memory.max", parent),
            ];
            assert_eq!(limits("0::/kubepods/a\n", &files), expected);
        }
    }

    #[test]
    fn container_limit_is_found_at_the_root() {
        let root = [("/sys/fs/cgroup/memory.max", "100")];
        for group in ["0::/", "0::/../../kubepods/pod1", "0::/docker/0123"] {
            assert_eq!(limits(group, &root), [Some(100); 2], "{group}");
        }
    }

    #[test]
    fn cgroup_v1_limit_is_read_from_the_memory_controller() {
        let groups = "5:cpu,cpuacct:/a\n4:memory:/a\n0::/b\n";
        let file = "/sys/fs/cgroup/memory/a/memory.limit_in_bytes";
        assert_eq!(limits(groups, &[(file, "100")]), [Some(100); 2]);
        assert_eq!(limits(groups, &[(file, "9223372036854771712")]), [None; 2]);
    }
}
