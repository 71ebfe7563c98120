//! NATS JetStream.

use anyhow::Context as _;
use async_nats::jetstream::consumer::{DeliverPolicy, push};
use async_nats::jetstream::context::{Context, ContextBuilder};
use async_nats::jetstream::stream::Config;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use jetstream_extra::batch_publish::BatchPublishExt;

use crate::load::{AckFuture, Peer, Producer};

pub(crate) struct Nats {
    address: String,
    context: Context,
    is_atomic: bool,
}

impl Nats {
    pub(crate) async fn connect(address: &str, is_atomic: bool) -> anyhow::Result<Self> {
        let address = address.to_owned();
        Ok(Self { context: connect(&address).await?, address, is_atomic })
    }
}

/// Connects with an in-flight limit that fits the largest append.
async fn connect(address: &str) -> anyhow::Result<Context> {
    let client = async_nats::connect(address).await.context("connect to NATS")?;
    Ok(ContextBuilder::new().max_ack_inflight(100_000).build(client))
}

impl Peer for Nats {
    type Producer = NatsProducer;

    async fn create(&self, stream: &str) -> anyhow::Result<()> {
        let config = Config {
            name: stream.to_owned(),
            subjects: vec![stream.to_owned()],
            allow_atomic_publish: self.is_atomic,
            ..Config::default()
        };
        self.context.create_stream(config).await?;
        Ok(())
    }

    /// Opens a separate connection for the producer.
    async fn producer(&self, stream: &str) -> anyhow::Result<NatsProducer> {
        let context = connect(&self.address).await?;
        Ok(NatsProducer { context, subject: stream.to_owned(), is_atomic: self.is_atomic })
    }

    /// Uses an ordered consumer without acknowledgements, which is the fastest mode. It has flow
    /// control; other consumers would drop messages that are not received in time.
    async fn consume(
        &self,
        stream: &str,
    ) -> anyhow::Result<BoxStream<'static, anyhow::Result<usize>>> {
        let context = connect(&self.address).await?;
        let config = push::OrderedConfig {
            deliver_subject: context.client().new_inbox(),
            deliver_policy: DeliverPolicy::All,
            ..push::OrderedConfig::default()
        };
        let stream = context.get_stream(stream).await?;
        let messages = stream.create_consumer(config).await?.messages().await?;
        Ok(messages.map_ok(|_| 1).map_err(anyhow::Error::from).boxed())
    }
}

pub(crate) struct NatsProducer {
    context: Context,
    subject: String,
    is_atomic: bool,
}

impl Producer for NatsProducer {
    async fn append(&mut self, mut records: Vec<Bytes>) -> anyhow::Result<AckFuture> {
        if self.is_atomic {
            let last = records.pop().context("an append has a record")?;
            let mut batch = self.context.batch_publish().ack_first(false).build();
            for record in records {
                batch.add(self.subject.clone(), record).await?;
            }
            batch.commit(self.subject.clone(), last).await?;
            return Ok(futures::future::ok(()).boxed());
        }
        let mut answers = Vec::with_capacity(records.len());
        for record in records {
            answers.push(self.context.publish(self.subject.clone(), record).await?.into_future());
        }
        Ok(try_join_all(answers).map_ok(|_| ()).map_err(anyhow::Error::from).boxed())
    }
}
