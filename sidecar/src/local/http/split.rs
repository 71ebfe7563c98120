//! An append with `split=true`: a body of any number of lines becomes several appends.
//!
//! The body is received in pieces, and each append is acknowledged before the next one is sent. So
//! the memory does not depend on the size of the body, and a failure leaves a prefix of its records.

use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode};
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};

use super::body::LineSplitter;
use super::problem::Problem;
use super::{AppendResponse, HttpApi, token, with_records};
use crate::local::limits::APPEND_COPIES;
use crate::local::upload::Upload;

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
    let Err(problem) = append_lines(api, stream, &mut upload, headers, &mut response).await else {
        return Ok(response);
    };
    if problem.status != StatusCode::REQUEST_TIMEOUT {
        upload.discard().await;
    }
    Err(with_progress(problem, response.record_count))
}

/// Adds each acknowledged append to `response`.
async fn append_lines(
    api: &HttpApi,
    stream: &str,
    upload: &mut Upload,
    headers: &HeaderMap,
    response: &mut AppendResponse,
) -> Result<(), Problem> {
    let refused = |problem: Problem| {
        api.service.record_refusal(stream, &problem.refusal);
        problem
    };
    let mut splitter = LineSplitter::new(headers).map_err(refused)?;
    let mut first_history = None;
    loop {
        let received = upload.receive_lines().await.map_err(Problem::from);
        let Some((mut lines, reservation)) = received.map_err(refused)? else {
            return Ok(());
        };
        let bytes_max = reservation.bytes() / APPEND_COPIES;
        let reservation = Arc::new(reservation);
        while let Some(records) = splitter.take(&mut lines, bytes_max).map_err(refused)? {
            let count = u64::from(records.count());
            let (stream, upstream) = api.route(stream)?;
            let request = pb::AppendRequest {
                stream,
                ..pb::AppendRequest::default()
            };
            let request = with_records(request, Some(records));
            let appended = api.send(upstream, request, &reservation).await?;
            let history = (appended.stream_id, appended.epoch);
            if let Err(problem) = check_history(*first_history.get_or_insert(history), history) {
                response.record_count = None;
                return Err(problem);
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

/// Adds the number of records that were written before a failure. Once there are any, the problem
/// must not invite the client to resend the body.
fn with_progress(mut problem: Problem, record_count: Option<u64>) -> Problem {
    problem.record_count = record_count;
    if let Some(count @ 1..) = record_count {
        let refusal = &mut problem.refusal;
        if refusal.retry {
            problem.status = StatusCode::INTERNAL_SERVER_ERROR;
        }
        refusal.retry = false;
        refusal.set_effect(Effect::Unknown);
        refusal.message = format!(
            "the first {count} records were written, so do not resend them; the rest failed: {}",
            refusal.message
        );
    }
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
            } = with_progress(Refusal::new(reason, "").into(), Some(count));
            assert_eq!((status.as_u16(), refusal.effect(), refusal.retry), expected);
        }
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
