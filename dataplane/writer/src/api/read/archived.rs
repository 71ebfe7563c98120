//! [`ArchivedEnd`]: the offset at which a read of only archived records waits.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::Offset;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_state::Stream;
use pyramid_state::bookmark::Bookmark;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::member::Member;

/// How long a read waits for an unknown end. It covers the default archive interval, and is half the
/// time that a client waits for the first item.
const UNKNOWN_END_TIMEOUT: Duration = Duration::from_secs(5);

const UNKNOWN_END: &str = "waiting for the archive, because the stream or the leader is new; if this \
                           persists, check the Writer's object store";

/// The end of the archived records of one stream, during one term. It is a batch boundary.
pub(super) struct ArchivedEnd {
    confirmed: watch::Receiver<Option<Arc<Bookmark>>>,
    pub(super) offset: Offset,
}

impl ArchivedEnd {
    /// Waits until the stream and the current epoch are archived. No read may start before that,
    /// because a recovery could invalidate even its start position.
    pub(super) async fn find(member: &Member, stream: &Stream) -> Result<Self, Refusal> {
        let period = member.shipper.period().ok_or_else(|| member.not_leader())?;
        let mut end = Self {
            confirmed: period.archive.confirmed(),
            offset: Offset::START,
        };
        let known = async {
            while !end.update(stream) {
                end.changed().await;
            }
        };
        let known = timeout(UNKNOWN_END_TIMEOUT, known);
        let known = period.ended().run_until_cancelled(known).await;
        match known {
            Some(Ok(())) => Ok(end),
            Some(Err(_)) => Err(Refusal::new(Reason::Unavailable, UNKNOWN_END)),
            None => Err(member.not_leader()),
        }
    }

    /// Advances to the last confirmed round. Returns whether that includes the stream.
    pub(super) fn update(&mut self, stream: &Stream) -> bool {
        let confirmed = self.confirmed.borrow_and_update();
        let end = confirmed.as_ref().and_then(|it| it.end_of(stream));
        self.offset = end.unwrap_or(self.offset);
        end.is_some()
    }

    /// Waits for a round after the last [`Self::update`]. This method is cancel safe.
    pub(super) async fn changed(&mut self) {
        if self.confirmed.changed().await.is_err() {
            // The end of the term ends the read.
            pending::<()>().await;
        }
    }
}
