//! The store monitor reads the owner file every few seconds.
//!
//! It thereby responds to challenges in time, and reports wrong settings or an unavailable or wrong
//! store before a chunk is delayed. Appends do not wait for it.

use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::v1::FaultKind;
use pyramid_runtime::text::error_chain;
use tokio::time::sleep;

use crate::log::raft::Consensus;
use crate::objects::context::period::LeaderPeriod;
use crate::objects::ownership::{self, CHECK_INTERVAL};

/// The delay before a failed object store check is repeated for confirmation.
const CONFIRM_DELAY: Duration = Duration::from_secs(1);

/// Checks the store during one term. Never returns.
pub(super) async fn run(consensus: Consensus, period: Arc<LeaderPeriod>) {
    loop {
        let store_error = check_store(&period).await;
        announce(&consensus, &period, store_error.as_ref());
        let store_error = store_error.map(|error| error_chain(&error));
        let has_changed = period.errors.lock().set_store_error(store_error.clone());
        match store_error {
            Some(error) if has_changed => tracing::error!(
                error,
                "the object store is unavailable; the write-ahead log is retained until it \
                     recovers"
            ),
            None if has_changed => tracing::info!("the object store is available again"),
            Some(_) | None => {}
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns why the object store is unusable, if it is. Neither a pending challenge nor the end
/// of leadership is an error of the store.
async fn check_store(period: &LeaderPeriod) -> Option<ownership::Error> {
    if period.ownership.check().await.is_ok() {
        return None;
    }
    sleep(CONFIRM_DELAY).await;
    match period.ownership.check().await {
        Ok(()) | Err(ownership::Error::Challenged | ownership::Error::Log(_)) => None,
        Err(error) => Some(error),
    }
}

/// Announces the leader's faults that concern the object store.
fn announce(consensus: &Consensus, period: &LeaderPeriod, store_error: Option<&ownership::Error>) {
    let kind = store_error.map(ownership::Error::fault_kind);
    for candidate in [
        FaultKind::OtherStore,
        FaultKind::StoreUnreachable,
        FaultKind::Upload,
    ] {
        let fault = store_error
            .filter(|_| kind == Some(candidate))
            .map(|it| error_chain(it));
        let uploads =
            (candidate == FaultKind::Upload).then(|| period.errors.lock().lasting_upload_error());
        consensus.set_fault(candidate, fault.or(uploads.flatten()));
    }
}
