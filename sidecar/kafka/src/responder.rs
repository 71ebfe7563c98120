//! The sending half of a connection. It waits for the results of appends, and writes the responses
//! in the order of the requests.

use std::io;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyramid_client::AppendSession;
use pyramid_client::append::{AppendResult, PendingAppend};
use pyramid_protocol::pb::v1::{Effect, Reason};
use pyramid_runtime::Reservation;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::failure::{ErrorCode, Failure};
use crate::port::Port;
use crate::wire::Response;

/// The maximum number of queued steps. A request with one small batch has three.
const STEPS_MAX: usize = 64;
/// The time in which a client must take a response. Later appends hold their memory until then.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The offset of a batch whose records are not adjacent. Most clients add each record's index even
/// to Kafka's -1. From this value, every sum stays negative.
const UNKNOWN_OFFSET: i64 = -(1 << 31);

/// One step in building a response.
pub(crate) enum Step {
    /// Waits for one part of the current batch.
    Append {
        pending: PendingAppend,
        session: Arc<AppendSession>,
        memory: Reservation,
    },
    /// Adds `fields` to the response, and then the outcome of the current batch.
    EndBatch {
        fields: Response,
        version: i16,
        topic: String,
        /// The reason why the batch, or the rest of it, was not sent to the Writer.
        failure: Option<Failure>,
    },
    /// Adds `fields` to the response, and sends it if the client expects one.
    EndResponse {
        fields: Vec<u8>,
        is_expected: bool,
        memory: Vec<Reservation>,
    },
    /// Drops the sender, to report that all earlier steps are done.
    Drain(oneshot::Sender<()>),
}

/// What the failures of batches require of a connection.
pub(crate) struct Signals {
    /// No further request may be read. After a transient failure, the batches that the client has
    /// already sent would overtake the failed one, or look like a gap in its sequence.
    pub(crate) closing: CancellationToken,
    /// A session has refused an append, and takes no others for that stream.
    pub(crate) is_session_broken: AtomicBool,
}

/// The queue from which [`run`] takes its steps.
pub(crate) struct StepQueue(mpsc::Sender<Step>);

impl StepQueue {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Step>) {
        let (sender, receiver) = mpsc::channel(STEPS_MAX);
        (Self(sender), receiver)
    }

    pub(crate) async fn push(&self, step: Step) -> io::Result<()> {
        let sent = self.0.send(step).await;
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Waits until no append is in flight. This method is cancel safe.
    pub(crate) async fn drain(&self) -> io::Result<()> {
        let (sender, drained) = oneshot::channel();
        self.push(Step::Drain(sender)).await?;
        let _closed = drained.await;
        Ok(())
    }
}

/// Performs the steps until the queue ends, and then closes the sending half.
pub(crate) async fn run(
    port: &Port,
    signals: &Signals,
    mut steps: mpsc::Receiver<Step>,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let _closing = signals.closing.clone().drop_guard();
    let mut response: Vec<u8> = Vec::new();
    let mut outcome = BatchOutcome::default();
    while let Some(step) = steps.recv().await {
        match step {
            Step::Append {
                pending,
                session,
                memory,
            } => {
                let result = pending.await;
                drop((session, memory));
                if result.is_err() {
                    signals.is_session_broken.store(true, Ordering::Relaxed);
                }
                outcome.add_part(result);
            }
            Step::EndBatch {
                mut fields,
                version,
                topic,
                failure,
            } => {
                let result = take(&mut outcome).finish(failure);
                if let Err(failure) = &result {
                    port.log_failure(&topic, failure);
                    if failure.is_transient() {
                        signals.closing.cancel();
                    }
                }
                put_batch_result(&mut fields, version, &result);
                response.extend(fields.bytes);
            }
            Step::EndResponse {
                fields,
                is_expected,
                memory,
            } => {
                let body = take(&mut response);
                if is_expected {
                    let mut frame = Response::default();
                    frame.put_length(body.len() + fields.len());
                    frame.bytes.extend(body);
                    frame.bytes.extend(fields);
                    let written = timeout(WRITE_TIMEOUT, output.write_all(&frame.bytes)).await;
                    written.map_err(|_| {
                        io::Error::other("the client does not read its responses")
                    })??;
                }
                drop(memory);
            }
            Step::Drain(sender) => drop(sender),
        }
    }
    output.shutdown().await
}

