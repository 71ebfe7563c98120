//! `pyramid keys`: the key-encryption keys of a Writer.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Entropy, SystemEntropy};
use pyramid_storage::Keks;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::admin::{Admin, refused};
use crate::connection;
use crate::output::{Format, Output, remark, table};

/// How often the Writer is asked how far it is.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long people wait without being told for what.
const PATIENCE: Duration = Duration::from_secs(8);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    connection: connection::Args,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the keys that a Writer has, and what needs them.
    Status(StatusArgs),
    /// Add a key to the Writer's key file, and bring everything under it.
    Rotate(RotateArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  pyramid keys status

A key that is unused opens nothing in the object store any more. Take it out of the key file when no
backup needs it.")]
struct StatusArgs {}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid keys rotate
  pyramid keys rotate --no-wait                then look at `pyramid keys status`

The Writer takes the new key into use within some seconds. Then it wraps the key of every stream anew,
and replaces key objects and snapshots in the object store; chunks stay as they are, their keys are
under those of the streams. With this done the older keys open nothing there any more.")]
struct RotateArgs {
    /// The key file of the Writer, on this machine. Default: that of `pyramid dev`.
    #[arg(long, value_name = "FILE")]
    kek_file: Option<PathBuf>,

    /// Do not wait until the older keys are unused.
    #[arg(long)]
    no_wait: bool,
}

/// Does what was asked.
///
/// # Errors
///
/// The Writer cannot be reached, or the key file not be changed.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { connection, command } = args;
    let connection = connection.of_a_writer(
        "the keys of a Writer are in a Secret, and `kubectl patch` adds one; see \"Rotating keys\" in \
         docs/configuration.md",
    )?;
    match command {
        Command::Status(StatusArgs {}) => status(connection, output).await,
        Command::Rotate(args) => rotate(args, connection, output).await,
    }
}

async fn status(connection: connection::Args, output: &mut Output) -> anyhow::Result<()> {
    let keys = keys(&mut connection.admin().await?).await?;
    match output.format() {
        Format::Json => keys.iter().try_for_each(|key| output.json(&to_json(key, &keys)))?,
        Format::Text => {
            let rows: Vec<_> = keys
                .iter()
                .map(|key| {
                    vec![
                        key.id.clone(),
                        key.stream_count.to_string(),
                        use_of(key, &keys).to_owned(),
                    ]
                })
                .collect();
            table(1, &["KEY", "STREAMS", "USE"], &rows)
                .iter()
                .try_for_each(|line| output.line(line))?;
        }
    }
    output.flush()
}

async fn rotate(
    args: RotateArgs,
    connection: connection::Args,
    output: &mut Output,
) -> anyhow::Result<()> {
    let RotateArgs { kek_file, no_wait } = args;
    let kek_file = kek_file.unwrap_or_else(|| connection.data_dir().join("kek"));
    // Whoever has no Writer that uses the file has named the wrong one.
    let mut admin = connection.admin().await?;
    check_file(&kek_file, &mut admin).await?;
    let id = add_key(&kek_file)?;
    let path = kek_file.display();
    let json = json!({ "key": id, "kek_file": path.to_string() });
    if no_wait {
        return output.say(
            &format!("added the key {id} to {path}; `pyramid keys status` says when it is in use"),
            &json,
        );
    }
    let begin = Instant::now();
    let mut told = String::new();
    loop {
        let keys = keys(&mut admin).await.with_context(|| {
            format!("the key {id} is added to {path}; `pyramid keys status` says when it is in use")
        })?;
        let waits = waits_for(&id, &keys);
        let Some(waits) = waits else { break };
        if begin.elapsed() >= PATIENCE && waits != told {
            remark(&format!("the key {id} is added; {waits}"));
            told = waits;
        }
        sleep(LOOK_EVERY).await;
    }
    output.say(
        &format!(
            "added the key {id} to {path}; everything in the object store is under it or a newer one, \
             and the older keys open nothing there any more"
        ),
        &json,
    )
}

/// Whether the Writer uses this key file. One that was just changed it reads some seconds later.
async fn check_file(kek_file: &Path, admin: &mut Admin) -> anyhow::Result<()> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let (file, held) = (Keks::load(kek_file)?, keys(admin).await?);
        let (file, held): (Vec<_>, Vec<_>) =
            (file.ids().collect(), held.iter().map(|key| key.id.as_str()).collect());
        if file == held {
            return Ok(());
        }
        let path = kek_file.display();
        ensure!(
            file.starts_with(&held),
            "{path} is not the key file of this Writer: the keys in it have other names; give --kek-file"
        );
        ensure!(
            Instant::now() < deadline,
            "the Writer has not read the newest key in {path} yet; its log says why, if it stays so"
        );
        sleep(LOOK_EVERY).await;
    }
}

