//! Somebody else fills the disk of the Writer to the last byte.
//!
//! The disk of the Writer loses its power, again and again, under load.

use anyhow::{Context, ensure};
use pyramid_e2e::history::{Fault, ReadPath};
use pyramid_e2e::load::PROGRESS_TIMEOUT;
use pyramid_e2e::process::{Folder, Recipe, program, wait_until};
use pyramid_e2e::volume::Volume;

use crate::run::{ORDERS, Run, Suite, count_of, least_of};
use crate::world::Ground;

/// How often the disk is full.
const TIMES: u32 = 2;

/// Room for the log's first files, and for a few more. Unit: bytes.
const SMALL_DISK_BYTES: u64 = 256 << 20;

/// A quarter of what a new log needs on a small volume. Unit: bytes.
const TINY_DISK_BYTES: u64 = 32 << 20;

/// Large, so that files of the log are soon written full. Unit: bytes.
const VALUE_BYTES: std::ops::Range<usize> = 4 << 10..24 << 10;

/// Records that may be sent at a time.
const RECORDS: usize = 400;

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_refuses_appends_loses_nothing_and_heals_by_itself() {
    let least = least_of(TIMES, [Fault::FullDisk, Fault::KillWriter]);
    let mut suite = Suite::new("full disk", least);
    suite.ground = Ground { disk_bytes: Some(SMALL_DISK_BYTES), ..Ground::default() };
    suite.value_bytes = VALUE_BYTES;
    let fill_all = async |run: &mut Run| {
        for time in 0..TIMES {
            run.under_load().await?;
            fill(run).await.with_context(|| format!("full for the {time}. time"))?;
            run.nobody_gave_up()?;
        }
        Ok(())
    };
    suite.judge(fill_all).await;
}

#[tokio::test]
async fn a_first_start_without_room_reports_it_and_leaves_nothing() {
    let folder = Folder::new().unwrap();
    let place = folder.join("disk");
    let disk = Volume::new(&folder.join("image"), &place, TINY_DISK_BYTES).await.unwrap();
    let entries = || std::fs::read_dir(disk.join("")).unwrap().count();
    let before = entries();
    for directory in [place.join("data"), place.clone()] {
        let arguments = ["dev", "--data-dir", directory.to_str().unwrap()];
        let recipe = Recipe {
            name: "dev".to_owned(),
            program: program("pyramid").unwrap(),
            arguments: arguments.map(str::to_owned).into(),
            ready: "Pyramid is ready".to_owned(),
            log: folder.join("dev.log"),
        };
        let error = disk.recipe(recipe).start().await.unwrap_err().to_string();
        for expected in ["exit status: 74", "not enough space: the log needs 128 MiB, "] {
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(entries(), before, "{}", directory.display());
    }
}

/// Full until appends are refused, and through a kill and a start; then there is room again.
async fn fill(run: &mut Run) -> anyhow::Result<()> {
    let fault = run.recorder.fault_begin(Fault::FullDisk);
    until_refused(run).await?;
    run.recorder.fault_confirmed(fault, Fault::FullDisk);
    read(run).await?;
    run.kill_writer(Fault::KillWriter).await?;
    read(run).await?;
    until_refused(run).await?;
    disk(run)?.make_room()?;
    run.load.allowance.add_permits(RECORDS);
    run.load.acknowledges(RECORDS as u64 / 2).await?;
    run.recorder.fault_end(fault, Fault::FullDisk);
    Ok(())
}

/// Takes all room, also what the Writer gives back, until the log has no place for an append.
async fn until_refused(run: &Run) -> anyhow::Result<()> {
    let before = *run.load.refused.borrow();
    wait_until("appends are refused", PROGRESS_TIMEOUT, async || {
        disk(run)?.fill()?;
        if run.load.allowance.available_permits() < RECORDS {
            run.load.allowance.add_permits(RECORDS);
        }
        Ok(*run.load.refused.borrow() > before)
    })
    .await
}

/// What is there is read as ever, by each way.
async fn read(run: &Run) -> anyhow::Result<()> {
    for path in [ReadPath::Writer, ReadPath::Chunks, ReadPath::Pusher] {
        run.source(ORDERS).so_far(path).await.with_context(|| format!("read by {path:?}"))?;
    }
    Ok(())
}

fn disk(run: &Run) -> anyhow::Result<&Volume> {
    run.world.disk.as_ref().context("the Writer has a disk of its own")
}

/// Cuts of a run, unless the variable says otherwise.
const CUTS: u32 = 6;
const CUTS_VARIABLE: &str = "PYRAMID_POWER_CUTS";

/// Unit: bytes.
const DISK_BYTES: u64 = 1 << 30;

/// Checkpoints are due after so long, so that cuts meet them, too. Unit: milliseconds.
const CHUNK_AGE_MS: u64 = 1_000;

#[tokio::test(flavor = "multi_thread")]
async fn nothing_acknowledged_is_lost_when_the_disk_loses_its_power() {
    let cuts = count_of(CUTS_VARIABLE, CUTS);
    let mut suite = Suite::new("power suite", least_of(cuts, [Fault::PowerLoss]));
    let flags = vec![("--chunk-age-ms", CHUNK_AGE_MS)];
    suite.ground = Ground { disk_bytes: Some(DISK_BYTES), flags, ..Ground::default() };
    let cut_all = async |run: &mut Run| {
        let mut number = 0;
        while run.needs_round(number, cuts)? {
            run.under_load().await?;
            cut(run).await.with_context(|| format!("cut {number}"))?;
            run.nobody_gave_up()?;
            number += 1;
        }
        Ok(())
    };
    suite.judge(cut_all).await;
}

/// One loss of power. It counts only if it was seen to take something.
async fn cut(run: &mut Run) -> anyhow::Result<()> {
    let (world, recorder) = (&mut run.world, &run.recorder);
    let disk = world.disk.as_ref().context("the Writer has a disk of its own")?;
    let writer = world.running.writer.take().context("the Writer runs")?;
    let fault = recorder.fault_begin(Fault::PowerLoss);
    writer.pause().await?;
    disk.cut_power().await?;
    writer.kill().await?;
    ensure!(disk.restore_power().await?, "the cut took nothing, not even what was never synced");
    recorder.fault_confirmed(fault, Fault::PowerLoss);
    world.start_writer().await?;
    recorder.fault_end(fault, Fault::PowerLoss);
    Ok(())
}
