//! What the sender, the eraser and a review all need of a stream.

use pyramid_client::{AppendSession, append};
use pyramid_protocol::pb::v1 as pb;

use crate::problem::Problem;
use crate::shared::Route;

/// The identity of the stream that currently has the name, and the Writer's epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// `CLUSTER_ID/STREAM_ID`, which no recovery changes.
    pub(crate) target: String,
    pub(crate) epoch: u64,
    pub(crate) stream_id: u64,
}

impl History {
    pub(crate) fn new(info: &pb::StreamInfo) -> Self {
        let digits = info.cluster_id.iter().map(|byte| format!("{byte:02x}"));
        Self {
            target: format!("{}/{}", digits.collect::<Vec<_>>().concat(), info.stream_id),
            epoch: info.epoch,
            stream_id: info.stream_id,
        }
    }
}

pub(crate) fn new_session(route: &Route) -> AppendSession {
    let options = append::Options {
        in_flight_max: 1,
        // A refused batch should wait in the database, where it takes no memory from other streams.
        resend: false,
        ..append::Options::default()
    };
    AppendSession::new(route.client.clone(), options)
}

pub(crate) fn cursor_update(name: &str, base: String, next: String) -> pb::CursorUpdate {
    pb::CursorUpdate {
        name: name.to_owned(),
        base,
        next,
        ..pb::CursorUpdate::default()
    }
}

pub(crate) async fn get_stream(route: &Route) -> Result<pb::StreamInfo, Problem> {
    let stream = route.stream.clone();
    let info = route.client.get_stream(pb::GetStreamRequest { stream });
    Ok(info.await?)
}