/// The combined result of the appends of one batch.
#[derive(Default)]
struct BatchOutcome {
    may_be_written: bool,
    /// Whether a part was written that is no duplicate.
    has_new_part: bool,
    /// The offsets of the written parts, if they are adjacent.
    offsets: Option<Range<u64>>,
    /// The first failure.
    failure: Option<Failure>,
}

impl BatchOutcome {
    fn add_part(&mut self, result: AppendResult) {
        match result {
            Ok(appended) => {
                let part = appended.first_offset.zip(appended.next_offset);
                self.offsets = match (self.offsets.take(), part) {
                    (None, Some((first, next))) if !self.may_be_written => Some(first..next),
                    (Some(earlier), Some((first, next))) if earlier.end == first => {
                        Some(earlier.start..next)
                    }
                    _ => None,
                };
                self.may_be_written = true;
                self.has_new_part |= !appended.duplicate;
            }
            Err(refusal) => {
                self.may_be_written |=
                    refusal.effect() != Effect::NoEffect && refusal.reason() != Reason::OutOfOrder;
                self.failure.get_or_insert_with(|| refusal.into());
            }
        }
    }

    /// Returns the offset of the batch, or [`UNKNOWN_OFFSET`] if it has none. `unsent` is the reason
    /// why some of it was not sent to the Writer.
    fn finish(self, unsent: Option<Failure>) -> Result<i64, Failure> {
        match self.failure.or(unsent) {
            // The batch only starts like an earlier one with its sequence, so no resend can succeed.
            Some(failure)
                if failure.code == ErrorCode::OutOfOrderSequenceNumber && !self.has_new_part =>
            {
                Err(failure)
            }
            Some(failure) if self.may_be_written => Err(Failure::new(
                ErrorCode::RequestTimedOut,
                format!(
                    "the batch may be written in whole or in part: {}",
                    failure.reason
                ),
            )),
            Some(failure) => Err(failure),
            None => Ok(self
                .offsets
                .and_then(|it| i64::try_from(it.start).ok())
                .unwrap_or(UNKNOWN_OFFSET)),
        }
    }
}

/// Writes the fields of a `Produce` response that follow a partition's index.
fn put_batch_result(out: &mut Response, version: i16, result: &Result<i64, Failure>) {
    let failure = result.as_ref().err();
    out.put_error_code(failure);
    out.put_i64(*result.as_ref().unwrap_or(&-1));
    out.put_i64(-1); // log_append_time_ms
    if version >= 5 {
        // Without a start of the log, Java resends the batch of an unknown producer unchanged.
        let needs_start = failure.is_some_and(|it| it.code == ErrorCode::UnknownProducerId);
        out.put_i64(if needs_start { 0 } else { -1 }); // log_start_offset
    }
    if version >= 8 {
        out.put_length(0); // record_errors
        out.put_error_message(failure);
    }
    out.put_tags();
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::{Appended, Refusal};

    use super::*;

    #[test]
    fn split_batch_reports_only_what_is_true_of_all_parts() {
        let at = |first: u64| -> AppendResult {
            Ok(Appended {
                first_offset: Some(first),
                next_offset: Some(first + 2),
                ..Appended::default()
            })
        };
        let too_old = Err(Refusal::unknown(Reason::OutOfOrder, ""));
        let refused = |reason| Err(Refusal::new(reason, ""));
        let unknown = Err(Refusal::unknown(Reason::Unavailable, ""));
        for (parts, expected) in [
            (vec![at(5), at(7), at(9)], Ok(5)),
            (vec![at(5), at(8), at(10)], Ok(UNKNOWN_OFFSET)),
            (
                vec![
                    at(5).map(|it| Appended {
                        duplicate: true,
                        ..it
                    }),
                    refused(Reason::OutOfOrder),
                ],
                Err(ErrorCode::OutOfOrderSequenceNumber),
            ),
            (
                vec![too_old, refused(Reason::SessionBroken)],
                Err(ErrorCode::OutOfOrderSequenceNumber),
            ),
            (
                vec![refused(Reason::Closed), refused(Reason::SessionBroken)],
                Err(ErrorCode::PolicyViolation),
            ),
            (
                vec![at(5), refused(Reason::Closed)],
                Err(ErrorCode::RequestTimedOut),
            ),
            (
                vec![refused(Reason::Closed), unknown],
                Err(ErrorCode::RequestTimedOut),
            ),
        ] {
            let mut outcome = BatchOutcome::default();
            for part in &parts {
                outcome.add_part(part.clone());
            }
            assert_eq!(
                outcome.finish(None).map_err(|it| it.code),
                expected,
                "{parts:?}"
            );
        }
    }
}
