//! Tests the Writer on a disk that fills up or loses power under load.

use anyhow::{Context, ensure};
use pyramid_e2e::history::{Fault, ReadPath};
use pyramid_e2e::load::PROGRESS_TIMEOUT;
use pyramid_e2e::process::{ProcessSpec, TestDir, program, wait_until};
use pyramid_e2e::volume::Volume;

use crate::run::{ORDERS, SuiteConfig, TestRun, count_from_env, min_activity};
use crate::test_env::TestEnvOptions;

/// The number of times that the disk is filled.
const FILL_COUNT: u32 = 2;

/// A disk that holds the initial WAL segments and a few more.
const SMALL_DISK_BYTES: u64 = 256 << 20;

/// A quarter of the space that a new WAL needs on a small volume.
const TINY_DISK_BYTES: u64 = 32 << 20;

/// Large values fill segments quickly.
const VALUE_BYTES: std::ops::Range<usize> = 4 << 10..24 << 10;

/// The number of records per round of appends.
const RECORDS_PER_ROUND: usize = 400;

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_refuses_appends_and_recovers() {
    let minimum = min_activity(FILL_COUNT, [Fault::FullDisk, Fault::KillWriter]);
    let mut suite = SuiteConfig::new("full disk", minimum);
    suite.options = TestEnvOptions {
        disk_bytes: Some(SMALL_DISK_BYTES),
        ..TestEnvOptions::default()
    };
    suite.value_bytes = VALUE_BYTES;
    let fill_all = async |run: &mut TestRun| {
        for time in 0..FILL_COUNT {
            run.wait_for_load().await?;
            fill(run).await.with_context(|| format!("fill {time}"))?;
            run.check_tasks()?;
        }
        Ok(())
    };
    suite.run_and_check(fill_all).await;
}

#[tokio::test]
async fn first_start_without_space_fails_cleanly() {
    let dir = TestDir::new().unwrap();
    let place = dir.join("disk");
    let disk = Volume::new(&dir.join("image"), &place, TINY_DISK_BYTES)
        .await
        .unwrap();
    let entries = || std::fs::read_dir(disk.join("")).unwrap().count();
    let before = entries();
    for directory in [place.join("data"), place.clone()] {
        let spec = ProcessSpec::new("dev", program("pyramid").unwrap(), "Pyramid is ready", &dir);
        let spec = spec.args(["dev", "--data-dir", directory.to_str().unwrap()]);
        let error = disk.spec(spec).start().await.unwrap_err().to_string();
        for expected in [
            "exit status: 74",
            "not enough space: the log needs 128 MiB, ",
        ] {
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(entries(), before, "{}", directory.display());
    }
}

/// Keeps the disk full until appends are refused, also across a restart, and then frees it.
async fn fill(run: &mut TestRun) -> anyhow::Result<()> {
    let fault = run.recorder.fault_start(Fault::FullDisk);
    fill_until_refused(run).await?;
    run.recorder.fault_confirmed(fault, Fault::FullDisk);
    read(run).await?;
    run.kill_writer(Fault::KillWriter).await?;
    read(run).await?;
    fill_until_refused(run).await?;
    disk(run)?.free_space()?;
    run.load.record_permits.add_permits(RECORDS_PER_ROUND);
    run.load
        .wait_acknowledged(RECORDS_PER_ROUND as u64 / 2)
        .await?;
    run.recorder.fault_end(fault, Fault::FullDisk);
    Ok(())
}

/// Keeps filling the disk, including space that the Writer frees, until appends are refused.
async fn fill_until_refused(run: &TestRun) -> anyhow::Result<()> {
    let before = *run.load.wal_full_refusals.borrow();
    wait_until("appends are refused", PROGRESS_TIMEOUT, async || {
        disk(run)?.fill()?;
        if run.load.record_permits.available_permits() < RECORDS_PER_ROUND {
            run.load.record_permits.add_permits(RECORDS_PER_ROUND);
        }
        Ok(*run.load.wal_full_refusals.borrow() > before)
    })
    .await
}

/// Checks that existing records are still readable on every read path.
async fn read(run: &TestRun) -> anyhow::Result<()> {
    for path in [ReadPath::Writer, ReadPath::Chunks, ReadPath::Pusher] {
        run.source(ORDERS)
            .read_snapshot(path)
            .await
            .with_context(|| format!("read via {path:?}"))?;
    }
    Ok(())
}

fn disk(run: &TestRun) -> anyhow::Result<&Volume> {
    run.env
        .disk
        .as_ref()
        .context("the Writer has no private disk")
}

/// The default number of power cuts per run.
const DEFAULT_POWER_CUTS: u32 = 6;
const CUTS_VARIABLE: &str = "PYRAMID_POWER_CUTS";

const DISK_BYTES: u64 = 1 << 30;

/// A short chunk age makes checkpoints frequent, so that power cuts hit them too.
const CHUNK_AGE: &str = "1s";

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_records_survive_power_loss() {
    let cuts = count_from_env(CUTS_VARIABLE, DEFAULT_POWER_CUTS);
    let mut suite = SuiteConfig::new("power suite", min_activity(cuts, [Fault::PowerLoss]));
    let flags = vec![("--chunk-age", CHUNK_AGE.to_owned())];
    suite.options = TestEnvOptions {
        disk_bytes: Some(DISK_BYTES),
        flags,
        ..TestEnvOptions::default()
    };
    let cut_all = async |run: &mut TestRun| {
        let mut number = 0;
        while run.needs_round(number, cuts)? {
            run.wait_for_load().await?;
            cut_power(run)
                .await
                .with_context(|| format!("cut {number}"))?;
            run.check_tasks()?;
            number += 1;
        }
        Ok(())
    };
    suite.run_and_check(cut_all).await;
}

/// Cuts the power once. The fault counts only if unsynced data was actually lost.
async fn cut_power(run: &mut TestRun) -> anyhow::Result<()> {
    let env = &mut run.env;
    let recorder = &run.recorder;
    let disk = env
        .disk
        .as_ref()
        .context("the Writer has no private disk")?;
    let writer = env
        .running
        .writer
        .take()
        .context("the Writer is not running")?;
    let fault = recorder.fault_start(Fault::PowerLoss);
    writer.pause().await?;
    disk.cut_power().await?;
    writer.kill().await?;
    ensure!(
        disk.restore_power().await?,
        "unsynced data survived the power cut"
    );
    recorder.fault_confirmed(fault, Fault::PowerLoss);
    env.start_writer().await?;
    recorder.fault_end(fault, Fault::PowerLoss);
    Ok(())
}
