//! `pyramid keys`: shows and rotates the key-encryption keys of a Writer.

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
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::admin::{AdminConnection, CallerIdentity};
use crate::output::{Output, format_table, pluralize, print_notice};
use crate::{connection, dev_dir};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait before printing the reason for a delay. The Writer reloads its key file within
/// this time.
const NOTICE_DELAY: Duration = Duration::from_secs(8);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    connection: connection::Args,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the Writer's keys, whether they are still in use, and the progress of a rotation.
    Status(StatusArgs),
    /// Add a new key to the Writer's key file and give every stream a new key generation.
    Rotate(RotateArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid keys status

A new key is waiting until all running replicas have the same key material under its id.

STREAMS counts the streams whose key is wrapped with that key. Once a retiring key has none, it
cannot decrypt any record that is appended from then on.

A key is unused when nothing in the object store is encrypted with it. Remove it from the key
file once no backup depends on it, or at once if it has leaked. During a rotation, all older keys
are retiring.")]
struct StatusArgs {}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid keys rotate
  pyramid keys rotate --no-wait                # Track progress with `pyramid keys status`

The Writer picks up the new key within seconds. It then adds a generation to every stream key,
which protects all later chunks, and replaces the key objects and snapshots in the object store.
When the rotation is complete, nothing in the object store depends on the older keys.

Existing chunks are not rewritten. An old key and a copy of an old key object still decrypt them.")]
struct RotateArgs {
    /// Local path of the Writer's key file. Default: the key file of `pyramid dev`.
    #[arg(long, env = "PYRAMID_KEK_FILE", value_name = "FILE")]
    kek_file: Option<PathBuf>,

    /// Return immediately instead of waiting for the rotation to complete.
    #[arg(long)]
    no_wait: bool,
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { connection, command } = args;
    let connection = connection.require_writer(
        "the Writer's keys are stored in a Secret; to rotate them, add a key under the next unused \
         number with `kubectl patch secret`",
    )?;
    match command {
        Command::Status(StatusArgs {}) => status(connection, output).await,
        Command::Rotate(args) => rotate(args, connection, output).await,
    }
}

async fn status(connection: connection::Args, output: &mut Output) -> anyhow::Result<()> {
    let keys = fetch_keys(&mut connection.target()?.admin().await?).await?;
    let row = |key: &pb::KekInfo| {
        vec![key.id.clone(), key.stream_count.to_string(), key_state(key).to_owned()]
    };
    let rows: Vec<_> = keys.iter().map(row).collect();
    let lines = format_table(1, &["KEY", "STREAMS", "STATE"], &rows);
    let waiting = keys.iter().filter(|key| key_state(key) == "waiting");
    let notes = waiting.map(|key| format!("key {} is waiting: {}", key.id, key.waiting));
    let progress = keys.iter().find(|key| key.active).and_then(|key| {
        Some(format!("rotation to key {}: {}", key.id, pending_step(&key.id, &keys)?))
    });
    output.print_all(lines.into_iter().chain(notes).chain(progress), keys.iter().map(to_json))
}

async fn rotate(
    args: RotateArgs,
    connection: connection::Args,
    output: &mut Output,
) -> anyhow::Result<()> {
    let RotateArgs { kek_file, no_wait } = args;
    let kek_file = kek_file.unwrap_or_else(|| connection.data_dir().join("kek"));
    // Check first that the Writer uses this file, to avoid modifying the wrong one.
    let mut admin = connection.target()?.admin().await?;
    let replica = admin.leader_info().await?;
    let is_replicated = !replica.peers.is_empty();
    check_file(&kek_file, &mut admin).await?;
    let id = add_key(&kek_file)?;
    let path = kek_file.display();
    // The replicas of `pyramid dev` share one key file.
    if is_replicated && !matches!(admin.caller(), CallerIdentity::Dev { .. }) {
        print_notice(&format!(
            "copy {path} to every replica; the rotation starts once all running replicas have it"
        ));
    }
    let json = json!({ "key": id, "kek_file": path.to_string() });
    if no_wait {
        return output.print(
            &format!("added key {id} to {path}; track the rotation with `pyramid keys status`"),
            &json,
        );
    }
    let start = Instant::now();
    let mut last_notice = String::new();
    loop {
        let keys = fetch_keys(&mut admin).await.with_context(|| {
            format!("added key {id} to {path}; track the rotation with `pyramid keys status`")
        })?;
        let pending = pending_step(&id, &keys);
        let Some(pending) = pending else { break };
        if start.elapsed() >= NOTICE_DELAY && pending != last_notice {
            print_notice(&format!("added key {id}; {pending}; Ctrl-C does not stop the rotation"));
            last_notice = pending;
        }
        sleep(POLL_INTERVAL).await;
    }
    output.print(
        &format!(
            "added key {id} to {path}; rotation is complete, and the older keys are no longer in \
             use; back up the key file"
        ),
        &json,
    )
}

/// Checks that the Writer uses this key file, allowing a few seconds for it to reload a change.
async fn check_file(kek_file: &Path, admin: &mut AdminConnection) -> anyhow::Result<()> {
    let deadline = Instant::now() + NOTICE_DELAY;
    loop {
        let (file, loaded) = (Keks::load(kek_file)?, fetch_keys(admin).await?);
        let (file, loaded): (Vec<_>, Vec<_>) =
            (file.ids().collect(), loaded.iter().map(|key| key.id.as_str()).collect());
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
            "the Writer has not loaded the newest key in {path} yet; if this persists, check the \
             Writer's log"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes what the rotation to key `id` is waiting for, or returns `None` if it is complete.
fn pending_step(id: &str, keys: &[pb::KekInfo]) -> Option<String> {
    // Another rotation may have added a newer key since.
    let Some(older) = keys.iter().position(|key| key.id == id).and_then(|at| keys.get(..at)) else {
        return Some(
            "waiting for the Writer to load the new key; if this persists, check the Writer's log"
                .to_owned(),
        );
    };
    if let Some(key) = keys.last().filter(|key| key.id == id && !key.waiting.is_empty()) {
        return Some(format!("waiting to use it: {}", key.waiting));
    }
    if older.iter().all(|key| key.unused) {
        return None;
    }
    let count = |keys: &[pb::KekInfo]| keys.iter().map(|key| key.stream_count).sum::<u64>();
    Some(match count(older) {
        0 => "all streams have a new key generation; waiting for old key objects, old snapshots \
              and the objects of deleted streams to be removed, which can take 10 minutes"
            .to_owned(),
        left => format!(
            "waiting for {left} of {} to get a new key generation",
            pluralize(count(keys), "stream")
        ),
    })
}

async fn fetch_keys(admin: &mut AdminConnection) -> anyhow::Result<Vec<pb::KekInfo>> {
    let info = admin.leader_info().await?;
    ensure!(!info.keks.is_empty(), "this version of the Writer does not report its keys");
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
    json!({ "key": key.id, "stream_count": key.stream_count, "state": key_state(key), "waiting": waiting })
}

/// Appends a random key to the file and returns its id. The update is atomic and preserves the
/// file's owner. It follows symbolic links, and refuses a file with several hard links.
fn add_key(path: &Path) -> anyhow::Result<String> {
    if path.is_dir() {
        bail!(
            "{} is a directory, probably a mounted Secret; add the key to the Secret instead",
            path.display()
        );
    }
    let path = &dev_dir::follow_links(path).with_context(|| format!("read {}", path.display()))?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    // Without the lock, concurrent rotations would overwrite each other's key.
    let locked = File::open(dir).and_then(|dir| dir.lock().map(|()| dir));
    let locked = locked.with_context(|| format!("lock {}", dir.display()))?;
    Keks::load(path)?;
    let links = fs::metadata(path).with_context(|| format!("read {}", path.display()))?.nlink();
    ensure!(
        links == 1,
        "{} has {links} hard links, and only this one would get the new key; replace the others \
         with symbolic links or copies",
        path.display()
    );
    let id = new_id();
    let generated = Keks::generate(&id, &SystemEntropy);
    let line = generated.lines().last().context("the generated key file is empty")?;
    let mut text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text.push_str(line);
    text.push('\n');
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
    Ok(id)
}

/// Returns a random id. Ids must never be reused, because a backup may still need a removed key.
fn new_id() -> String {
    format!("kek-{:016x}", SystemEntropy.u64())
}

/// Writes `new` with the same owner and permissions as `old`.
fn write_with_ownership(old: &Path, new: &Path, text: &str) -> io::Result<()> {
    let original = fs::metadata(old)?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(new)?;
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
    use std::collections::BTreeSet;
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::thread;

    use super::*;

    /// Returns the owner, group and mode of a file.
    fn ownership(path: &Path) -> (u32, u32, u32) {
        let file = fs::metadata(path).unwrap();
        (file.uid(), file.gid(), file.mode())
    }

    #[test]
    fn rotation_waits_until_older_keys_are_unused() {
        let key = |id: &str, stream_count, unused| pb::KekInfo {
            id: id.into(),
            stream_count,
            unused,
            ..Default::default()
        };
        let (old, new) = (key("a", 3, false), key("b", 7, false));
        let pending = |keys: &[pb::KekInfo]| pending_step("b", keys).unwrap_or_default();
        assert!(
            pending(std::slice::from_ref(&old))
                .starts_with("waiting for the Writer to load the new key")
        );
        assert!(pending(&[old, new.clone()]).starts_with("waiting for 3 of 10 streams"));
        assert!(pending(&[key("a", 0, false), new.clone()]).starts_with("all streams have"));
        assert_eq!(pending_step("b", &[key("a", 0, true), new]), None);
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
    fn concurrent_rotations_each_add_a_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kek");
        fs::write(&path, Keks::generate("first", &SystemEntropy)).unwrap();
        let add = || add_key(&path).unwrap();
        let added: BTreeSet<String> = thread::scope(|scope| {
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(add)).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        let keks = Keks::load(&path).unwrap();
        assert_eq!(keks.ids().skip(1).map(ToOwned::to_owned).collect::<BTreeSet<_>>(), added);
        assert_eq!((keks.ids().count(), added.len()), (9, 8));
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
