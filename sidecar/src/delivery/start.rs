//! Guards the first push of a stream. A missing position can mean that nothing was applied, but also that
//! the subscription or the stream has a new name.
//!
//! With a ticket, the database decides, from the [`Checks`] that this module collects. Another handler is
//! asked for its position in the stream of which this one is a copy.

use std::time::Duration;

use pyramid_protocol::origin::Origin;
use pyramid_protocol::pb::v1::StartFrom;
use pyramid_protocol::shard::position_name;
use pyramid_protocol::{Position, Shard, ShardCount, StreamId};
use pyramid_sql::ticket::{Checks, RENAMED_POSITION, USE_NEW_NAME};

use super::context::WorkerContext;
use super::settings::StreamSettings;
use crate::application::cursor_request::{self, Reply};
use crate::application::{ApplicationClient, Error, OtherPosition};
use crate::subscribed_stream::SubscribedStream;

/// The number of source streams that a ticket has room for.
const SOURCES_MAX: usize = 8;

/// Returns the client for the first push of a stream. The caller has a turn and a slot for that push.
pub(super) async fn first_push_client(
    shared: &WorkerContext,
    key: &SubscribedStream,
    settings: &StreamSettings,
) -> Result<ApplicationClient, Error> {
    let fetched = shared.stream_with_origins(&key.cursor.stream).await;
    let (stream, mut origins) = fetched.map_err(Error::Writer)?;
    origins.sort_by_key(|it| (it.source_id, it.first_offset));
    origins.dedup_by_key(|it| it.source_id);
    origins.truncate(SOURCES_MAX);
    // The position may also be in another copy of a source.
    let listed_sources: Vec<u64> = shared
        .assigned_ids
        .lock()
        .iter()
        .copied()
        .filter(|id| *id != stream.stream_id.get())
        .collect();
    let application = &shared.application;
    let timeout = settings.push_timeout;
    // This query also shows whether the handler uses tickets.
    if !origins.is_empty()
        && query(application, key, key.cursor.stream.as_str(), timeout)
            .await?
            .is_none()
        && !application.uses_tickets()
    {
        for origin in &origins {
            let is_listed = listed_sources.contains(&origin.source_id);
            refuse_source(application, key, origin, is_listed, timeout).await?;
        }
    }
    let is_earliest = settings.start_from == StartFrom::Earliest;
    Ok(application.with_checks(Checks {
        sources: origins
            .iter()
            .map(|it| (it.source_id, it.first_offset))
            .collect(),
        listed_sources,
        first_offset: is_earliest.then_some(stream.first_offset.get()),
        ..shared.identity.checks_for_start()
    }))
}

/// Fails if the subscription has a position in the source of a copy.
async fn refuse_source(
    application: &ApplicationClient,
    key: &SubscribedStream,
    origin: &Origin,
    is_source_listed: bool,
    timeout: Duration,
) -> Result<(), Error> {
    let stored = match query(application, key, &origin.source, timeout).await {
        Err(error) if says_renamed(&error, application.http().is_none()) => None,
        stored => stored?,
    };
    // A split marker keeps the id of the stream in which it was stored.
    let is_in_source = |it: Position| {
        it.stream_id.get() == origin.source_id || ShardCount::of_split_marker(it).is_some()
    };
    if stored.is_some_and(is_in_source) {
        return Err(Error::AmbiguousStart(OtherPosition {
            name: position_name(&key.subscription, &origin.source, None),
            is_in_source: true,
            is_source_listed,
            has_functions: false,
        }));
    }
    Ok(())
}

/// Returns whether an error says that a position was renamed. Over gRPC, a handler can respond with that
/// word only in the message of an error.
fn says_renamed(error: &Error, is_grpc: bool) -> bool {
    matches!(error, Error::Failed { advice, message, .. }
        if *advice == USE_NEW_NAME || (is_grpc && message.contains(RENAMED_POSITION)))
}

/// Returns the subscription's position in the whole of `stream`. Only the probe's cursor names that
/// stream, because a handler may refuse a stream that it does not expect.
async fn query(
    application: &ApplicationClient,
    key: &SubscribedStream,
    stream: &str,
    timeout: Duration,
) -> Result<Option<Position>, Error> {
    let probe = cursor_request::probe(&key.with_shard(Shard::WHOLE), StreamId::MIN);
    let cursor = position_name(&key.subscription, stream, None);
    let probe = cursor_request::with_cursor(probe, cursor);
    match cursor_request::send(application, probe, timeout).await {
        Ok(Reply::Stored(stored)) => Ok(stored),
        // The checks of the handler that follow the first push report this violation.
        Ok(Reply::Accepted) => Ok(None),
        Err(cursor_request::Error::Application(error)) => Err(error),
        Err(error @ (cursor_request::Error::NotReady | cursor_request::Error::Violation(_))) => {
            Err(Error::NotReady {
                address: application.address(),
                status: "no position".to_owned(),
                message: error.to_string(),
                retry_after: Duration::ZERO,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_errors_do_not_mean_a_renamed_position() {
        for (message, advice, is_grpc, expected) in [
            ("", USE_NEW_NAME, false, true),
            ("invalid position \"renamed\"", "", true, true),
            ("invalid position \"renamed\"", "", false, false),
            ("database is locked", "", true, false),
        ] {
            let error = Error::Failed {
                address: String::new(),
                status: String::new(),
                message: message.to_owned(),
                advice,
            };
            assert_eq!(says_renamed(&error, is_grpc), expected, "{message}");
        }
    }
}
