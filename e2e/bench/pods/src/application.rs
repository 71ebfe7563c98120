//! The push handler of a Pod. It checks positions, and remembers the markers that it has received.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_protocol::Batch;
use pyramid_protocol::pb::v1::consumer_server::Consumer;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{Accepted, Position, PushRequest, PushResponse, WrongOffset};
use tonic::{Request, Response, Status};

/// The state of an application, by cursor. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Database(Arc<Mutex<BTreeMap<String, CursorState>>>);

#[derive(Default)]
struct CursorState {
    position: Option<Position>,
    /// The highest marker of all accepted records.
    marker: u16,
}

impl Database {
    /// Returns the number of cursors that have received this marker.
    pub(crate) fn marked_cursors(&self, marker: u16) -> usize {
        let cursors = self.0.lock();
        cursors.values().filter(|it| it.marker >= marker).count()
    }

    fn apply(&self, push: PushRequest) -> anyhow::Result<PushResult> {
        let mut cursors = self.0.lock();
        let cursor = cursors.entry(push.cursor).or_default();
        let stored = cursor.position;
        if stored != push.base {
            return Ok(PushResult::WrongOffset(WrongOffset { stored }));
        }
        for batch in push.batches {
            for record in Batch::decode(batch)?.iter() {
                let (_, record) = record?;
                let marker = str::from_utf8(&record.value)?.trim().parse()?;
                cursor.marker = cursor.marker.max(marker);
            }
        }
        for (name, position) in push.positions {
            cursors.entry(name).or_default().position = Some(position);
        }
        Ok(PushResult::Accepted(Accepted { next: push.next }))
    }
}

pub(crate) struct Application {
    /// The Pod's own state, for its Broadcast subscriptions.
    pub(crate) cache: Database,
    /// The state of the Pod's service, for its Exclusive subscription.
    pub(crate) orders: Database,
}

#[tonic::async_trait]
impl Consumer for Application {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let push = request.into_inner();
        let result = if push.stream.starts_with("orders") {
            self.orders.apply(push)
        } else {
            self.cache.apply(push)
        };
        let result = Some(result.map_err(|error| Status::internal(format!("{error:#}")))?);
        Ok(Response::new(PushResponse { result }))
    }
}
