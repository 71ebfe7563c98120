//! [`InflightWindow`] tracks the unanswered requests of one `AppendEntries` call.
//!
//! openraft follows each commit with a request without entries, and takes the acknowledgement of an
//! entry as the response to such a request too. A deposed leader that reads old acknowledgements
//! could thereby renew its lease and pass a read barrier. The window therefore reports less than
//! was acknowledged until a request that was sent later has its response.

use std::collections::VecDeque;

use pyramid_protocol::pb::v1::{AppendEntriesRequest, LogId};

/// The maximum bytes of entries that a follower has not acknowledged yet. It bounds the memory that
/// a slow follower takes, on both sides.
const BYTES_MAX: usize = 8 << 20;

/// The maximum number of requests that a follower has not responded to yet.
pub(super) const REQUESTS_MAX: usize = 64;

/// The requests that have no response yet, oldest first.
#[derive(Default)]
pub(super) struct InflightWindow(VecDeque<SentRequest>);

struct SentRequest {
    len_bytes: usize,
    prev: Option<LogId>,
    /// The index of the last entry, if the request has any.
    last_index: Option<u64>,
    /// Whether openraft's next request had no entries.
    is_followed_by_commit: bool,
}

/// How to report a successful response to openraft.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Acknowledgement {
    Full,
    /// Report only the log up to this entry, which precedes the request.
    UpTo(Option<LogId>),
    /// Report nothing, because a later response acknowledges the same entries.
    Skip,
}

impl InflightWindow {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the index of the newest request's last entry, if it has any.
    pub(super) fn last_index(&self) -> Option<u64> {
        self.0.back()?.last_index
    }

    /// Returns whether openraft may produce another request. One more may be waiting to be sent.
    pub(super) fn has_space(&self) -> bool {
        let bytes: usize = self.0.iter().map(|request| request.len_bytes).sum();
        self.0.len() + 1 < REQUESTS_MAX && bytes < BYTES_MAX
    }

    /// Records that openraft has produced a request without entries, whether it is sent or not.
    pub(super) fn record_commit(&mut self) {
        if let Some(last) = self.0.back_mut() {
            last.is_followed_by_commit = true;
        }
    }

    pub(super) fn push(&mut self, request: &AppendEntriesRequest) {
        self.0.push_back(SentRequest {
            len_bytes: request
                .entries
                .iter()
                .map(|entry| entry.payload.len())
                .sum(),
            prev: request.prev,
            last_index: request
                .entries
                .last()
                .map(|it| it.id.map_or(0, |id| id.index)),
            is_followed_by_commit: false,
        });
    }

    /// Removes the oldest request, whose response has arrived.
    pub(super) fn pop(&mut self) -> Acknowledgement {
        match self
            .0
            .pop_front()
            .filter(|request| request.is_followed_by_commit)
        {
            None => Acknowledgement::Full,
            Some(request) if request.last_index.is_some() => Acknowledgement::UpTo(request.prev),
            Some(_) => Acknowledgement::Skip,
        }
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::RaftEntry;

    use super::*;

    const PREV_LOG_ID: Option<LogId> = Some(LogId { term: 1, index: 4 });

    fn request(payload_lens: &[usize]) -> AppendEntriesRequest {
        let entry = |len: &usize| RaftEntry {
            id: None,
            payload: vec![0; *len].into(),
        };
        let entries = payload_lens.iter().map(entry).collect();
        AppendEntriesRequest {
            prev: PREV_LOG_ID,
            entries,
            ..AppendEntriesRequest::default()
        }
    }

    #[test]
    fn response_never_counts_for_a_later_request() {
        let mut window = InflightWindow::default();
        window.push(&request(&[1]));
        for _ in 0..2 {
            window.record_commit();
            window.push(&request(&[]));
        }
        window.push(&request(&[1]));
        let whole = || Acknowledgement::Full;
        let before = Acknowledgement::UpTo(PREV_LOG_ID);
        assert_eq!(
            [(); 4].map(|()| window.pop()),
            [before, Acknowledgement::Skip, whole(), whole()]
        );
    }

    #[test]
    fn window_is_limited_by_bytes_and_by_requests() {
        let mut window = InflightWindow::default();
        window.push(&request(&[BYTES_MAX - 1]));
        assert!(window.has_space());
        window.push(&request(&[1]));
        assert!(!window.has_space());
        window.pop();
        let pushed = std::iter::from_fn(|| window.has_space().then(|| window.push(&request(&[1]))));
        assert_eq!(pushed.count(), REQUESTS_MAX - 2);
    }
}
