//! Checks that no offset has two contents within one epoch.
//!
//! The history checker compares everything with the final log, and so must ignore the records that
//! a recovery has lost. This check ignores nothing: it compares all acknowledgements, reads and
//! accepted pushes with each other.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::ensure;
use pyramid_e2e::history::{HistoryEvent, HistoryLine, Invocation, OperationResult, RecordRun};

/// The epoch of each recovered Writer, by the line of the history from which it gets appends.
pub(super) type EpochStarts = BTreeMap<usize, u64>;

/// Checks a history, and returns how often an offset was compared with an earlier observation.
pub(super) fn check(lines: &[HistoryLine], epochs: &EpochStarts) -> anyhow::Result<u64> {
    let mut calls = BTreeMap::new();
    let mut contents = BTreeMap::new();
    let mut comparisons = 0;
    for (number, HistoryLine { process, event, .. }) in lines.iter().enumerate() {
        if let HistoryEvent::Invoke { op, call } = event {
            let epoch = epochs.range(..=number).next_back().map(|(_, epoch)| *epoch);
            calls.insert(*op, (epoch.unwrap_or(0), call));
        }
        let HistoryEvent::Ok { op, result } = event else {
            continue;
        };
        let (epoch, call) = calls[op];
        let Some((stream, runs)) = observed_records(call, result) else {
            continue;
        };
        for (offset, record) in runs
            .into_iter()
            .flat_map(|run| (run.first..).zip(run.records))
        {
            match contents.entry((epoch, stream, offset)) {
                Entry::Vacant(entry) => {
                    entry.insert((record, process));
                }
                Entry::Occupied(entry) => {
                    let (first_record, first_process) = *entry.get();
                    ensure!(
                        record == first_record,
                        "offset {offset} of {stream} has two contents in epoch {epoch}: record \
                         {first_record} for {first_process}, and record {record} for {process}"
                    );
                    comparisons += 1;
                }
            }
        }
    }
    Ok(comparisons)
}

/// Returns the stream and the records whose offsets a successful operation has learned.
fn observed_records<'a>(
    call: &'a Invocation,
    result: &OperationResult,
) -> Option<(&'a str, Vec<RecordRun>)> {
    match (call, result) {
        (
            Invocation::Append {
                stream, records, ..
            },
            OperationResult::Appended {
                first: Some(first), ..
            },
        )
        | (
            Invocation::Push {
                stream,
                records,
                base: Some(first),
                ..
            },
            _,
        ) => Some((
            stream.as_str(),
            vec![RecordRun {
                first: *first,
                records: records.clone(),
            }],
        )),
        (Invocation::Read { stream, .. }, OperationResult::Read { pieces, .. }) => {
            Some((stream.as_str(), pieces.clone()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use pyramid_e2e::history::{HistoryRecorder, ReadPath};

    use super::*;

    type Observation = fn(u64) -> (Invocation, OperationResult);

    fn append(record: u64) -> (Invocation, OperationResult) {
        let stream = "orders".to_owned();
        let records = vec![record];
        (
            Invocation::Append {
                stream,
                session: 0,
                records,
                expected: None,
                producer: None,
            },
            OperationResult::Appended {
                first: Some(5),
                next: Some(6),
                duplicate: false,
            },
        )
    }

    fn read(record: u64) -> (Invocation, OperationResult) {
        let stream = "orders".to_owned();
        let path = ReadPath::Writer;
        let pieces = vec![RecordRun {
            first: 5,
            records: vec![record],
        }];
        (
            Invocation::Read {
                stream,
                session: 0,
                from: 5,
                path,
                complete: false,
            },
            OperationResult::Read {
                pieces,
                caught_up: None,
            },
        )
    }

    fn push(record: u64) -> (Invocation, OperationResult) {
        let subscription = "till".to_owned();
        let stream = "orders".to_owned();
        let records = vec![record];
        (
            Invocation::Push {
                subscription,
                stream,
                base: Some(5),
                next: 6,
                records,
            },
            OperationResult::Accepted { next: 6 },
        )
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_epoch_may_reuse_an_offset() {
        let observations: [Observation; 3] = [append, read, push];
        for observe in observations {
            let check_second = |record: u64, epoch: u64| {
                let recorder = HistoryRecorder::start();
                for (call, result) in [append(1), observe(record)] {
                    let op = recorder.invoke("client", call);
                    recorder.ok("client", op, result);
                }
                check(&recorder.lines(), &EpochStarts::from([(2, epoch)])).ok()
            };
            let results = [check_second(1, 0), check_second(2, 0), check_second(2, 1)];
            assert_eq!(results, [Some(1), None, Some(0)]);
        }
    }
}
