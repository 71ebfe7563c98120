//! `pyramid keys`: shows and rotates the key-encryption keys of a Writer.
//!
//! Creating a key and installing it are two commands, so that it is backed up before it is used.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::{Entropy, SystemEntropy};
use pyramid_storage::Keks;
use pyramid_storage::keys::FINGERPRINT_LEN;
use pyramid_telemetry::commands;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::admin::{AdminConnection, CallerIdentity};
use crate::backend::{Backend, BackendArgs, ObjectArgs, no_cluster_error};
use crate::cluster::Cluster;
use crate::files::{InputFile, KeyFile};
use crate::offer;
use crate::output::{Output, confirm, format_table, format_time, pluralize, print_notice};
use crate::{connection, dev_dir, git_ignore};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait before printing the reason for a delay. The Writer reloads its key file within
/// this time.
const NOTICE_DELAY: Duration = Duration::from_secs(8);
/// A copy of the Writer's key file passes all checks, but a change to it never reaches the Writer.
const NOT_LOADED_ADVICE: &str =
    "if this persists, check that --kek-file is the file that the Writer reads, and see its log";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    backend: BackendArgs,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the Writer's keys, whether they are still in use, and the progress of a rotation.
    Status(StatusArgs),
    /// Write a copy of the Writer's key file with a new key, to back up and then install.
    Create(CreateArgs),
    /// Install a key file from `keys create`, and give every stream a new key generation.
    Install(InstallArgs),
    /// After a leak: end the recovery window, and delete all objects that the old keys decrypt.
    EndWindow(EndWindowArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid keys status

A new key is waiting until all running replicas have the same key material under its id.

STREAMS counts the streams whose key is wrapped with that key. Once a retiring key has none, it
cannot decrypt any record that is appended from then on.

A retiring key is needed until the recovery window has passed. It is unused when nothing in the
object store is encrypted with it. Remove it from the key file once no backup depends on it, or at
once if it has leaked.")]
struct StatusArgs {
    #[command(flatten)]
    object: ObjectArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid keys create kek.new

The Writer and its key file do not change. Back up the new file, and then pass it to
`pyramid keys install`. It has all keys, so it replaces the previous backup.

In a Git repository, the file is added to .git/info/exclude, unless it is ignored already.")]
struct CreateArgs {
    /// The file to create.
    #[arg(value_name = "NEW_FILE")]
    new_file: PathBuf,

    /// Local path of the Writer's key file. Default: the key file of `pyramid dev`.
    #[arg(long, env = "PYRAMID_KEK_FILE", value_name = "FILE")]
    kek_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid keys create kek.new                  # Back up this file before you install it
  pyramid keys install kek.new

Within seconds, a recovery needs the new key. The Writer adds a generation to every stream key,
which protects all later chunks. The older keys stay in use until the recovery window has passed,
which `pyramid keys status` shows.

Existing chunks are not rewritten. An old key and a copy of an old key object still decrypt them.")]
struct InstallArgs {
    /// The file from `pyramid keys create`, which must be backed up. `-` is standard input.
    #[arg(value_name = "NEW_FILE")]
    new_file: InputFile,

    /// Local path of the Writer's key file. Default: the key file of `pyramid dev`.
    #[arg(long, env = "PYRAMID_KEK_FILE", value_name = "FILE")]
    kek_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid keys end-window
  pyramid keys end-window --no-rotation --yes  # Only erase deleted streams and trimmed records

Run it once `pyramid keys status` shows the new key as active. The command waits until the older keys
are unused, and hastens the erasure of deleted streams and trimmed records. Those still stay for
twice the URL lifetime, 10 minutes by default. After a recovery, everything waits for the end of the
hold, a day by default.

No export can read an earlier time afterwards, and a copy of the bucket may be unusable until it
has caught up. A new window starts at once.")]
struct EndWindowArgs {
    /// Do not ask for confirmation. Required if standard input is not a terminal.
    #[arg(long)]
    yes: bool,

    /// End the window although no key is retiring, to erase deleted records early.
    #[arg(long)]
    no_rotation: bool,

    #[command(flatten)]
    object: ObjectArgs,
}

/// The Writer whose keys a command reads.
enum KeySource {
    Writer(Box<AdminConnection>),
    Cluster {
        cluster: Box<Cluster>,
        name: Option<String>,
    },
}

impl KeySource {
    async fn open(backend: BackendArgs, object: ObjectArgs) -> anyhow::Result<Self> {
        match (backend.resolve()?, object.name) {
            (Backend::Cluster(cluster), name) => Ok(Self::Cluster {
                cluster: cluster.open().await.map(Box::new)?,
                name,
            }),
            (Backend::Writer(_), Some(name)) => Err(no_cluster_error(&name)),
            (Backend::Writer(target), None) => Ok(Self::Writer(Box::new(target.admin().await?))),
        }
    }

    async fn keys(&mut self) -> anyhow::Result<Vec<pb::KekInfo>> {
        match self {
            Self::Writer(admin) => fetch_keys(admin).await,
            Self::Cluster { cluster, name } => cluster.keys(name.as_deref()).await,
        }
    }

    async fn end_window(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Writer(admin) => admin.end_recovery_window().await,
            Self::Cluster { cluster, name } => cluster.end_window(name.as_deref()).await,
        }
    }
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { backend, command } = args;
    let alternative = "the Writer's keys are stored in a Secret; to rotate them, create a key, back \
                       it up, and add it under the next unused number with `kubectl patch secret`";
    match command {
        Command::Status(StatusArgs { object }) => {
            status(KeySource::open(backend, object).await?, output).await
        }
        Command::Create(CreateArgs { new_file, kek_file }) => {
            let connection = backend.require_writer(alternative)?;
            connection.remember();
            if kek_file.is_none() {
                offer::remember_data_dir(connection.data_dir());
            }
            offer::remember([("--kek-file", kek_file.as_deref().map(offer::absolute))]);
            let install = commands::Command::new("keys install", &offer::absolute(&new_file));
            let kek_file = kek_file.unwrap_or_else(|| connection.data_dir().join("kek"));
            let id = create_file(&kek_file, &new_file)?;
            git_ignore::exclude_file(&new_file);
            let path = new_file.display();
            output.advise(
                [format!(
                    "created key {id} in {path}; back up this file, and then run {install}"
                )],
                [json!({ "id": id, "kek_file": path.to_string() })],
            )
        }
        Command::Install(args) => install(args, backend.require_writer(alternative)?, output).await,
        Command::EndWindow(args) => end_window(args, backend, output).await,
    }
}

async fn status(mut source: KeySource, output: &mut Output) -> anyhow::Result<()> {
    let keys = source.keys().await?;
    let row = |key: &pb::KekInfo| {
        vec![
            key.id.clone(),
            key.stream_count.to_string(),
            key_state(key).to_owned(),
        ]
    };
    let rows: Vec<_> = keys.iter().map(row).collect();
    let lines = format_table(1, &["KEY", "STREAMS", "STATE"], &rows);
    let waiting = keys.iter().filter(|key| key_state(key) == "waiting");
    let notes = waiting.map(|key| format!("key {} is waiting: {}", key.id, key.waiting));
    let active = keys.iter().find(|key| key.active);
    let progress = active.and_then(|key| {
        Some(format!(
            "rotation to key {}: {}",
            key.id,
            pending_step(&key.id, &keys)?
        ))
    });
    let notes = notes
        .chain(progress)
        .chain(keys.iter().filter_map(needed_until));
    output.advise(lines.into_iter().chain(notes), keys.iter().map(to_json))
}

async fn install(
    args: InstallArgs,
    connection: connection::Args,
    output: &mut Output,
) -> anyhow::Result<()> {
    let InstallArgs { new_file, kek_file } = args;
    let kek_file = kek_file.unwrap_or_else(|| connection.data_dir().join("kek"));
    // Check first that the Writer uses this file, to avoid modifying the wrong one.
    let mut admin = connection.target()?.admin().await?;
    let replica = admin.leader_info().await?;
    let is_replicated = !replica.peers.is_empty();
    check_file(&kek_file, &mut admin).await?;
    let id = install_file(&kek_file, &new_file)?;
    let path = kek_file.display();
    // The replicas of `pyramid dev` share one key file.
    if is_replicated && !matches!(admin.caller(), CallerIdentity::Dev { .. }) {
        print_notice(&format!(
            "copy {path} to every replica; the rotation starts once all running replicas have it"
        ));
    }
    let json = json!({ "id": id, "kek_file": path.to_string() });
    let installed = format!("installed key {id} in {path}");
    let mut source = KeySource::Writer(Box::new(admin));
    let keys = wait(&mut source, &installed, |keys| pending_step(&id, keys)).await?;
    let mut parts = vec![installed, "it protects all new records".to_owned()];
    parts.extend(keys.iter().filter_map(needed_until));
    output.advise([parts.join("; ")], [json])
}

async fn end_window(
    args: EndWindowArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let EndWindowArgs {
        yes,
        no_rotation,
        object,
    } = args;
    let mut source = KeySource::open(backend, object).await?;
    check_rotation(&source.keys().await?, no_rotation)?;
    if !yes {
        confirm("End the recovery window? No export can read an earlier time afterwards.").await?;
    }
    source.end_window().await?;
    let ended = "ended the recovery window";
    let keys = wait(&mut source, ended, |keys| {
        let key = keys.iter().find(|key| key_state(key) == "retiring")?;
        needed_until(key)
    });
    let keys = keys.await?;
    let unused: Vec<_> = keys
        .iter()
        .filter(|key| key.unused)
        .map(|key| key.id.as_str())
        .collect();
    let mut parts = vec![ended.to_owned()];
    parts.extend(unused.iter().map(|id| format!("key {id} is unused")));
    // A key that was added while an older one was retiring may have missed this end.
    let active = keys.iter().find(|key| key.active);
    parts.extend(active.map(|key| format!("key {} stays in use", key.id)));
    output.advise([parts.join("; ")], [json!({ "unused_keys": unused })])
}

/// Checks that the rotation has started, because an end of the window does not cover a later one.
/// The Writer does not list a new key until it has reloaded its key file or Secret.
fn check_rotation(keys: &[pb::KekInfo], no_rotation: bool) -> anyhow::Result<()> {
    if let Some(key) = keys
        .iter()
        .find(|key| keys.len() > 1 && key_state(key) == "waiting")
    {
        bail!("key {} is not in use yet: {}", key.id, key.waiting);
    }
    ensure!(
        no_rotation || keys.iter().any(|key| key_state(key) == "retiring"),
        "no key is retiring, so nothing was changed; wait until `pyramid keys status` lists the \
         new key as active, or pass --no-rotation to only erase deleted records early"
    );
    Ok(())
}

/// Polls the keys until nothing is `pending`, and returns them. `done` describes what the command has
/// already changed.
async fn wait(
    source: &mut KeySource,
    done: &str,
    pending: impl Fn(&[pb::KekInfo]) -> Option<String>,
) -> anyhow::Result<Vec<pb::KekInfo>> {
    let mut notice_at = Instant::now() + NOTICE_DELAY;
    let mut last_notice = String::new();
    loop {
        let keys = source
            .keys()
            .await
            .with_context(|| format!("{done}; track the rotation with `pyramid keys status`"))?;
        let Some(step) = pending(&keys) else {
            return Ok(keys);
        };
        if Instant::now() >= notice_at && step != last_notice {
            print_notice(&format!(
                "{done}; {step}; Ctrl-C does not stop the rotation"
            ));
            notice_at = Instant::now() + NOTICE_DELAY;
            last_notice = step;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the Writer uses this key file, allowing a few seconds for it to reload a change.
async fn check_file(kek_file: &Path, admin: &mut AdminConnection) -> anyhow::Result<()> {
    let deadline = Instant::now() + NOTICE_DELAY;
    loop {
        let file = KeyFile::read(&InputFile::Path(kek_file.to_owned()))?.keks;
        let loaded = fetch_keys(admin).await?;
        let file: Vec<_> = file.ids().collect();
        let loaded: Vec<_> = loaded.iter().map(|key| key.id.as_str()).collect();
        if file == loaded {
            return Ok(());
        }
        let path = kek_file.display();
        ensure!(
            file.starts_with(&loaded),
            "{path} is not this Writer's key file: the key ids differ; pass the Writer's key file \
             with --kek-file"
        );
        ensure!(
            Instant::now() < deadline,
            "the Writer has not loaded the newest key in {path} yet; {NOT_LOADED_ADVICE}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes what the rotation to key `id` is waiting for, or returns `None` if all streams have a
/// new key generation.
fn pending_step(id: &str, keys: &[pb::KekInfo]) -> Option<String> {
    // Another rotation may have added a newer key since.
    let Some(older) = keys
        .iter()
        .position(|key| key.id == id)
        .and_then(|at| keys.get(..at))
    else {
        return Some(format!(
            "waiting for the Writer to load the new key; {NOT_LOADED_ADVICE}"
        ));
    };
    if let Some(key) = keys
        .last()
        .filter(|key| key.id == id && !key.waiting.is_empty())
    {
        return Some(format!("waiting to use it: {}", key.waiting));
    }
    let count = |keys: &[pb::KekInfo]| keys.iter().map(|key| key.stream_count).sum::<u64>();
    let left = count(older);
    let all = pluralize(count(keys), "stream");
    (left > 0).then(|| format!("waiting for {left} of {all} to get a new key generation"))
}

fn needed_until(key: &pb::KekInfo) -> Option<String> {
    let id = &key.id;
    match key.needed_until_ms.map(format_time) {
        Some(until) => Some(format!("key {id} is needed until about {until}")),
        None => (key_state(key) == "retiring").then(|| {
            format!("key {id} stays in use while `pyramid verify` reports an abandoned epoch")
        }),
    }
}

async fn fetch_keys(admin: &mut AdminConnection) -> anyhow::Result<Vec<pb::KekInfo>> {
    let info = admin.leader_info().await?;
    ensure!(
        !info.keks.is_empty(),
        "this version of the Writer does not report its keys"
    );
    Ok(info.keks)
}

fn key_state(key: &pb::KekInfo) -> &'static str {
    if key.active {
        "active"
    } else if key.unused {
        "unused"
    } else if key.waiting.is_empty() {
        "retiring"
    } else {
        "waiting"
    }
}

fn to_json(key: &pb::KekInfo) -> Value {
    let waiting = Some(&key.waiting).filter(|reason| !reason.is_empty());
    json!({
        "id": key.id,
        "stream_count": key.stream_count,
        "state": key_state(key),
        "waiting": waiting,
        "needed_until_time_ms": key.needed_until_ms,
    })
}

fn read_key_file(file: &InputFile) -> anyhow::Result<(Keks, String)> {
    let advice = || {
        format!(
            "{file} is a directory, probably a mounted Secret; add the key to the Secret instead"
        )
    };
    ensure!(!file.path().is_some_and(Path::is_dir), advice());
    let KeyFile { keks, text } = KeyFile::read(file)?;
    Ok((keks, text.with_context(advice)?))
}

/// Creates `new_file` with the keys of `path` and a random one. Returns the id of that key.
fn create_file(path: &Path, new_file: &Path) -> anyhow::Result<String> {
    let (_, text) = read_key_file(&InputFile::Path(path.to_owned()))?;
    let id = new_id();
    let generated = Keks::generate(&id, &SystemEntropy);
    let line = generated
        .lines()
        .last()
        .context("the generated key file is empty")?;
    let created = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(new_file);
    let written = created.and_then(|mut file| {
        writeln!(file, "{}\n{line}", text.trim_end()).and_then(|()| file.sync_all())
    });
    written.with_context(|| format!("create {}", new_file.display()))?;
    Ok(id)
}

/// Gives the key file the content of `new_file`, and returns the id of its last key. The update is
/// atomic and preserves the file's owner. It follows symbolic links, and refuses a file with several
/// hard links.
fn install_file(path: &Path, new_file: &InputFile) -> anyhow::Result<String> {
    let (new_keks, text) = read_key_file(new_file)?;
    let path = &dev_dir::follow_links(path).with_context(|| format!("read {}", path.display()))?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    // Without the lock, concurrent rotations would overwrite each other's key.
    let locked = File::open(dir).and_then(|dir| dir.lock().map(|()| dir));
    let locked = locked.with_context(|| format!("lock {}", dir.display()))?;
    let (keks, _) = read_key_file(&InputFile::Path(path.to_owned()))?;
    ensure!(
        fingerprints(&new_keks).starts_with(&fingerprints(&keks)),
        "{new_file} does not start with the keys of {}; run `pyramid keys create` again",
        path.display()
    );
    let links = fs::metadata(path)
        .with_context(|| format!("read {}", path.display()))?
        .nlink();
    ensure!(
        links == 1,
        "{} has {links} hard links, and only this one would get the new key; replace the others \
         with symbolic links or copies",
        path.display()
    );
    let new = path.with_extension(format!("new-{:016x}", SystemEntropy.u64()));
    let written = write_with_ownership(path, &new, &text).and_then(|()| fs::rename(&new, path));
    if written.is_err() {
        // A leftover file is harmless, because its key has never been used.
        _ = fs::remove_file(&new);
    }
    // The Writer will soon wrap stream keys with the new key, so it must survive a power loss.
    written
        .and_then(|()| locked.sync_all())
        .with_context(|| format!("write {}", path.display()))?;
    Ok(new_keks.newest_id().to_owned())
}

fn fingerprints(keks: &Keks) -> Vec<(&str, Option<[u8; FINGERPRINT_LEN]>)> {
    keks.ids().map(|id| (id, keks.fingerprint(id))).collect()
}

/// Returns a random id. Ids must never be reused, because a backup may still need a removed key.
fn new_id() -> String {
    format!("kek-{:016x}", SystemEntropy.u64())
}

/// Writes `new` with the same owner and permissions as `old`.
fn write_with_ownership(old: &Path, new: &Path, text: &str) -> io::Result<()> {
    let original = fs::metadata(old)?;
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(new)?;
    let has_same_owner =
        file.metadata()?.uid() == original.uid() && file.metadata()?.gid() == original.gid();
    if !has_same_owner {
        fchown(&file, Some(original.uid()), Some(original.gid()))?;
    }
    file.set_permissions(original.permissions())?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    /// Returns the owner, group and mode of a file.
    fn ownership(path: &Path) -> (u32, u32, u32) {
        let file = fs::metadata(path).unwrap();
        (file.uid(), file.gid(), file.mode())
    }

    /// Creates a key and installs it.
    fn add_key(path: &Path) -> anyhow::Result<String> {
        let dir = tempfile::tempdir()?;
        let new_file = dir.path().join("new");
        create_file(path, &new_file)?;
        install_file(path, &InputFile::Path(new_file))
    }

    #[test]
    fn rotation_waits_until_all_streams_have_the_new_key() {
        let key = |id: &str, stream_count| pb::KekInfo {
            id: id.into(),
            stream_count,
            ..Default::default()
        };
        let old = key("a", 3);
        let new = key("b", 7);
        let pending = |keys: &[pb::KekInfo]| pending_step("b", keys).unwrap_or_default();
        assert!(
            pending(std::slice::from_ref(&old))
                .contains("to load the new key; if this persists, check that --kek-file")
        );
        assert!(pending(&[old, new.clone()]).starts_with("waiting for 3 of 10 streams"));
        assert_eq!(pending_step("b", &[key("a", 0), new]), None);
    }

    #[test]
    fn window_ends_only_during_a_rotation_or_with_the_flag() {
        let retiring = pb::KekInfo::default();
        let active = pb::KekInfo {
            active: true,
            ..Default::default()
        };
        let unused = pb::KekInfo {
            unused: true,
            ..Default::default()
        };
        let waiting = pb::KekInfo {
            waiting: "a replica lacks it".into(),
            ..Default::default()
        };
        for (keys, expected) in [
            (vec![active.clone()], [false, true]),
            (vec![unused, active.clone()], [false, true]),
            (vec![retiring.clone(), active.clone()], [true, true]),
            (vec![retiring, active, waiting], [false, false]),
        ] {
            let allowed = [false, true].map(|flag| check_rotation(&keys, flag).is_ok());
            assert_eq!(allowed, expected, "{keys:?}");
        }
    }

    #[test]
    fn new_key_is_appended_to_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kek");
        fs::write(&path, Keks::generate("first", &SystemEntropy).trim_end()).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let before = ownership(&path);
        for _ in 0..2 {
            let before = Keks::load(&path).unwrap();
            let added = add_key(&path).unwrap();
            let keks = Keks::load(&path).unwrap();
            assert_eq!(keks.newest_id(), added);
            assert!(keks.ids().take(before.ids().count()).eq(before.ids()));
        }
        assert_eq!(ownership(&path), before);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn file_that_lacks_an_installed_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let [path, first, second, other] = ["kek", "1", "2", "3"].map(|it| dir.path().join(it));
        fs::write(&path, Keks::generate("first", &SystemEntropy)).unwrap();
        fs::write(&other, Keks::generate("first", &SystemEntropy)).unwrap();
        let install = |new_file: &Path| install_file(&path, &InputFile::Path(new_file.to_owned()));
        let [id, _] = [&first, &second].map(|it| create_file(&path, it).unwrap());
        assert_eq!(Keks::load(&path).unwrap().newest_id(), "first");
        assert!(
            create_file(&path, &first).is_err(),
            "a backed up key is never overwritten"
        );
        assert!(install(&other).is_err(), "the id has other material");
        for _ in 0..2 {
            assert_eq!(install(&first).unwrap(), id);
        }
        let error = install(&second).unwrap_err().to_string();
        assert!(error.contains("does not start with the keys of"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), fs::read(&first).unwrap());
    }

    #[test]
    fn key_is_added_to_the_target_of_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second, target] =
            ["kek", "vault/link", "vault/kek"].map(|it| dir.path().join(it));
        fs::create_dir(dir.path().join("vault")).unwrap();
        fs::write(&target, Keks::generate("first", &SystemEntropy)).unwrap();
        symlink("vault/link", &first).unwrap();
        symlink("../vault/kek", &second).unwrap();
        let added = add_key(&first).unwrap();
        assert_eq!(Keks::load(&target).unwrap().newest_id(), added);
        assert!(first.is_symlink() && second.is_symlink());
    }

    #[test]
    fn key_file_with_a_hard_link_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kek");
        fs::write(&path, Keks::generate("first", &SystemEntropy)).unwrap();
        fs::hard_link(&path, dir.path().join("backup")).unwrap();
        let error = add_key(&path).unwrap_err().to_string();
        assert!(error.contains("has 2 hard links"), "{error}");
        assert_eq!(Keks::load(&path).unwrap().newest_id(), "first");
    }
}
