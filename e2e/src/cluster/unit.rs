//! A unit is one simulated machine of the cluster: processes that start and die together.
//!
//! Each unit has its own PID namespace, so killing its init process kills all of its descendants.
//! It also has its own mount namespace, so it can mount over host directories, and its mounts
//! disappear with it. Its network namespace and the cgroups of its containers outlive it and are
//! removed separately.
//!
//! The init process restarts any program that exits.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;

use crate::cluster::host;
use crate::cluster::layout::ClusterLayout;
use crate::process::{DEADLINE, wait_until};

/// Records the process identity in `$1`, then runs script `$3` in network namespace `$2`. The
/// record is written first, so every unit that exists can be found.
const ENTER_SCRIPT: &str = r#"
cat /proc/$$/stat >"$1.part" && mv "$1.part" "$1" &&
exec nsenter --net="$2" unshare --mount --pid --fork --kill-child --mount-proc sh "$3"
"#;

/// The start of a unit's script. The shell also reaps orphaned processes while it waits.
const SCRIPT_PRELUDE: &str = r#"set -eu
part() {
    log=$1
    shift
    (
        while :; do
            "$@" || echo "--- exited with $?"
            sleep 0.3
        done
    ) >&"$log" 2>&1 </dev/null &
}
"#;

/// The file descriptors that a POSIX shell can redirect, which limits the parts of a unit.
const LOG_DESCRIPTORS: std::ops::RangeInclusive<u8> = 3..=9;

/// One program of a unit.
#[derive(Clone, Debug)]
pub(super) struct UnitProgram {
    pub(super) name: &'static str,
    pub(super) program: PathBuf,
    pub(super) arguments: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct ProcessUnit {
    pub(super) name: String,
    /// The name of the network namespace.
    pub(super) network: String,
    /// Shell commands that run first, in the unit's mount namespace.
    pub(super) setup: String,
    pub(super) programs: Vec<UnitProgram>,
}

impl ProcessUnit {
    /// Starts the unit without waiting for its programs to become ready.
    pub(super) async fn start(&self, layout: &ClusterLayout) -> anyhow::Result<()> {
        let record = pid_file(layout, &self.name);
        let script = record.with_extension("sh");
        std::fs::create_dir_all(layout.path("units"))?;
        std::fs::create_dir_all(layout.logs())?;
        std::fs::write(&script, self.script(&layout.logs()))?;
        let log = std::fs::File::create(layout.logs().join(format!("{}.log", self.name)))?;
        // A separate session keeps terminal signals away from the unit.
        let mut child = Command::new("setsid")
            .args(["sh", "-c", ENTER_SCRIPT, &self.name])
            .arg(&record)
            .arg(Path::new("/run/netns").join(&self.network))
            .arg(&script)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("start setsid")?;
        let recorded = wait_until("the unit is recorded", DEADLINE, async || {
            Ok(
                ProcessIdentity::from_pid_file(&record).is_some_and(|process| process.is_running())
                    || child.try_wait()?.is_some(),
            )
        });
        recorded
            .await
            .with_context(|| format!("start {}", self.name))
    }

    fn script(&self, logs: &Path) -> String {
        let mut script = SCRIPT_PRELUDE.to_owned();
        // Logs are opened first, because the setup may mount over their directory.
        for (file, part) in LOG_DESCRIPTORS.zip(&self.programs) {
            let log = logs.join(format!("{}-{}.log", self.name, part.name));
            script += &format!("exec {file}>>{}\n", shell_quote(&log.display().to_string()));
        }
        script += &self.setup;
        for (file, part) in LOG_DESCRIPTORS.zip(&self.programs) {
            script += &format!(
                "part {file} {}",
                shell_quote(&part.program.display().to_string())
            );
            for word in &part.arguments {
                script.push(' ');
                script.push_str(&shell_quote(word));
            }
            script.push('\n');
        }
        script.push_str("while :; do wait; sleep 1; done\n");
        script
    }
}

/// Quotes a string as a single shell word.
pub(super) fn shell_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Returns the file that records the process of a unit.
fn pid_file(layout: &ClusterLayout, unit: &str) -> PathBuf {
    layout.path("units").join(unit)
}

/// Returns whether the unit is running.
pub(super) fn is_running(layout: &ClusterLayout, unit: &str) -> bool {
    ProcessIdentity::from_pid_file(&pid_file(layout, unit))
        .is_some_and(|process| process.is_running())
}

/// Kills a unit, if it is running, and waits until all of its processes have exited.
pub(super) async fn stop(layout: &ClusterLayout, unit: &str) -> anyhow::Result<()> {
    let record = pid_file(layout, unit);
    if let Some(process) = ProcessIdentity::from_pid_file(&record) {
        wait_until(
            "all processes of the unit have exited",
            DEADLINE,
            async || {
                if !process.is_running() {
                    return Ok(true);
                }
                // The outer process waits for the namespace's init process, which the kernel reaps only
                // after all others.
                let first = process.children();
                for id in if first.is_empty() {
                    vec![process.id]
                } else {
                    first
                } {
                    kill_process(id)?;
                }
                Ok(false)
            },
        )
        .await
        .with_context(|| format!("stop {unit}"))?;
        std::fs::remove_file(&record)?;
    }
    Ok(())
}

/// Returns the names of all units that were started.
pub(super) fn started_units(layout: &ClusterLayout) -> anyhow::Result<Vec<String>> {
    let Ok(entries) = std::fs::read_dir(layout.path("units")) else {
        return Ok(Vec::new());
    };
    let mut units = Vec::new();
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.contains('.') {
            units.push(name);
        }
    }
    units.sort_unstable();
    Ok(units)
}

