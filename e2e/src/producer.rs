//! A producer of the client library that appends at a steady rate and must never see an error.
//!
//! Unlike an [`Appender`](crate::load::Appender), it leaves failover and retries to the library, so
//! it measures the behaviour that users get.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use parking_lot::Mutex;
use pyramid_client::producer::ResumeState;
use pyramid_client::{Client, Producer, append};
use pyramid_protocol::pb::v1::Appended;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::history::{Invocation, OperationResult};
use crate::load::{LoadGenerator, PROGRESS_TIMEOUT};

const PRODUCER_NAME: &str = "steady-producer";

/// The default delay between appends.
const INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of appends in flight.
const IN_FLIGHT_MAX: usize = 8;

/// The settings and the progress of a producer.
#[derive(Debug)]
pub struct SteadyProducer {
    interval: Duration,
    timeout: Duration,
    progress: Mutex<ProducerProgress>,
}

impl Default for SteadyProducer {
    fn default() -> Self {
        Self::new(INTERVAL, PROGRESS_TIMEOUT)
    }
}

#[derive(Debug, Default)]
struct ProducerProgress {
    /// When the newest acknowledged append was sent, and when it was acknowledged.
    last_acknowledged: Option<(Instant, Instant)>,
    longest_pause: Duration,
}

impl SteadyProducer {
    /// Creates a producer with this delay between appends, and this timeout for each.
    #[must_use]
    pub fn new(interval: Duration, timeout: Duration) -> Self {
        Self {
            interval,
            timeout,
            progress: Mutex::default(),
        }
    }

    /// Appends to a stream until the load is stopped.
    ///
    /// # Errors
    /// Fails if an append fails or overtakes an earlier one.
    pub async fn run(
        self: Arc<Self>,
        client: Client,
        stream: &str,
        load: Arc<LoadGenerator>,
        seed: u64,
    ) -> anyhow::Result<()> {
        let options = append::Options {
            in_flight_max: IN_FLIGHT_MAX,
            timeout: self.timeout,
            ..append::Options::default()
        };
        let mut producer = Producer::open(
            &client,
            stream.parse()?,
            PRODUCER_NAME,
            ResumeState::New,
            options,
        )
        .await?;
        let (sender, mut in_flight) = mpsc::channel(IN_FLIGHT_MAX);
        let send = async {
            // Owning the sender closes the channel when this block ends.
            let sender = sender;
            let mut rng = StdRng::seed_from_u64(seed);
            while !load.stop.is_cancelled() {
                let (numbers, records) = load.generate(1, &mut rng);
                let call = Invocation::Append {
                    stream: stream.to_owned(),
                    session: 0,
                    records: numbers,
                    expected: None,
                    producer: None,
                };
                let op = load.recorder.invoke(PRODUCER_NAME, call);
                let sent_at = Instant::now();
                sender
                    .send((op, sent_at, producer.append(&records).await))
                    .await?;
                sleep(self.interval).await;
            }
            Ok(())
        };
        let receive = async {
            let mut previous = None;
            while let Some((op, sent_at, pending)) = in_flight.recv().await {
                let appended = pending.await.map_err(|refusal| anyhow!("{refusal:?}"))?;
                let Appended {
                    first_offset: first,
                    next_offset: next,
                    duplicate,
                    ..
                } = appended;
                load.recorder.ok(
                    PRODUCER_NAME,
                    op,
                    OperationResult::Appended {
                        first,
                        next,
                        duplicate,
                    },
                );
                ensure!(
                    first > previous,
                    "offset {first:?} follows offset {previous:?}"
                );
                previous = first;
                self.record_acknowledgement(sent_at);
            }
            Ok(())
        };
        tokio::try_join!(send, receive)
            .map(drop)
            .context(PRODUCER_NAME)
    }

    fn record_acknowledgement(&self, sent_at: Instant) {
        let mut progress = self.progress.lock();
        let now = Instant::now();
        if let Some((_, before)) = progress.last_acknowledged.replace((sent_at, now)) {
            progress.longest_pause = progress.longest_pause.max(now - before);
        }
    }

    /// Returns whether an append that was sent after `instant` has been acknowledged.
    #[must_use]
    pub fn has_appended_since(&self, instant: Instant) -> bool {
        self.progress
            .lock()
            .last_acknowledged
            .is_some_and(|(sent_at, _)| sent_at > instant)
    }

    /// Returns the longest time between two acknowledgements since the previous call.
    #[must_use]
    pub fn take_longest_pause(&self) -> Duration {
        std::mem::take(&mut self.progress.lock().longest_pause)
    }
}
