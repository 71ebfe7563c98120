//! Asks the Writers which topics exist.

use std::collections::BTreeSet;
use std::time::Duration;

use pyramid_client::Client;
use pyramid_protocol::pb::v1::{GetStreamRequest, ListStreamsRequest};
use tokio::time::{Instant, timeout, timeout_at};

use crate::failure::{ErrorCode, Failure};
use crate::port::{Port, stream_name};

/// The time for looking up all topics of a request. Later requests of the connection wait for it.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of topics in the response to a request for all of them.
pub(crate) const LISTED_TOPICS_MAX: usize = 1024;
/// The number of streams that are requested at once. They fit the memory of the response.
const PAGE_LEN: u32 = 128;

/// Checks that a topic's stream exists, and that the pod has some permission on it.
pub(crate) async fn look_up(port: &Port, topic: &str, deadline: Instant) -> Result<(), Failure> {
    let route = port.host.route(&stream_name(topic)?)?;
    let request = GetStreamRequest {
        stream: route.stream,
    };
    match timeout_at(deadline, Box::pin(route.client.get_stream(request))).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.into_refusal().into()),
        Err(_) => Err(timed_out()),
    }
}

/// Returns the topics that the pod can see. An incomplete list is only logged: the response has no
/// field for an error, and some clients request all topics whenever they connect.
pub(crate) async fn list_topics(port: &Port) -> BTreeSet<String> {
    let log = |mut failure: Failure| {
        failure
            .reason
            .insert_str(0, "the list of all topics is incomplete: ");
        port.log_failure("", &failure);
    };
    let writers = port.host.writers().unwrap_or_else(|refusal| {
        log(refusal.into());
        Vec::new()
    });
    // A silent Writer must leave time for the others.
    let share = LOOKUP_TIMEOUT / u32::try_from(writers.len().max(1)).unwrap_or(u32::MAX);
    let mut topics = BTreeSet::new();
    for writer in writers {
        match timeout(share, Box::pin(add_topics(port, &writer, &mut topics))).await {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => log(failure),
            Err(_) => log(timed_out()),
        }
    }
    topics
}

async fn add_topics(
    port: &Port,
    writer: &Client,
    topics: &mut BTreeSet<String>,
) -> Result<(), Failure> {
    let mut request = ListStreamsRequest {
        limit: PAGE_LEN,
        ..ListStreamsRequest::default()
    };
    loop {
        let page = match writer.list_streams(request.clone()).await {
            Ok(page) => page,
            Err(error) => return Err(error.into_refusal().into()),
        };
        for stream in page.streams {
            if topics.len() == LISTED_TOPICS_MAX {
                let reason =
                    format!("it is limited to {LISTED_TOPICS_MAX}; request topics by name");
                return Err(Failure::new(ErrorCode::PolicyViolation, reason));
            }
            topics.extend(topic_name(port, &stream.name));
            request.after = stream.name;
        }
        if !page.more {
            return Ok(());
        }
    }
}

/// Returns the shortest topic that leads to a stream, if any does.
fn topic_name(port: &Port, stream: &str) -> Option<String> {
    let bare_name = stream.split_once('/').map_or(stream, |(_, name)| name);
    let candidates = [bare_name.to_owned(), stream.replace('/', "..")];
    candidates.into_iter().find(|topic| {
        stream_name(topic)
            .is_ok_and(|name| port.host.route(&name).is_ok_and(|it| it.stream == stream))
    })
}

fn timed_out() -> Failure {
    Failure::new(
        ErrorCode::RequestTimedOut,
        "the Writer did not respond in time; retry",
    )
}
