//! Chooses where a recovery ends: at the end of the newest archive object for which all chunks
//! exist.
//!
//! A replicated bucket receives its objects late and in any order, so a recent chunk may be
//! missing. If the archive has the chunk's records, the recovery rebuilds the chunk. Otherwise the
//! recovery ends before the chunk was committed, because up to that point the archive holds all
//! records that are in no other chunk. If an old chunk is missing, it counts as lost instead of
//! late, and the recovery gives up no newer records for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::{ChunkRef, StreamPermissions};
use pyramid_runtime::Entropy;
use pyramid_state::State;
use pyramid_storage::ObjectKey;

use super::archived::{self, ArchivedChunk, ChunkId};
use super::audit::{self, CheckedChunks, LostObject};
use super::erasures;
use super::limit::ReplayLimit;
use super::listing::BucketListing;
use super::replay::{self, RecoveredLog};
use super::report::{LEFT_OUT_MS_MAX, Loss, RecoveryReport, UndoneChange};
use super::scan::BucketScanner;
use super::types::{Error, ExportTarget};

/// A missing chunk counts as late for this many milliseconds after its seal. For a page or a merged
/// chunk, the time counts from its commit.
const LATE_MS_MAX: u64 = 5 * 60_000;

/// A missing object that may still arrive, and that cannot be rebuilt.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LateObject {
    /// The index of the first log entry that may refer to the object.
    index: u64,
    key: ObjectKey,
    /// Whether the object's seal shows that it is recent. A page or a merged chunk has the seal of
    /// one of its sources, so only a replay shows its age.
    is_recent: bool,
}

/// Takes a `replay` that has reached the end of the archive, and moves it back to where the
/// recovery must end. Also completes the report. For an export, only the chunks of the `target`
/// count.
pub(super) async fn choose(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
    (mut replay, mut report): (RecoveredLog, RecoveryReport),
    target: Option<ExportTarget<'_>>,
    entropy: &dyn Entropy,
) -> Result<(RecoveredLog, RecoveryReport), Error> {
    let only = target.map(|it| it.name);
    let until_ms = target.and_then(|it| it.until_ms);
    let newest = replay.state().clone();
    let mut has_unread_log = report.has_unread_log();
    // If the archive has a gap, a snapshot after the gap still shows the erasures within the gap.
    // Do not use that snapshot if it may be from another history, which a copy of the volume has
    // written.
    let is_forked = |it: &Loss| it.is_mismatch() || matches!(it, Loss::OtherHistory { .. });
    let mut after_gap = None;
    if has_unread_log && !report.losses.iter().any(is_forked) {
        let from = (newest.epoch(), newest.next_index());
        after_gap = Box::pin(replay::newest_readable(scanner, listing, from))
            .await?
            .map(Box::new);
    }
    let mut limit = ReplayLimit::NONE;
    // The log time from which changes are left out because objects are missing.
    let mut missing_from_ms = (!report.tail.is_empty()).then(|| newest.time_ms());
    // A mismatch counts only if the replay meets it before the requested time, so replay again.
    let has_mismatch = report.losses.iter().any(Loss::is_mismatch);
    if let Some(time_ms) = until_ms.filter(|time_ms| has_mismatch || *time_ms < newest.time_ms()) {
        limit = ReplayLimit::until(time_ms, &newest);
        let Some(earlier) = Box::pin(replay::until(scanner, listing, &limit)).await? else {
            let earliest_ms = Box::pin(replay::earliest_ms(scanner, listing, &newest)).await?;
            return Err(Error::BeforeWindow {
                earliest_ms: earliest_ms.unwrap_or(newest.time_ms()),
            });
        };
        (replay, report.tail) = earlier;
        report.losses.retain(|it| !it.is_mismatch());
        report.losses.splice(
            ..0,
            report.tail.iter().filter(|it| it.is_mismatch()).cloned(),
        );
        report.tail.retain(|it| !report.losses.contains(it));
        let is_reached = replay
            .next_object_ms
            .as_ref()
            .is_some_and(|it| *it.end() > time_ms);
        missing_from_ms = (!is_reached).then(|| replay.state().time_ms());
    } else {
        audit::report_later_chunks(scanner, listing, &replay, only, &mut report).await?;
        has_unread_log |= report.has_unread_log();
    }
    let (checked, found) = loop {
        // Adopt the later erasures before checking the chunks. A chunk with erasures can then
        // replace its lost original.
        let later = std::iter::once(&newest).chain(after_gap.as_deref());
        report.erased_streams = erasures::adopt(replay.state_mut(), later);
        let checked = audit::check_chunks(scanner, listing, &replay, only, entropy).await?;
        let found = archived::find(
            scanner,
            listing,
            replay.state(),
            &lost_unmerged_chunks(&checked),
        )
        .await?;
        let late = late_objects(&checked.lost, &found, replay.state(), &newest);
        let earlier = replay_before_late_object(
            scanner,
            listing,
            &mut limit,
            &late,
            (replay.state(), &newest),
        );
        let Some((earlier, key)) = Box::pin(earlier).await? else {
            break (checked, found);
        };
        replay = earlier;
        missing_from_ms = Some(left_out_from_ms(&replay));
        report.tail.insert(0, Loss::MissingObject { key });
    };
    audit::remove_undecryptable(scanner, &mut replay, &mut report)?;
    report.snapshot.clone_from(&replay.snapshot);
    report.describe(replay.state());
    add_missing(checked, found, &mut replay, &mut report);
    add_left_out(replay.state(), &newest, &mut report);
    if has_unread_log {
        let cause = "a missing or unusable part of the log";
        let warning = UndoneChange::later_erasures(None, cause);
        report.warnings.push(warning);
    }
    let goal_ms = report.newest_ms.min(until_ms.unwrap_or(u64::MAX));
    let span_ms = missing_from_ms.map_or(0, |from_ms| goal_ms.saturating_sub(from_ms));
    let ends_early = span_ms > LEFT_OUT_MS_MAX + replay.interval_ms;
    report
        .losses
        .extend(ends_early.then_some(Loss::EndsEarly { span_ms }));
    if let Some(name) = only {
        narrow_to_export(name, &mut report);
    }
    Ok((replay, report))
}