/// What a rotation to the key `id` still waits for. Nothing: it is done.
fn waits_for(id: &str, keys: &[pb::KekInfo]) -> Option<String> {
    // Somebody else may have added another one behind it.
    let Some(older) = keys.iter().position(|key| key.id == id).and_then(|at| keys.get(..at)) else {
        return Some(
            "the Writer has not taken it into use yet; if it stays so, its log says why".to_owned(),
        );
    };
    if older.iter().all(|key| key.unused) {
        return None;
    }
    let streams = older.iter().map(|key| key.stream_count).max().unwrap_or(0);
    Some(match streams {
        0 => {
            "older keys still open snapshots, or what is left of deleted streams: that takes some \
              minutes. Ctrl-C ends only the waiting"
                .to_owned()
        }
        _ => format!("the keys of {streams} streams are still under older ones"),
    })
}

async fn keys(admin: &mut Admin) -> anyhow::Result<Vec<pb::KekInfo>> {
    let info = admin.calls.get_info(pb::GetInfoRequest {}).await.map_err(refused)?.into_inner();
    ensure!(
        !info.keks.is_empty(),
        "this Writer does not say which keys it has; it is an older one"
    );
    Ok(info.keks)
}

fn use_of(key: &pb::KekInfo, all: &[pb::KekInfo]) -> &'static str {
    if all.last() == Some(key) {
        "wraps"
    } else if key.unused {
        "unused"
    } else {
        "is being replaced"
    }
}

fn to_json(key: &pb::KekInfo, all: &[pb::KekInfo]) -> Value {
    json!({ "key": key.id, "stream_count": key.stream_count, "use": use_of(key, all) })
}

/// Adds a random key behind the others, and returns its name. The file is there as it was or with the
/// key, never half of it, and still belongs to who had it.
fn add_key(path: &Path) -> anyhow::Result<String> {
    if path.is_dir() {
        bail!(
            "{} is a directory, as Kubernetes mounts a Secret; add the key to the Secret, see \
             docs/configuration.md",
            path.display()
        );
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or(Path::new("."));
    // Two at a time would write over each other's key.
    let locked = File::open(folder).and_then(|folder| folder.lock().map(|()| folder));
    let locked = locked.with_context(|| format!("lock {}", folder.display()))?;
    Keks::load(path)?;
    let id = new_id();
    let generated = Keks::generate(&id, &SystemEntropy);
    let line = generated.lines().last().context("a generated key file has a key")?;
    let mut text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text.push_str(line);
    text.push('\n');
    let new = path.with_extension(format!("new-{:016x}", SystemEntropy.u64()));
    let written = write_like(path, &new, &text).and_then(|()| fs::rename(&new, path));
    if written.is_err() {
        // What stays is a key that nothing was wrapped with.
        _ = fs::remove_file(&new);
    }
    // Streams are soon under the new key: it must still be there after a power cut.
    written
        .and_then(|()| locked.sync_all())
        .with_context(|| format!("write {}", path.display()))?;
    Ok(id)
}

/// One that no key has had: a copy of the object store may still need one that was taken out.
fn new_id() -> String {
    format!("kek-{:016x}", SystemEntropy.u64())
}

/// Writes a file with the owner and the rights of another.
fn write_like(old: &Path, new: &Path, text: &str) -> io::Result<()> {
    let like = fs::metadata(old)?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(new)?;
    let is_ours = file.metadata()?.uid() == like.uid() && file.metadata()?.gid() == like.gid();
    if !is_ours {
        fchown(&file, Some(like.uid()), Some(like.gid()))?;
    }
    file.set_permissions(like.permissions())?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;
    use std::thread;

    use super::*;

    /// Whose it is, and who may use it.
    fn rights(path: &Path) -> (u32, u32, u32) {
        let file = fs::metadata(path).unwrap();
        (file.uid(), file.gid(), file.mode())
    }

    #[test]
    fn a_rotation_waits_until_the_new_key_is_in_use_and_the_older_ones_are_not() {
        let key =
            |id: &str, stream_count, unused| pb::KekInfo { id: id.into(), stream_count, unused };
        let (old, new) = (key("a", 3, false), key("b", 0, false));
        let waits = |keys: &[pb::KekInfo]| waits_for("b", keys).unwrap_or_default();
        assert!(waits(std::slice::from_ref(&old)).starts_with("the Writer has not taken it"));
        assert!(waits(&[old, new.clone()]).starts_with("the keys of 3 streams are still"));
        assert!(waits(&[key("a", 0, false), new.clone()]).starts_with("older keys still open"));
        assert_eq!(waits_for("b", &[key("a", 0, true), new]), None);
    }

    #[test]
    fn a_key_is_added_behind_the_others() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("kek");
        fs::write(&path, Keks::generate("first", &SystemEntropy).trim_end()).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let before = rights(&path);
        for _ in 0..2 {
            let before = Keks::load(&path).unwrap();
            let added = add_key(&path).unwrap();
            let keks = Keks::load(&path).unwrap();
            assert_eq!(keks.newest_id(), added);
            assert!(keks.ids().take(before.ids().count()).eq(before.ids()));
        }
        assert_eq!(rights(&path), before);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn of_many_who_add_a_key_at_once_each_adds_his_own() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("kek");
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
}
