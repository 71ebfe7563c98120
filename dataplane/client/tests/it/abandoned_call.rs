//! Tests a call that the client has abandoned and that the Writer drains later.

use std::time::Duration;

use futures::future::join_all;
use pyramid_client::append::{AppendSession, Options};
use pyramid_client::fake_writer::{FakeWriter, request};
use pyramid_protocol::pb::v1::{Effect, Reason};
use pyramid_runtime::{Entropy, SeededEntropy};
use tokio::time::sleep;

use crate::client;

/// The number of 1 MB appends that exceeds the HTTP/2 window of an unread call.
const WINDOW_FILLING_APPENDS: usize = 8;

/// Returns 1 MB of random ASCII, which zstd cannot shrink by more than an eighth.
fn incompressible_text() -> String {
    let mut bytes = vec![0; 1_000_000];
    SeededEntropy::new(1).fill(&mut bytes);
    bytes
        .into_iter()
        .map(|byte| char::from(byte & 0x7F))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn abandoned_call_does_not_write_unsent_appends() {
    let writer = FakeWriter::with_streams(&["large", "late", "patient"]).await;
    writer.change(|state| state.stalled_sessions = 1);
    let options = Options {
        in_flight_bytes_max: 64 << 20,
        ..Options::default()
    };
    let session = AppendSession::new(client(&writer), options);
    let large = incompressible_text();
    let mut filling = Vec::new();
    let mut patient = Vec::new();
    for _ in 0..WINDOW_FILLING_APPENDS {
        filling.push(session.append(request("large", &large)).await);
    }
    let late = session.append(request("late", "never")).await;
    // These appends still have time for another call when the first ones expire.
    sleep(Duration::from_secs(1)).await;
    for value in ["1", "2", "3"] {
        patient.push(session.append(request("patient", value)).await);
    }
    // More data follows, so the Writer must read these appends before the call ends.
    for _ in 0..WINDOW_FILLING_APPENDS {
        filling.push(session.append(request("large", &large)).await);
    }

    let refusal = late.await.unwrap_err();
    assert_eq!(
        (refusal.reason(), refusal.effect()),
        (Reason::Unavailable, Effect::NoEffect)
    );
    let patient = join_all(patient).await;
    let offsets: Vec<_> = patient
        .into_iter()
        .map(|answer| answer.unwrap().first_offset)
        .collect();
    assert_eq!(offsets, [Some(0), Some(1), Some(2)]);
    let filling = join_all(filling).await;
    let effects = filling
        .into_iter()
        .map(|answer| answer.unwrap_err().effect());
    let maybe_written = effects.filter(|effect| *effect == Effect::Unknown).count();
    assert!(
        (1..WINDOW_FILLING_APPENDS).contains(&maybe_written),
        "{maybe_written} of {WINDOW_FILLING_APPENDS} filled the call"
    );

    writer.change(|state| state.stalled_sessions = 0);
    writer
        .wait_for("the first call ends", |state| state.ended_sessions == 1)
        .await;
    assert_eq!(writer.values("patient"), ["1", "2", "3"]);
    assert_eq!(writer.values("late"), Vec::<String>::new());
    assert!(writer.values("large").len() <= maybe_written);
}
