//! What the sender, the eraser and a review all need of a stream.

use bytes::Bytes;
use pyramid_client::{AppendSession, append};
use pyramid_protocol::limits::KEY_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;

use crate::problem::Problem;
use crate::shared::Route;

/// So many of the longest keys fit into a request.
const KEYS_PER_CALL_MAX: usize = 400;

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

/// Returns whether an erasure after `after` has selected such records, for each pair of a key and whether
/// the record is a deletion event.
pub(crate) async fn erased_keys(
    route: &Route,
    after: &str,
    records: &[(Bytes, bool)],
) -> Result<Vec<bool>, Problem> {
    let mut found = Vec::new();
    for records in records.chunks(KEYS_PER_CALL_MAX) {
        // No erasure names a longer key, or an empty one.
        let key = |(key, _): &(Bytes, bool)| match key.len() {
            0..=KEY_BYTES_MAX => key.clone(),
            _ => Bytes::new(),
        };
        let request = pb::CheckErasureRequest {
            stream: route.stream.clone(),
            keys: records.iter().map(key).collect(),
            after: after.to_owned(),
            end: None,
        };
        let response = route.client.check_erasure(request).await?;
        let answers = (response.was_erased.into_iter()).zip(response.was_event_erased);
        for ((_, is_event), (of_record, of_event)) in records.iter().zip(answers) {
            found.push(if *is_event { of_event } else { of_record });
        }
    }
    Ok(found)
}

/// Returns whether an erasure after `after` has selected records by their offsets.
pub(crate) async fn has_erased_offsets(route: &Route, after: &str) -> Result<bool, Problem> {
    let request = pb::CheckErasureRequest {
        stream: route.stream.clone(),
        after: after.to_owned(),
        ..Default::default()
    };
    Ok(route.client.check_erasure(request).await?.has_later_ranges)
}