/// Kills all processes in a network namespace, including unrecorded ones.
pub(super) async fn kill_namespace_processes(network: &str) -> anyhow::Result<()> {
    wait_until("all processes have exited", DEADLINE, async || {
        let processes = namespace_processes(network)?;
        for process in &processes {
            kill_process(process.id)?;
        }
        Ok(processes.is_empty())
    })
    .await
    .with_context(|| format!("kill the processes in {network}"))
}

/// Kills all processes that share the network namespace of `process`, which belongs to a Pod.
///
/// # Errors
/// Fails if the process has exited or shares the caller's network namespace.
pub(super) fn kill_pod_processes(process: ProcessIdentity) -> anyhow::Result<()> {
    let network =
        |id: &str| NetworkNamespace::from_path(&Path::new("/proc").join(id).join("ns/net"));
    let of_pod = network(&process.id.to_string()).context("process has exited")?;
    ensure!(
        Some(of_pod) != network("self"),
        "process is in the host network namespace"
    );
    for process in of_pod.processes()? {
        kill_process(process.id)?;
    }
    Ok(())
}

/// Returns the processes in a network namespace, or none if it does not exist.
fn namespace_processes(network: &str) -> anyhow::Result<Vec<ProcessIdentity>> {
    let network = NetworkNamespace::from_path(&Path::new("/run/netns").join(network));
    network.map_or_else(|| Ok(Vec::new()), NetworkNamespace::processes)
}

/// The kernel's identity of a network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NetworkNamespace {
    device: u64,
    inode: u64,
}

impl NetworkNamespace {
    /// Returns the namespace that this file refers to.
    fn from_path(path: &Path) -> Option<Self> {
        let file = std::fs::metadata(path).ok()?;
        Some(Self {
            device: file.dev(),
            inode: file.ino(),
        })
    }

    fn processes(self) -> anyhow::Result<Vec<ProcessIdentity>> {
        let mut processes = Vec::new();
        for entry in std::fs::read_dir("/proc")? {
            let entry = entry?;
            let Ok(id) = entry.file_name().to_string_lossy().parse() else {
                continue;
            };
            // A process that has exited has no namespace.
            if Self::from_path(&entry.path().join("ns/net")) == Some(self) {
                processes.extend(ProcessIdentity::from_pid(id));
            }
        }
        Ok(processes)
    }
}

/// Returns all processes of the cluster that are not in Pods.
pub(super) fn processes(layout: &ClusterLayout) -> anyhow::Result<Vec<ProcessIdentity>> {
    let mut all = Vec::new();
    for network in host::namespaces(layout) {
        all.extend(namespace_processes(&network)?);
    }
    Ok(all)
}

fn kill_process(id: i32) -> anyhow::Result<()> {
    match kill(Pid::from_raw(id), Signal::SIGKILL) {
        // ESRCH means that the process has already exited.
        Ok(()) | Err(Errno::ESRCH) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("kill process {id}")),
    }
}

/// A process, identified by its id and its start time because ids are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessIdentity {
    pub(super) id: i32,
    state: char,
    /// The start time in clock ticks since boot.
    start: u64,
}

impl ProcessIdentity {
    fn from_pid_file(record: &Path) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(record).ok()?)
    }

    /// Parses the content of `/proc/<id>/stat`.
    fn parse(stat: &str) -> Option<Self> {
        let (id, rest) = stat.split_once(" (")?;
        // The program name may contain any character, including parentheses.
        let (_, rest) = rest.rsplit_once(") ")?;
        let mut fields = rest.split(' ');
        let state = fields.next()?.chars().next()?;
        // The start time is field 22, and the state is field 3.
        let start = fields.nth(18)?.parse().ok()?;
        Some(Self {
            id: id.parse().ok()?,
            state,
            start,
        })
    }

    /// Returns the process that currently has this id.
    pub(super) fn from_pid(id: i32) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?)
    }

    pub(super) fn is_running(self) -> bool {
        let now = Self::from_pid(self.id);
        now.is_some_and(|now| now.start == self.start && !matches!(now.state, 'Z' | 'X'))
    }

    fn children(self) -> Vec<i32> {
        let id = self.id;
        // A process that has exited has no children.
        let ids = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
        ids.unwrap_or_default()
            .split_whitespace()
            .filter_map(|id| id.parse().ok())
            .collect()
    }
}

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The parent cgroup of the containers of all nodes.
const PARENT_CGROUP: &str = "k8s.io";

