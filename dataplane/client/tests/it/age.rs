//! Tests that the connection age limit loses no in-flight work.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt;
use pyramid_client::Reader;
use pyramid_client::append::{self, AppendSession, PendingAppend};
use pyramid_client::fake_network::ANY_PORT;
use pyramid_client::fake_writer::{DEADLINE, FakeWriter, value};
use pyramid_client::read::{Options, ReadEvent, Start};
use pyramid_protocol::Offset;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason};
use pyramid_runtime::net::ConnectionAge;
use tokio::time::{sleep, timeout};

use crate::{append_options, client, stream};

/// The number of appends that are kept in flight.
const IN_FLIGHT: usize = 20;

async fn writer(max: Duration, grace: Duration) -> FakeWriter {
    let writer = FakeWriter::start_with_age(ANY_PORT, &["a"], ConnectionAge { max, grace }).await;
    // The paused clock only advances, and connections only age, while all tasks wait.
    writer.change(|state| state.append_delay = Duration::from_millis(1));
    writer
}

/// Keeps appending until `is_enough` holds for the session count or an append is refused. Returns
/// the written values.
async fn append_until(
    writer: &FakeWriter,
    call_age: Duration,
    is_enough: impl Fn(usize) -> bool,
) -> Result<Vec<String>, pb::Refusal> {
    let options = append::Options {
        call_age,
        ..append_options()
    };
    let session = AppendSession::new(client(writer), options);
    let mut pending: VecDeque<PendingAppend> = VecDeque::new();
    let mut values = Vec::new();
    while !is_enough(writer.inspect(|state| state.sessions)) {
        let value = values.len().to_string();
        let request = pyramid_client::fake_writer::request("a", &value);
        values.push(value);
        pending.push_back(session.append(request).await);
        if pending.len() >= IN_FLIGHT {
            pending.pop_front().unwrap().await?;
        }
    }
    for pending in pending {
        pending.await?;
    }
    Ok(values)
}

#[tokio::test(start_paused = true)]
async fn connection_age_does_not_interrupt_appends() {
    let writer = writer(Duration::from_millis(50), Duration::from_secs(3600)).await;
    let appended = append_until(&writer, Duration::from_millis(50), |sessions| sessions >= 6);
    let values = timeout(DEADLINE, appended).await.unwrap().unwrap();
    assert_eq!(writer.values("a"), values);
}

/// Shows why calls are replaced: otherwise they are aborted with appends in flight.
#[tokio::test(start_paused = true)]
async fn call_older_than_the_grace_period_is_aborted() {
    let writer = writer(Duration::from_millis(50), Duration::from_millis(50)).await;
    let appended = append_until(&writer, Duration::from_secs(3600), |_| false);
    let refusal = timeout(DEADLINE, appended).await.unwrap().unwrap_err();
    assert_eq!(
        (refusal.reason(), refusal.effect()),
        (Reason::Unavailable, Effect::Unknown)
    );
}

#[tokio::test(start_paused = true)]
async fn read_resumes_after_its_connection_expires() {
    let writer = writer(Duration::from_millis(250), Duration::from_millis(250)).await;
    let options = Options {
        follow: true,
        ..Options::new(stream("a"), Start::Offset(Offset::START))
    };
    let mut reader = Reader::new(client(&writer), options);
    let mut taken = Vec::new();
    let reading = async {
        while writer.inspect(|state| state.reads) < 3 || taken.len() < 5 {
            // Let the connection age.
            sleep(Duration::from_millis(5)).await;
            writer.append("a", &[taken.len().to_string()]);
            if let ReadEvent::Batches(batches) = reader.next().await.unwrap().unwrap() {
                for record in batches.batches.iter().flat_map(|batch| batch.iter()) {
                    taken.push(value(&record.unwrap().1));
                }
            }
        }
    };
    timeout(DEADLINE, reading).await.unwrap();
    let written = writer.values("a");
    assert_eq!(taken, written[..taken.len()]);
}
