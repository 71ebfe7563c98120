//! A private disk for a program, which a test can fill up or cut off from power.
//!
//! The disk is an ext4 image on a loop device. It is mounted in a separate mount namespace, which a
//! small shell holds open until its standard input closes. No other process can pin the mount,
//! which would keep the file system alive after a power cut, and nothing is left behind if the test
//! panics or is killed.
//!
//! Power is cut with the `EXT4_IOC_SHUTDOWN` ioctl, without flushing the journal, so only synced
//! data survives the next mount. Unlike a real disk, the kernel may still report an earlier sync as
//! successful after the cut. Writers must therefore be stopped first with
//! [`Process::pause`](crate::process::Process::pause).

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use anyhow::{Context, ensure};

use crate::process::{DEADLINE, ProcessSpec, log_line, run, wait_until};

/// The script that holds the namespace open. At the end of input, it kills all processes in the
/// namespace and unmounts `$1`, which releases the loop device.
const SUPERVISOR_SCRIPT: &str = r#"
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

/// Issues `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH` on a directory's file system.
const SHUTDOWN_IOCTL_SCRIPT: &str = "import fcntl, os, struct, sys\n\
                   place = os.open(sys.argv[1], os.O_RDONLY)\n\
                   fcntl.ioctl(place, 0x8004587D, struct.pack('I', 2))\n";

/// A file that is written but not synced before a cut. If it survives, the cut lost nothing.
const UNSYNCED_FILE: &str = "unsynced";

/// The file that fills the disk.
const BALLAST_FILE: &str = "ballast";

/// The write sizes that fill the disk, decreasing until no byte is left.
const FILL_WRITE_SIZES: [usize; 3] = [1 << 20, 4 << 10, 1];

/// A mounted disk. Dropping it unmounts the disk and kills all processes that use it.
#[derive(Debug)]
pub struct Volume {
    image: PathBuf,
    /// The mount point inside the namespace.
    mount_point: PathBuf,
    supervisor: Child,
    /// The supervisor's standard input, or `None` once it has been closed.
    input: Option<ChildStdin>,
}

impl Volume {
    /// Creates an image of this size and mounts it at a new directory. This requires root.
    pub async fn new(image: &Path, mount_point: &Path, bytes: u64) -> anyhow::Result<Self> {
        let user = std::fs::metadata("/proc/self")?.uid();
        ensure!(
            user == 0,
            "only root can mount a disk; run this suite as root"
        );
        File::create_new(image)?.set_len(bytes)?;
        std::fs::create_dir(mount_point)?;
        // No blocks are reserved for root, because the programs under test run as root.
        let flags = ["-q", "-F", "-b", "4096", "-m", "0"].map(str::to_owned);
        run("mkfs.ext4", &[&flags[..], &[path_string(image)]].concat())
            .await
            .context("create a file system (on Debian: apt-get install e2fsprogs)")?;
        let mut supervisor = Command::new("unshare")
            // Unmounts propagate from the host into the namespace, but mounts do not leak out.
            .args([
                "--mount",
                "--propagation",
                "slave",
                "sh",
                "-c",
                SUPERVISOR_SCRIPT,
                "supervisor",
            ])
            .arg(mount_point)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("start unshare (on Debian: apt-get install util-linux)")?;
        let input = supervisor.stdin.take();
        let output = supervisor
            .stdout
            .take()
            .context("standard output is not piped")?;
        let volume = Self {
            image: image.to_owned(),
            mount_point: mount_point.to_owned(),
            supervisor,
            input,
        };
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        ensure!(line == "ready\n", "the mount namespace failed to start");
        volume.mount().await?;
        Ok(volume)
    }

    /// Wraps a program so that it runs in the disk's mount namespace.
    #[must_use]
    pub fn spec(&self, spec: ProcessSpec) -> ProcessSpec {
        spec.through("nsenter", [self.namespace()])
    }