/// Reduces the report to the losses that concern the stream `name`.
///
/// An export is not urgent, so every object that has made the export end earlier counts as a loss,
/// however little is left out. The exception is an unfinished upload, which a busy Writer always
/// has. That upload stays in `report.tail`, with the stream's records that it leaves out.
fn narrow_to_export(name: &str, report: &mut RecoveryReport) {
    let is_cause =
        |it: &Loss| it.stream().is_none() && !matches!(it, Loss::UnfinishedUpload { .. });
    let concerns_stream = |it: &Loss| it.stream().is_none_or(|stream| stream == name);
    let is_unfinished = report.has_unfinished_upload();
    let causes: Vec<_> = report
        .tail
        .iter()
        .filter(|it| is_cause(it))
        .cloned()
        .collect();
    report
        .tail
        .retain(|it| is_unfinished && !is_cause(it) && concerns_stream(it));
    report.losses.retain(concerns_stream);
    report.losses.splice(..0, causes);
}

/// Returns the lost chunks that were sealed from the log, and not merged from other chunks.
fn lost_unmerged_chunks(checked: &CheckedChunks) -> BTreeMap<ChunkId, ChunkRef> {
    let chunks = checked
        .lost
        .iter()
        .filter_map(|it| Some((it.chunk_id()?, it.chunk.clone()?)));
    chunks.filter(|(_, chunk)| chunk.generation == 0).collect()
}

/// Returns the missing objects that may still arrive, in the order in which the log needs them. If
/// the `newest` State already records an object as lost, the Writer's own bucket lacked the object,
/// so it will not arrive.
fn late_objects(
    lost: &[LostObject],
    found: &BTreeMap<ChunkId, ArchivedChunk>,
    state: &State,
    newest: &State,
) -> Vec<LateObject> {
    // Going back for a late object must not undo an earlier recovery, so stay in this epoch.
    let epoch_index = state.epoch_starts().last().map_or(0, |start| start.index);
    let is_recent = |running_ms: u64| newest.running_ms().saturating_sub(running_ms) <= LATE_MS_MAX;
    let old_snapshot = newest
        .recovery_window()
        .snapshots
        .iter()
        .rfind(|it| !is_recent(it.running_ms));
    let late = lost.iter().filter_map(|object| {
        let intent = object.intent?;
        let sealed = object.chunk.as_ref().filter(|chunk| chunk.generation == 0);
        let may_be_recent = match sealed {
            Some(chunk) => is_recent(chunk.sealed_running_ms),
            None => old_snapshot.is_none_or(|it| it.index <= intent),
        };
        let archived = object.chunk_id().and_then(|id| found.get(&id));
        let index = archived.map_or(intent.saturating_add(1), |it| it.logged.commit_index);
        let is_late = may_be_recent
            && !archived.is_some_and(ArchivedChunk::is_complete)
            && !newest
                .stream(object.stream_id)
                .is_some_and(|it| it.has_loss(&object.offsets))
            && intent >= epoch_index
            && index < state.next_index();
        is_late.then(|| LateObject {
            index,
            key: object.key.clone(),
            is_recent: sealed.is_some(),
        })
    });
    let mut late: Vec<_> = late.collect();
    late.sort_unstable();
    late
}

