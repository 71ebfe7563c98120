//! Tests that this build starts on, and recovers from, what each release has stored.
//!
//! `tests/golden/<set>/<writer>` holds the bucket and the data directories of a small Writer.
//! [`generate`] has written each set with the code of one release or feature level. A set never
//! changes, so if one of these tests fails, fix the build.

mod check;
mod coverage;
mod expected;
mod files;
mod generate;
mod record;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pyramid_storage::MemoryStore;
use pyramid_writer::config::Config;
use pyramid_writer::recover::{Options, Recovery, VerifyOptions};
use pyramid_writer::task::Task::{self, Archiver, Shipper};

use self::check::{
    assert_continues, assert_exports, assert_records, assert_salvages, assert_serves,
};
use self::files::{BUCKET, FENCED, GoldenWriter, PRUNED, REPLICAS};
use crate::machine::Machine;
use crate::recover::{FROM_CHUNKS, TAKE_OVER, lose_snapshots_if, open, recover};
use crate::replicas::{ALL_REPLICAS, Cluster};

/// How far the simulated wall clock has advanced since the data was written.
const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 86_400);

impl GoldenWriter {
    /// Gives a machine the key file and the clock of a later day.
    fn prepare(&self, machine: &Machine) {
        files::set_keys(machine, self.keys());
        machine.set_clock_ahead(TEN_YEARS);
    }

    /// Returns a machine with a copy of the bucket and an empty volume.
    fn machine(&self) -> Machine {
        let machine = Machine::new(&[Archiver, Shipper]);
        self.prepare(&machine);
        self.copy_objects(BUCKET, &machine.store);
        machine
    }

    /// Returns the settings for one of the data directories.
    fn config(&self, machine: &Machine) -> Config {
        Config {
            segment_bytes: self.expected().segment_bytes,
            ..machine.dir.config(&[])
        }
    }
}

async fn open_bucket(machine: &Machine) -> Recovery {
    open(machine, Arc::clone(&machine.store) as _, TAKE_OVER)
        .await
        .unwrap()
}