/// Gives all containers together the CPU weight of ten processes. On a real node, the kubelet ranks
/// Pods above the system's daemons. With the default weight, the units and kubectl starve them.
pub(super) fn prioritize_containers() -> anyhow::Result<()> {
    let root = Path::new(CGROUP_ROOT);
    let (dir, file, weight) = if root.join("cgroup.controllers").exists() {
        std::fs::write(root.join("cgroup.subtree_control"), "+cpu")
            .context("enable CPU weights")?;
        (root.join(PARENT_CGROUP), "cpu.weight", "1000")
    } else {
        (root.join("cpu").join(PARENT_CGROUP), "cpu.shares", "10240")
    };
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join(file), weight).context("set the CPU weight of the containers")
}

/// Returns the possible cgroup directories of these containers, for both cgroup v1 and v2.
pub(super) fn cgroup_dirs(containers: &[String]) -> anyhow::Result<Vec<PathBuf>> {
    let in_hierarchy = |root: &Path| {
        containers
            .iter()
            .map(|id| root.join(PARENT_CGROUP).join(id))
            .collect::<Vec<_>>()
    };
    Ok(hierarchies()?
        .iter()
        .flat_map(|root| in_hierarchy(root))
        .collect())
}

fn hierarchies() -> anyhow::Result<Vec<PathBuf>> {
    let mut roots = vec![PathBuf::from(CGROUP_ROOT)];
    for entry in std::fs::read_dir(CGROUP_ROOT)? {
        let entry = entry?;
        // Skip the symlinks that cgroup v1 has for hierarchies with two names.
        if entry.file_type()?.is_dir() {
            roots.push(entry.path());
        }
    }
    Ok(roots)
}

/// Returns the processes of a cgroup and its descendants.
pub(super) fn cgroup_processes(dir: &Path) -> anyhow::Result<Vec<ProcessIdentity>> {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return Ok(Vec::new());
    };
    // A cgroup that is removed concurrently has no processes.
    let ids = std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    let ids = ids.lines().filter_map(|id| id.parse().ok());
    let mut found: Vec<ProcessIdentity> = ids.filter_map(ProcessIdentity::from_pid).collect();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.extend(cgroup_processes(&entry.path())?);
        }
    }
    Ok(found)
}

/// Removes the cgroups of containers that have exited.
pub(super) async fn remove_cgroups(containers: &[String]) -> anyhow::Result<()> {
    for dir in cgroup_dirs(containers)? {
        // The kernel needs a moment to notice that the cgroup is empty.
        wait_until("a control group is empty", DEADLINE, async || {
            Ok(remove_tree(&dir)?)
        })
        .await?;
    }
    for root in hierarchies()? {
        // The removal fails if the host has other containers in this cgroup.
        drop(std::fs::remove_dir(root.join(PARENT_CGROUP)));
    }
    Ok(())
}

/// Removes a cgroup tree as far as possible and returns whether it is gone.
fn remove_tree(dir: &Path) -> std::io::Result<bool> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(error),
    };
    let mut all = true;
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            all &= remove_tree(&entry.path())?;
        }
    }
    // Removing a cgroup directory also removes its files.
    Ok(match std::fs::remove_dir(dir) {
        Ok(()) => all,
        Err(error) if error.kind() == ErrorKind::NotFound => all,
        Err(_busy) => false,
    })
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn process_is_parsed_from_proc_stat() {
        let rest = "1 2 3 0 -1 4194304 163 0 0 0 0 0 0 0 20 0 1 0 2451652 2654208 358";
        let parsed = ProcessIdentity::parse(&format!("90 (a) (b) S {rest}"));
        assert_eq!(
            parsed,
            Some(ProcessIdentity {
                id: 90,
                state: 'S',
                start: 2_451_652
            })
        );
        assert_eq!(ProcessIdentity::parse("90 (sh) S 1 2"), None);
    }

    #[test]
    fn reused_process_id_is_detected() {
        let own = ProcessIdentity::from_pid(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(own.is_running());
        assert!(
            !ProcessIdentity {
                start: own.start + 1,
                ..own
            }
            .is_running()
        );
    }

    #[test]
    fn quoted_words_reach_the_program_unchanged() {
        let word = "it's \"$HOME\" \\ `x`";
        let output = std::process::Command::new("sh")
            .args(["-c", &format!("printf %s {}", shell_quote(word))])
            .output()
            .unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), word);
    }
}