/// Finds the first recent object among the `late` objects. Returns a replay that ends before that
/// object, and the object's key. `late` has the old objects first, so a bisection works.
async fn replay_before_late_object(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
    limit: &mut ReplayLimit,
    mut late: &[LateObject],
    (state, newest): (&State, &State),
) -> Result<Option<(RecoveredLog, ObjectKey)>, Error> {
    // The search starts with the first late object, because that is usually the result.
    let mut first = None;
    let mut at = 0;
    while let Some((before, [object, after @ ..])) = late.split_at_checked(at) {
        limit.next_index = object.index;
        let earlier = replay::up_to(scanner, listing, limit).await?.filter(|it| {
            let age_ms = newest.time_ms().saturating_sub(left_out_from_ms(it));
            it.state().epoch() == state.epoch() && (object.is_recent || age_ms <= LATE_MS_MAX)
        });
        late = if earlier.is_some() { before } else { after };
        first = earlier.map(|it| (it, object.key.clone())).or(first);
        at = late.len() / 2;
    }
    Ok(first)
}

/// Returns the log time of the first change that a limit has kept out of `replay`.
fn left_out_from_ms(replay: &RecoveredLog) -> u64 {
    replay
        .next_object_ms
        .as_ref()
        .map_or(replay.state().time_ms(), |it| *it.start())
}

/// Records what the recovery rebuilds, and reports what stays missing.
fn add_missing(
    CheckedChunks {
        repairs,
        repaired,
        lost,
        accepted,
        unchecked_count,
    }: CheckedChunks,
    mut found: BTreeMap<ChunkId, ArchivedChunk>,
    replay: &mut RecoveredLog,
    report: &mut RecoveryReport,
) {
    found.retain(|_, chunk| chunk.is_complete());
    report.rebuilt_objects = repaired;
    report.unchecked_chunks = unchecked_count;
    replay.lost_objects = lost
        .iter()
        .map(|it| it.key.clone())
        .chain(accepted)
        .collect();
    let mut missing = BTreeMap::<StreamId, Vec<_>>::new();
    for object in lost {
        if object.chunk_id().is_some_and(|id| found.contains_key(&id)) {
            report.rebuilt_objects.push(object.key);
        } else {
            // A placeholder never had an object.
            let key = object.intent.is_some().then_some(object.key);
            missing
                .entry(object.stream_id)
                .or_default()
                .push((object.offsets, key));
        }
    }
    for stream in &mut report.streams {
        let ranges = missing.remove(&stream.stream_id).unwrap_or_default();
        ranges
            .into_iter()
            .for_each(|(range, key)| stream.add_missing(range, key));
        report.losses.extend(stream.losses());
    }
    replay.repairs = repairs;
    replay.repairs.retain(|repair| {
        let is_rebuilt = |it: &ChunkRef| found.contains_key(&(repair.stream_id, it.base_offset));
        repair.has_replacements || repair.chunks.iter().any(is_rebuilt)
    });
    replay.rebuilt = found
        .into_iter()
        .map(|(id, chunk)| (id, Arc::new(chunk)))
        .collect();
}

/// Reports the streams and changes that the `newest` State has, and that `state` lacks.
fn add_left_out(state: &State, newest: &State, report: &mut RecoveryReport) {
    if state.applied() != newest.applied() {
        let created = newest
            .streams_by_name("", None)
            .filter(|it| state.stream(it.id).is_none());
        let created = created.filter(|it| it.first < it.next);
        let left_out = created.map(|it| Loss::LeftOut {
            stream: it.name.to_string(),
            from: it.first,
        });
        report.tail.extend(left_out);
        report.warnings.extend(undone_changes(state, newest));
        report
            .warnings
            .extend(erasures::undone_erasure_warnings(state, newest));
    }
}

