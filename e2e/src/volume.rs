//! A disk of its own for a program, which a test can fill and cut from its power.
//!
//! It is an ext4 image on a loop device. Its mount lies in a mount namespace of its own, which a
//! small shell keeps until its standard input ends. So no other process of the machine can hold the
//! mount, which would keep a file system alive that has lost its power; and nothing is left behind
//! with the process that made it, also if that one panics or is killed.
//!
//! Power is cut by the ioctl `EXT4_IOC_SHUTDOWN`, without a flush of the journal: what was synced is
//! there after the next mount, all else is gone. The kernel can still report an earlier sync as
//! done after the cut, which no real disk could. So what writes there must stand still before:
//! see [`Process::pause`](crate::process::Process::pause).

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use anyhow::{Context, ensure};

use crate::process::{Recipe, run, tell};

/// Keeps the namespace, of which `$1` is the mounted place. At its end no process is left in it, and
/// nothing is mounted; the device goes with the mount.
const KEEPER: &str = r#"
trap '' INT TERM
echo ready
while read -r line; do :; done
namespace=$(readlink /proc/self/ns/mnt)
for process in /proc/[0-9]*; do
    id=${process#/proc/}
    [ "$id" = $$ ] || [ "$(readlink "$process/ns/mnt")" != "$namespace" ] || kill -9 "$id"
done 2>/dev/null
tries=6000
while mountpoint -q "$1" && ! umount "$1" 2>/dev/null && [ $tries -gt 0 ]; do
    tries=$((tries - 1))
    sleep 0.1
done
! mountpoint -q "$1"
"#;

/// `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`, on the file system of a directory.
const CUT: &str = "import fcntl, os, struct, sys\n\
                   place = os.open(sys.argv[1], os.O_RDONLY)\n\
                   fcntl.ioctl(place, 0x8004587D, struct.pack('I', 2))\n";

/// Written and not synced before a cut: if it is there afterwards, nothing was lost.
const UNSYNCED: &str = "unsynced";

/// What takes the room.
const BALLAST: &str = "ballast";

/// Pieces in which the room is taken, the last one so small that none is left. Unit: bytes.
const PIECES: [usize; 3] = [1 << 20, 4 << 10, 1];

/// The disk. It is gone when this is dropped, with all processes that run on it.
#[derive(Debug)]
pub struct Volume {
    image: PathBuf,
    /// Where programs find it that run on it.
    place: PathBuf,
    keeper: Child,
    /// `None` once the keeper was told to end.
    input: Option<ChildStdin>,
}

impl Volume {
    /// Makes a disk of this size, as a new file, and mounts it at a new directory.
    ///
    /// # Errors
    /// The user is not root, or the machine has no loop device left.
    pub async fn new(image: &Path, place: &Path, bytes: u64) -> anyhow::Result<Self> {
        let user = std::fs::metadata("/proc/self")?.uid();
        ensure!(user == 0, "only root can mount a disk; run this suite as root");
        File::create_new(image)?.set_len(bytes)?;
        std::fs::create_dir(place)?;
        // Nothing is set aside for root, which programs of this suite are.
        let make = ["-q", "-F", "-b", "4096", "-m", "0"].map(str::to_owned);
        run("mkfs.ext4", &[&make[..], &[text(image)]].concat())
            .await
            .context("make a file system (on Debian: apt-get install e2fsprogs)")?;
        let mut keeper = Command::new("unshare")
            // What the machine unmounts is unmounted here, too; what is mounted here stays here.
            .args(["--mount", "--propagation", "slave", "sh", "-c", KEEPER, "keeper"])
            .arg(place)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("start unshare (on Debian: apt-get install util-linux)")?;
        let input = keeper.stdin.take();
        let output = keeper.stdout.take().context("standard output is a pipe")?;
        let volume = Self { image: image.to_owned(), place: place.to_owned(), keeper, input };
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        ensure!(line == "ready\n", "the keeper of the disk does not run");
        volume.mount().await?;
        Ok(volume)
    }

    /// The same program, on this disk.
    #[must_use]
    pub fn recipe(&self, recipe: Recipe) -> Recipe {
        let mut arguments = vec![self.namespace(), text(&recipe.program)];
        arguments.extend(recipe.arguments);
        Recipe { program: "nsenter".into(), arguments, ..recipe }
    }

    /// Where this process finds a file of it.
    #[must_use]
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.keeper.id()));
        let place = self.place.strip_prefix("/").unwrap_or(&self.place);
        root.join(place).join(name)
    }

    /// Cuts the power. All that uses the disk must stand still before, and be killed afterwards.
    ///
    /// # Errors
    /// It has no power.
    pub async fn cut_power(&self) -> anyhow::Result<()> {
        std::fs::write(self.join(UNSYNCED), UNSYNCED)?;
        let script = ["-S", "-E", "-c", CUT].map(str::to_owned);
        run("python3", &[&script[..], &[text(&self.join(""))]].concat()).await?;
        Ok(())
    }

    /// Gives the power back; whether something that was not synced was seen to be lost.
    ///
    /// # Errors
    /// Something still uses the disk, or the file system is damaged.
    pub async fn restore_power(&self) -> anyhow::Result<bool> {
        self.inside(&["umount", &text(&self.place)]).await?;
        self.mount().await?;
        let unsynced = self.join(UNSYNCED);
        // The name may have come with somebody else's sync, and the content not.
        let is_lost = std::fs::read(&unsynced).map_or(true, |found| found != UNSYNCED.as_bytes());
        if unsynced.exists() {
            std::fs::remove_file(unsynced)?;
        }
        Ok(is_lost)
    }

    /// Takes all room that is left, to the last byte.
    ///
    /// # Errors
    /// Other than that there is no room.
    pub fn fill(&self) -> anyhow::Result<()> {
        let mut ballast = OpenOptions::new().create(true).append(true).open(self.join(BALLAST))?;
        for piece in PIECES {
            let zeros = vec![0; piece];
            loop {
                match ballast.write(&zeros) {
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => return Err(error).context("fill the disk"),
                }
            }
        }
        Ok(())
    }

    /// Gives back what [`Self::fill`] took.
    ///
    /// # Errors
    /// It took nothing.
    pub fn make_room(&self) -> anyhow::Result<()> {
        std::fs::remove_file(self.join(BALLAST)).context("make room")
    }

    async fn mount(&self) -> anyhow::Result<()> {
        // The device is given back when the file system is unmounted.
        self.inside(&["mount", "-o", "loop", &text(&self.image), &text(&self.place)]).await
    }

    async fn inside(&self, command: &[&str]) -> anyhow::Result<()> {
        run("nsenter", &[&[self.namespace().as_str()], command].concat()).await?;
        Ok(())
    }

    /// The flag of nsenter.
    fn namespace(&self) -> String {
        format!("--mount=/proc/{}/ns/mnt", self.keeper.id())
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        drop(self.input.take());
        match self.keeper.wait() {
            Ok(status) if status.success() => {}
            left => tell(&format!("{} may still be mounted: {left:?}", self.image.display())),
        }
    }
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::load::PROGRESS_TIMEOUT;
    use crate::process::{Folder, wait_until};

    const BYTES: u64 = 32 << 20;

    /// Unit: bytes.
    const HALF: usize = 4096;

    async fn volume(folder: &Folder) -> Volume {
        Volume::new(&folder.join("image"), &folder.join("disk"), BYTES).await.unwrap()
    }

    /// Whether a loop device of the machine has this image.
    fn is_attached(image: &Path) -> bool {
        let mut devices = std::fs::read_dir("/sys/block").unwrap();
        devices.any(|device| {
            let file = device.unwrap().path().join("loop/backing_file");
            std::fs::read_to_string(file).is_ok_and(|name| Path::new(name.trim_end()) == image)
        })
    }

    #[tokio::test]
    async fn a_cut_takes_what_was_not_synced_and_nothing_else() {
        let folder = Folder::new().unwrap();
        let volume = volume(&folder).await;
        let log = volume.join("log");
        let mut file = File::create(&log).unwrap();
        file.write_all(&[0; 2 * HALF]).unwrap();
        file.sync_all().unwrap();
        drop(file);
        for round in 1..=3 {
            let file = OpenOptions::new().write(true).open(&log).unwrap();
            file.write_all_at(&[round; HALF], 0).unwrap();
            file.sync_data().unwrap();
            file.write_all_at(&[round; HALF], 4096).unwrap();
            drop(file);
            volume.cut_power().await.unwrap();
            assert!(std::fs::write(volume.join("dark"), "x").is_err(), "there is no power");
            assert!(volume.restore_power().await.unwrap(), "something was lost");
            let found = std::fs::read(&log).unwrap();
            assert_eq!(found, [[round; HALF], [0; HALF]].concat(), "round {round}");
        }
    }

    #[tokio::test]
    async fn a_full_disk_takes_no_byte_until_there_is_room() {
        let folder = Folder::new().unwrap();
        let volume = volume(&folder).await;
        volume.fill().unwrap();
        let write = || std::fs::write(volume.join("file"), "x");
        assert_eq!(write().unwrap_err().kind(), ErrorKind::StorageFull);
        volume.make_room().unwrap();
        write().unwrap();
    }

    #[tokio::test]
    async fn nothing_is_left_of_a_disk_that_was_in_use() {
        let folder = Folder::new().unwrap();
        let volume = volume(&folder).await;
        let script = "cd \"$0\" && exec 3>open && echo ready && while :; do sleep 1; done";
        let recipe = Recipe {
            name: "user".into(),
            program: "/bin/sh".into(),
            arguments: vec!["-c".into(), script.into(), text(&folder.join("disk"))],
            ready: "ready".into(),
            log: folder.join("user.log"),
        };
        let _user = volume.recipe(recipe).start().await.unwrap();
        assert!(volume.join("open").exists());
        assert!(!folder.join("disk/open").exists(), "only its own namespace sees it");
        let image = folder.join("image");
        assert!(is_attached(&image));
        drop(volume);
        let is_free = async || Ok(!is_attached(&image));
        wait_until("the device is given back", PROGRESS_TIMEOUT, is_free).await.unwrap();
    }
}
