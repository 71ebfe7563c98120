//! Runs a program as if on a node with 64 cores, all of which a Pod without a CPU limit sees.
//!
//! This needs Linux, a C compiler and a dynamically linked program.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use tokio::process::Command;

use crate::process::capture_stdout;

const CORES: usize = 64;
const LIBRARY_FILE: &str = "many_cores.so";

/// Compiles a library into `dir`, and returns its path for `LD_PRELOAD`.
pub async fn build_library(dir: &Path) -> anyhow::Result<PathBuf> {
    let library = dir.join(LIBRARY_FILE);
    let mut compiler = Command::new("cc");
    compiler.args([
        "-shared",
        "-fPIC",
        &format!("-DCORES={CORES}"),
        "-xc",
        "-",
        "-o",
    ]);
    capture_stdout(compiler.arg(&library), Some(include_str!("many_cores.c"))).await?;
    Ok(library)
}

/// Fails unless the process has loaded the library, and has fewer threads than cores. Call this
/// before a load, which adds threads for blocking I/O.
pub fn check_threads(pid: impl Display) -> anyhow::Result<()> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    ensure!(
        maps.contains(LIBRARY_FILE),
        "process {pid} has not loaded {LIBRARY_FILE}"
    );
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?.count();
    ensure!(
        threads < CORES,
        "process {pid} has {threads} threads on {CORES} cores"
    );
    Ok(())
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::{env, thread};

    use pyramid_runtime::threads::{self, Threads};

    use super::*;

    /// The test runs itself again with the library.
    #[tokio::test]
    async fn pools_do_not_grow_with_the_node() {
        if env::var_os("LD_PRELOAD").is_some_and(|it| Path::new(&it).ends_with(LIBRARY_FILE)) {
            assert_eq!(thread::available_parallelism().unwrap().get(), CORES);
            assert_eq!(Threads::Dedicated.cores(), 8);
            let runtime = threads::runtime(3).unwrap();
            let workers = runtime.metrics().num_workers();
            runtime.shutdown_background();
            assert_eq!(workers, 3);
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let mut test = Command::new(env::current_exe().unwrap());
        test.arg("pools_do_not_grow_with_the_node");
        test.env("LD_PRELOAD", build_library(dir.path()).await.unwrap());
        let output = capture_stdout(&mut test, None).await.unwrap();
        assert!(output.contains(" 1 passed"), "{output}");
    }
}