/// Describes the rotations, revocations and deletions that `newest` has and `state` lacks.
fn undone_changes(state: &State, newest: &State) -> Vec<UndoneChange> {
    let mut warnings = Vec::new();
    let mut is_rotated = newest.is_kek_retired(state.kek_id());
    for stream in state.streams_by_name("", None) {
        let name = &stream.name;
        let Some(later) = newest.stream(stream.id) else {
            // No State shows how far the stream got before its deletion.
            let next = stream.next;
            let message = format!(
                "the deletion of stream {name} is undone, and any records from offset {next} on are \
                 left out"
            );
            warnings.push(UndoneChange {
                concerns_erasures: false,
                stream: Some(name.to_string()),
                message,
            });
            continue;
        };
        is_rotated |= later.key_generation() > stream.key_generation();
        if !grants(&stream.permissions).is_subset(&grants(&later.permissions)) {
            let message = format!("a revocation on stream {name} is undone: repeat it");
            warnings.push(UndoneChange {
                concerns_erasures: false,
                stream: Some(name.to_string()),
                message,
            });
        }
    }
    for subscription in state.subscriptions("") {
        let is_kept = newest
            .subscription(&subscription.name)
            .is_some_and(|later| {
                subscription
                    .streams
                    .iter()
                    .all(|it| later.streams.contains(it))
                    && subscription
                        .service_accounts
                        .iter()
                        .all(|it| later.service_accounts.contains(it))
            });
        if !is_kept {
            let name = &subscription.name;
            let message = format!("a revocation on subscription {name} is undone: repeat it");
            warnings.push(UndoneChange {
                concerns_erasures: false,
                stream: None,
                message,
            });
        }
    }
    if is_rotated {
        let text = "a key rotation is undone: keep the old key, and watch `pyramid keys status`";
        warnings.insert(
            0,
            UndoneChange {
                concerns_erasures: false,
                stream: None,
                message: text.to_owned(),
            },
        );
    }
    warnings
}

/// Returns each identity with the number of its role.
fn grants(permissions: &StreamPermissions) -> BTreeSet<(usize, &String)> {
    let roles = [
        &permissions.appenders,
        &permissions.readers,
        &permissions.managers,
        &permissions.erasers,
    ];
    let roles = roles.into_iter().enumerate();
    roles
        .flat_map(|(role, identities)| identities.iter().map(move |it| (role, it)))
        .collect()
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::command::Command;
    use pyramid_protocol::pb::stored::v1::{LossesChecked, LostRange};
    use pyramid_state::fixture::{ORDERS, TestLog, commit, id, key_stored, seal};

    use super::*;

    /// Returns a log with one chunk, and that chunk as missing and sealed at the running time 1000.
    fn with_missing_chunk() -> (TestLog, [LostObject; 1]) {
        let mut log = TestLog::with_orders(20);
        log.command(key_stored(ORDERS, 3));
        let intent = log.next_id().index;
        log.command(seal(ORDERS, 0, 20));
        log.command(Command::ChunkCommitted(commit(intent, 0, 20, (0, 1))));
        let lost = LostObject {
            stream_id: id(ORDERS),
            key: "chunk".parse().unwrap(),
            offsets: 0..20,
            chunk: Some(ChunkRef {
                sealed_running_ms: 1_000,
                ..ChunkRef::default()
            }),
            intent: Some(intent),
        };
        (log, [lost])
    }

    #[test]
    fn missing_object_is_late_for_five_minutes() {
        let (log, lost) = with_missing_chunk();
        let late = |running_ms| {
            let mut image = log.state.to_image();
            image.running_ms = running_ms;
            late_objects(
                &lost,
                &BTreeMap::new(),
                &log.state,
                &State::from_image(image).unwrap(),
            )
        };
        let index = log.next_id().index - 1;
        let key = lost[0].key.clone();
        let expected = LateObject {
            index,
            key,
            is_recent: true,
        };
        assert_eq!([late(301_000), late(301_001)], [vec![expected], vec![]]);
    }

    #[test]
    fn known_loss_is_not_late_even_before_it_was_found() {
        let (mut log, lost) = with_missing_chunk();
        let earlier = log.state.clone();
        assert_eq!(
            late_objects(&lost, &BTreeMap::new(), &earlier, &earlier).len(),
            1
        );
        log.command(Command::LossesChecked(LossesChecked {
            stream_id: ORDERS,
            base_offset: 0,
            next_offset: 20,
            lost: vec![LostRange {
                base_offset: 0,
                next_offset: 20,
                accepted: false,
            }],
        }));
        assert_eq!(
            late_objects(&lost, &BTreeMap::new(), &earlier, &log.state),
            []
        );
    }
}
