//! [`Outputs`]: lists the watermarks of the streams to which this pusher's outboxes send.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pyramid_outbox::{Config, Watermarks};
use pyramid_protocol::StreamName;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use crate::routes::Routes;

pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The streams to which this pusher's outboxes send.
pub(crate) struct Outputs {
    routes: watch::Receiver<Arc<Routes>>,
    pub(super) streams: BTreeSet<StreamName>,
    /// Whether this is the only pusher, as in `pyramid dev`. Its broadcast has one receiver.
    pub(super) is_only_pusher: bool,
    /// The start of the last listing, and the watermarks of each stream.
    listing: Mutex<Option<(Instant, Arc<[Watermarks]>)>>,
}

impl Outputs {
    pub(crate) fn new(routes: watch::Receiver<Arc<Routes>>, outboxes: &[Config]) -> Self {
        Self {
            routes,
            streams: outboxes.iter().flat_map(|it| it.streams.clone()).collect(),
            is_only_pusher: outboxes.iter().any(|it| it.lets_database_be_dropped),
            listing: Mutex::default(),
        }
    }

    /// Returns the watermarks as of now or later. Workers that ask together share one listing.
    pub(super) async fn watermarks(&self) -> Arc<[Watermarks]> {
        let asked_at = Instant::now();
        let mut listing = self.listing.lock().await;
        if let Some((_, found)) = listing.as_ref().filter(|(at, _)| *at > asked_at) {
            return Arc::clone(found);
        }
        let started_at = Instant::now();
        let routes = Arc::clone(&self.routes.borrow());
        let list = async |stream: String| {
            let client = &routes.upstream(&stream).ok()?.client;
            let listed = timeout(LOOKUP_TIMEOUT, client.list_cursors(&stream)).await;
            Some(Watermarks::new(&listed.ok()?.ok()?))
        };
        let names = self
            .streams
            .iter()
            .map(|it| routes.qualified_name(it.as_str()));
        let lists: Vec<_> = names.map(list).collect();
        let found: Arc<[_]> = join_all(lists).await.into_iter().flatten().collect();
        *listing = Some((started_at, Arc::clone(&found)));
        found
    }
}