    /// Returns the path under which this process can reach a file on the disk.
    #[must_use]
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.supervisor.id()));
        let mount_point = self
            .mount_point
            .strip_prefix("/")
            .unwrap_or(&self.mount_point);
        root.join(mount_point).join(name)
    }

    /// Cuts the power. Processes that use the disk must be paused before and killed afterwards.
    pub async fn cut_power(&self) -> anyhow::Result<()> {
        std::fs::write(self.join(UNSYNCED_FILE), UNSYNCED_FILE)?;
        let script = ["-S", "-E", "-c", SHUTDOWN_IOCTL_SCRIPT].map(str::to_owned);
        run(
            "python3",
            &[&script[..], &[path_string(&self.join(""))]].concat(),
        )
        .await?;
        Ok(())
    }

    /// Remounts the disk and returns whether unsynced data was lost.
    pub async fn restore_power(&self) -> anyhow::Result<bool> {
        // The disk is busy while any file on it is open. A child that another test is just starting
        // has a copy of each descriptor of this process.
        let mount_point = path_string(&self.mount_point);
        let umount = ["env", "LC_ALL=C", "umount", &mount_point];
        let is_unmounted = async || match self.run_in_namespace(&umount).await {
            Err(error) if format!("{error:#}").contains("target is busy") => Ok(false),
            outcome => outcome.map(|_| true),
        };
        wait_until("the disk is no longer busy", DEADLINE, is_unmounted).await?;
        self.mount().await?;
        let unsynced = self.join(UNSYNCED_FILE);
        // An unrelated sync may have persisted the directory entry without the content.
        let is_lost =
            std::fs::read(&unsynced).map_or(true, |found| found != UNSYNCED_FILE.as_bytes());
        if unsynced.exists() {
            std::fs::remove_file(unsynced)?;
        }
        Ok(is_lost)
    }

    /// Fills the disk to the last byte.
    pub fn fill(&self) -> anyhow::Result<()> {
        let mut ballast = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.join(BALLAST_FILE))?;
        for piece in FILL_WRITE_SIZES {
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

    /// Frees the space that [`Self::fill`] used, durably: a power cut does not fill the disk again.
    pub fn free_space(&self) -> anyhow::Result<()> {
        std::fs::remove_file(self.join(BALLAST_FILE)).context("remove the ballast file")?;
        File::open(self.join("."))?
            .sync_all()
            .context("sync the removal")
    }

    async fn mount(&self) -> anyhow::Result<()> {
        // The loop device is released when the file system is unmounted.
        self.run_in_namespace(&[
            "mount",
            "-o",
            "loop",
            &path_string(&self.image),
            &path_string(&self.mount_point),
        ])
        .await
    }

    async fn run_in_namespace(&self, command: &[&str]) -> anyhow::Result<()> {
        run("nsenter", &[&[self.namespace().as_str()], command].concat()).await?;
        Ok(())
    }

    /// Returns the `nsenter` flag for the mount namespace.
    fn namespace(&self) -> String {
        format!("--mount=/proc/{}/ns/mnt", self.supervisor.id())
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        drop(self.input.take());
        match self.supervisor.wait() {
            Ok(status) if status.success() => {}
            left => log_line(&format!(
                "{} may still be mounted: {left:?}",
                self.image.display()
            )),
        }
    }
}

fn path_string(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::load::PROGRESS_TIMEOUT;
    use crate::process::{TestDir, wait_until};

    const DISK_BYTES: u64 = 32 << 20;

    /// Half the length of the test file in bytes.
    const HALF_FILE_BYTES: usize = 4096;

    async fn volume(dir: &TestDir) -> Volume {
        Volume::new(&dir.join("image"), &dir.join("disk"), DISK_BYTES)
            .await
            .unwrap()
    }

    /// Returns whether a loop device is attached to this image.
    fn is_attached(image: &Path) -> bool {
        let mut devices = std::fs::read_dir("/sys/block").unwrap();
        devices.any(|device| {
            let file = device.unwrap().path().join("loop/backing_file");
            std::fs::read_to_string(file).is_ok_and(|name| Path::new(name.trim_end()) == image)
        })
    }

    #[tokio::test]
    async fn power_cut_loses_exactly_the_unsynced_data() {
        let dir = TestDir::new().unwrap();
        let volume = volume(&dir).await;
        let log = volume.join("log");
        let mut file = File::create(&log).unwrap();
        file.write_all(&[0; 2 * HALF_FILE_BYTES]).unwrap();
        file.sync_all().unwrap();
        drop(file);
        for round in 1..=3 {
            let file = OpenOptions::new().write(true).open(&log).unwrap();
            file.write_all_at(&[round; HALF_FILE_BYTES], 0).unwrap();
            file.sync_data().unwrap();
            file.write_all_at(&[round; HALF_FILE_BYTES], 4096).unwrap();
            drop(file);
            volume.cut_power().await.unwrap();
            assert!(
                std::fs::write(volume.join("dark"), "x").is_err(),
                "write succeeded without power"
            );
            assert!(
                volume.restore_power().await.unwrap(),
                "unsynced data survived the cut"
            );
            let found = std::fs::read(&log).unwrap();
            assert_eq!(
                found,
                [[round; HALF_FILE_BYTES], [0; HALF_FILE_BYTES]].concat(),
                "round {round}"
            );
        }
    }

    #[tokio::test]
    async fn full_disk_rejects_writes_until_space_is_freed() {
        let dir = TestDir::new().unwrap();
        let volume = volume(&dir).await;
        volume.fill().unwrap();
        let write = || std::fs::write(volume.join("file"), "x");
        assert_eq!(write().unwrap_err().kind(), ErrorKind::StorageFull);
        File::open(volume.join(BALLAST_FILE))
            .unwrap()
            .sync_all()
            .unwrap();
        volume.free_space().unwrap();
        write().unwrap();
        volume.cut_power().await.unwrap();
        volume.restore_power().await.unwrap();
        assert!(
            !volume.join(BALLAST_FILE).exists(),
            "the power cut filled the disk again"
        );
    }

    #[tokio::test]
    async fn dropping_a_busy_disk_releases_the_device() {
        let dir = TestDir::new().unwrap();
        let volume = volume(&dir).await;
        let script = "cd \"$0\" && exec 3>open && echo ready && while :; do sleep 1; done";
        let spec = ProcessSpec::new("user", "/bin/sh", "ready", &dir);
        let spec = spec.args(["-c", script, &path_string(&dir.join("disk"))]);
        let _user = volume.spec(spec).start().await.unwrap();
        assert!(volume.join("open").exists());
        assert!(
            !dir.join("disk/open").exists(),
            "the mount leaked out of its namespace"
        );
        let image = dir.join("image");
        assert!(is_attached(&image));
        drop(volume);
        let is_free = async || Ok(!is_attached(&image));
        wait_until("the loop device is released", PROGRESS_TIMEOUT, is_free)
            .await
            .unwrap();
    }
}