/// Recovers the machine's bucket without a loss, and checks the new Writer.
async fn assert_recovers(golden: &GoldenWriter, machine: &Machine) {
    let report = Box::pin(recover(machine, TAKE_OVER)).await.unwrap();
    assert_eq!((report.tail, report.rebuilt_objects), (vec![], vec![]));
    let mut writer = machine.start(&[]).await;
    let expected = golden.expected().after_recovery(report.epoch);
    Box::pin(assert_continues(expected, &mut writer, &machine.store)).await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn single_replica_continues_on_its_data_directory() {
    for golden in GoldenWriter::all().filter(|it| !it.has_directory(REPLICAS[1])) {
        let mut machine = golden.machine();
        machine.disk = golden.disk(REPLICAS[0]);
        // Without a shipper, the newest records are read from the WAL.
        machine.tasks = &[];
        let mut writer = machine.start_with(golden.config(&machine), |_| {}).await;
        Box::pin(assert_serves(
            &golden.expected(),
            &mut writer,
            &machine.store,
        ))
        .await;
        writer.stop().await;

        machine.tasks = Task::ALL;
        let mut writer = machine.start_with(golden.config(&machine), |_| {}).await;
        Box::pin(assert_continues(
            golden.expected(),
            &mut writer,
            &machine.store,
        ))
        .await;
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn three_replicas_continue_on_their_data_directories() {
    for golden in GoldenWriter::all().filter(|it| it.has_directory(REPLICAS[1])) {
        let mut cluster = Cluster::new(Task::ALL, &[]);
        let store: Arc<MemoryStore> = Arc::clone(&cluster.machines[0].store);
        golden.copy_objects(BUCKET, &store);
        for replica in ALL_REPLICAS {
            golden.prepare(&cluster.machines[replica]);
            cluster.machines[replica].disk = golden.disk(REPLICAS[replica]);
            cluster.configs[replica].segment_bytes = golden.expected().segment_bytes;
            cluster.start(replica).await;
        }
        let leader = cluster.leader().await;
        Box::pin(assert_continues(
            golden.expected(),
            &mut cluster[leader],
            &store,
        ))
        .await;
        for replica in ALL_REPLICAS {
            cluster.wait_until_caught_up(replica).await;
        }
        for replica in ALL_REPLICAS {
            cluster.power_off(replica).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn fenced_replica_stays_fenced() {
    for golden in GoldenWriter::all().filter(|it| it.has_directory(FENCED)) {
        let mut machine = golden.machine();
        machine.disk = golden.disk(FENCED);
        // This replica does not read the owner file, so only its directory can have the reason.
        let config = Config {
            read_only: true,
            ..golden.config(&machine)
        };
        let writer = machine.start_with(config, |_| {}).await;
        assert_ne!(writer.get_info().await.fence, "");
        machine.kill(writer).await;
    }
}

#[tokio::test(start_paused = true)]
async fn bucket_is_verified_and_recovered() {
    for golden in GoldenWriter::all() {
        let machine = golden.machine();
        let options = VerifyOptions {
            reads_all: true,
            ..VerifyOptions::default()
        };
        let verified = Box::pin(open_bucket(&machine).await.verify(options))
            .await
            .unwrap();
        assert_eq!(verified.findings, []);
        Box::pin(assert_recovers(&golden, &machine)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_stream_is_exported_from_the_bucket() {
    for golden in GoldenWriter::all() {
        let machine = golden.machine();
        for (name, mut stream) in golden.expected().streams {
            stream.truncate(stream.next_offset - stream.unarchived_records);
            Box::pin(assert_exports(&name, &stream, &machine)).await;
            if !stream.handed_in.is_empty() {
                Box::pin(assert_salvages(&name, &stream.handed_in, &machine)).await;
            }
        }
    }
}

/// This build applies every archived entry, and must reach the state that the release has stored.
#[tokio::test(start_paused = true)]
async fn whole_archive_leads_to_the_same_state() {
    for golden in GoldenWriter::all() {
        let machine = golden.machine();
        let stored = open_bucket(&machine).await.state().clone();
        golden.copy_objects(PRUNED, &machine.store);
        // No archive leads to the snapshot with which a recovery starts its epoch.
        lose_snapshots_if(&machine.store, |_, name| {
            let mut starts = stored.epoch_starts().iter();
            !starts.any(|start| (start.epoch, start.index) == (name.epoch, name.index + 1))
        });
        assert_eq!(
            open_bucket(&machine).await.state().to_image(),
            stored.to_image()
        );
        Box::pin(assert_recovers(&golden, &machine)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn shipped_records_are_rebuilt_from_their_chunks() {
    for golden in GoldenWriter::all() {
        let machine = golden.machine();
        // Chunks do not show that a gap was trimmed or accepted.
        let options = Options {
            allow_loss: true,
            ..FROM_CHUNKS
        };
        Box::pin(recover(&machine, options)).await.unwrap();
        let mut writer = machine.start(&[]).await;
        for (name, mut stream) in golden.expected().streams {
            if stream.shipped_offset > stream.first_offset {
                stream.truncate(stream.shipped_offset);
                assert_records(&name, &stream, &mut writer, &machine.store).await;
            }
        }
        writer.stop().await;
    }
}

#[test]
fn every_kind_of_command_entry_and_object_is_stored() {
    let missing = coverage::missing_kinds(GoldenWriter::of(&files::level_set()));
    assert!(
        missing.is_empty(),
        "the golden data of this feature level lacks {missing:?}; see \
         docs/internals/compatibility-checks.md#golden-data"
    );
}

/// An older program refuses a field that it does not know, so only a new level may add one.
#[test]
fn stored_fields_change_only_with_the_feature_level() {
    let recorded = files::stored_fields(&files::level_set());
    let current = coverage::stored_fields();
    let changed: Vec<_> = recorded.symmetric_difference(&current).collect();
    assert!(
        changed.is_empty(),
        "stored.proto has changed in {changed:?} without a new feature level; see \
         docs/internals/compatibility-checks.md#golden-data"
    );
}

#[test]
fn first_release_has_nothing_of_level_2() {
    let missing = coverage::missing_kinds(GoldenWriter::of("0.1.0"));
    for kind in coverage::LEVEL_2_KINDS {
        assert!(missing.iter().any(|it| it == kind), "{kind}");
    }
}

#[test]
fn data_of_releases_is_complete_and_unchanged() {
    let releases = files::releases();
    assert!(
        releases.contains_key(env!("CARGO_PKG_VERSION")),
        "this version has no golden data; run `make golden`, and commit the result"
    );
    let found: BTreeMap<_, _> = files::sets()
        .into_iter()
        .map(|it| (it.clone(), files::checksum(&it)))
        .collect();
    assert_eq!(
        found, releases,
        "recorded golden data must never change; restore it from Git"
    );
}
