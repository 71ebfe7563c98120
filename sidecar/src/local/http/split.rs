//! An append with `split=true`: a body of any number of lines becomes several appends.
//!
//! The body is received in pieces, and each append is acknowledged before the next one is sent. So
//! the memory does not depend on the size of the body, and a failure leaves a prefix of its records.
//! Errors name lines of the decompressed body, because the client never sees the appends.

use std::ops::Range;
use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode};
use pyramid_protocol::limits::RECORD_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};

use super::body::LineSplitter;
use super::problem::Problem;
use super::{AppendResponse, HttpApi, token, with_records};
use crate::local::limits::APPEND_COPIES;
use crate::local::upload::{self, Upload};

/// Appends all lines of the body, in order.
pub(super) async fn append(
    api: &HttpApi,
    stream: &str,
    mut upload: Upload,
    headers: &HeaderMap,
) -> Result<AppendResponse, Problem> {
    let mut response = AppendResponse {
        record_count: Some(0),
        ..AppendResponse::default()
    };
    let appended = append_lines(api, stream, &mut upload, headers, &mut response).await;
    let Err((problem, lines)) = appended else {
        return Ok(response);
    };
    if problem.status != StatusCode::REQUEST_TIMEOUT {
        upload.discard().await;
    }
    Err(with_progress(problem, response.record_count, lines))
}

/// Adds each acknowledged append to `response`. An error comes with the lines of the append that
/// has failed, or with an empty range at the first line that was not sent.
async fn append_lines(
    api: &HttpApi,
    stream: &str,
    upload: &mut Upload,
    headers: &HeaderMap,
    response: &mut AppendResponse,
) -> Result<(), (Problem, Range<u64>)> {
    let refused = |problem: Problem, line: u64| {
        api.service.record_refusal(stream, &problem.refusal);
        (problem, line..line)
    };
    let mut splitter = LineSplitter::new(headers).map_err(|it| refused(it, 1))?;
    let mut first_history = None;
    loop {
        let line = splitter.next_line();
        let received = upload.receive_lines().await;
        let received = received.map_err(|it| refused(upload_problem(it, line), line))?;
        let Some((mut piece, reservation)) = received else {
            return Ok(());
        };
        let bytes_max = reservation.bytes() / APPEND_COPIES;
        let reservation = Arc::new(reservation);
        loop {
            let first_line = splitter.next_line();
            let taken = splitter.take(&mut piece, bytes_max);
            let Some(records) = taken.map_err(|it| refused(it, splitter.next_line()))? else {
                break;
            };
            let failed = |problem: Problem| (problem, first_line..splitter.next_line());
            let count = u64::from(records.count());
            let (stream, upstream) = api.route(stream).map_err(|it| failed(it.into()))?;
            let request = pb::AppendRequest {
                stream,
                ..pb::AppendRequest::default()
            };
            let request = with_records(request, Some(records));
            let appended = api.send(upstream, request, &reservation).await;
            let appended = appended.map_err(|it| failed(it.into()))?;
            let history = (appended.stream_id, appended.epoch);
            if let Err(problem) = check_history(*first_history.get_or_insert(history), history) {
                response.record_count = None;
                return Err(failed(problem));
            }
            response.record_count = response.record_count.map(|it| it + count);
            response.first_offset = response.first_offset.or(appended.first_offset);
            response.next_offset = appended.next_offset;
            response.next = appended
                .next_offset
                .and_then(|it| token(appended.stream_id, appended.epoch, it));
        }
        // Compressed blank lines wait neither for the client nor for the Writer.
        tokio::task::yield_now().await;
    }
}

/// Describes a failure to receive the piece that starts at `line`.
fn upload_problem(error: upload::Error, line: u64) -> Problem {
    if matches!(error, upload::Error::TooLarge) {
        return Problem::too_large(format!(
            "line {line} is too long; a record holds at most {RECORD_BYTES_MAX} bytes"
        ));
    }
    error.into()
}

/// Checks that two appends have the same stream id and epoch. Otherwise the first may be lost.
fn check_history(first: (u64, u64), last: (u64, u64)) -> Result<(), Problem> {
    if first == last {
        return Ok(());
    }
    let reason = if first.0 == last.0 {
        Reason::EpochChanged
    } else {
        Reason::StreamRecreated
    };
    let text = "the stream was recovered or recreated during the request; read it to find out \
                which records it has";
    Err(Refusal::unknown(reason, text).into())
}

/// Adds what was written before the failure of `lines`. Once anything was, the problem must not
/// invite the client to resend the body. Without a count, even the earlier lines may be lost.
fn with_progress(mut problem: Problem, record_count: Option<u64>, lines: Range<u64>) -> Problem {
    let Some(count) = record_count else {
        return problem;
    };
    problem.record_count = record_count;
    let refusal = &mut problem.refusal;
    let first = lines.start;
    if refusal.effect() == Effect::NoEffect {
        problem.next_line = Some(first);
        if count == 0 {
            return problem;
        }
        refusal.message = format!(
            "all lines before line {first} were written, so fix the cause and continue from there: {}",
            refusal.message
        );
    } else {
        refusal.message = format!(
            "lines {first} to {} may have been written, and all earlier ones were; read the \
             stream before you continue: {}",
            lines.end - 1,
            refusal.message
        );
    }
    if refusal.retry {
        problem.status = StatusCode::INTERNAL_SERVER_ERROR;
    }
    refusal.retry = false;
    refusal.set_effect(Effect::Unknown);
    problem
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_is_invited_only_before_the_first_record() {
        for (reason, count, expected) in [
            (Reason::WalFull, 0, (429, Effect::NoEffect, true)),
            (Reason::WalFull, 1, (500, Effect::Unknown, false)),
            (Reason::Invalid, 1, (400, Effect::Unknown, false)),
        ] {
            let Problem {
                status, refusal, ..
            } = with_progress(Refusal::new(reason, "").into(), Some(count), 2..3);
            assert_eq!((status.as_u16(), refusal.effect(), refusal.retry), expected);
        }
    }

    #[test]
    fn lost_history_has_no_line_to_continue_from() {
        let problem = check_history((1, 0), (1, 1)).unwrap_err();
        let problem = with_progress(problem, None, 2..3);
        assert_eq!((problem.record_count, problem.next_line), (None, None));
    }

    #[test]
    fn appends_must_share_their_stream_id_and_epoch() {
        for (last, expected) in [
            ((1, 0), Ok(())),
            ((1, 1), Err(Reason::EpochChanged)),
            ((2, 0), Err(Reason::StreamRecreated)),
        ] {
            let checked = check_history((1, 0), last);
            assert_eq!(checked.map_err(|it| it.refusal.reason()), expected);
        }
    }
}
