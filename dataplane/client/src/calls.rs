//! The unary calls of [`Client`], which are retried until the leader responds.

use std::time::Duration;

use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use tokio::time::{Instant, sleep_until};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::connection::{Client, Error};
use crate::retry::Retry;

/// The timeout for one attempt, so that a hung replica does not use up the whole call timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

impl Client {
    /// Returns the leader's view of a stream.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn get_stream(&self, request: pb::GetStreamRequest) -> Result<pb::StreamInfo, Error> {
        self.call(request, |mut grpc, request| async move { grpc.get_stream(request).await }).await
    }

    /// Lists streams, ordered by name.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn list_streams(
        &self,
        request: pb::ListStreamsRequest,
    ) -> Result<pb::ListStreamsResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.list_streams(request).await })
            .await
    }

    /// Creates or takes over a producer. A retry after a lost response takes over the producer that
    /// the first attempt created.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn init_producer(
        &self,
        request: pb::InitProducerRequest,
    ) -> Result<pb::InitProducerResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.init_producer(request).await })
            .await
    }

    /// Advances the first offset of a stream. Requires the `manage` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn trim(&self, request: pb::TrimRequest) -> Result<pb::TrimResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.trim(request).await }).await
    }

    /// Removes producers of a stream. Requires the `manage` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn remove_producers(
        &self,
        request: pb::RemoveProducersRequest,
    ) -> Result<pb::RemoveProducersResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.remove_producers(request).await })
            .await
    }

    /// Accepts the known losses of a stream. Requires the `manage` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn accept_loss(
        &self,
        request: pb::AcceptLossRequest,
    ) -> Result<pb::AcceptLossResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.accept_loss(request).await }).await
    }

    /// Seals the unsealed records into a chunk immediately. Requires the `manage` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn seal(&self, request: pb::SealRequest) -> Result<pb::SealResponse, Error> {
        self.call(request, |mut grpc, request| async move { grpc.seal(request).await }).await
    }

    /// Retries a call until it succeeds, fails permanently or times out.
    async fn call<R: Clone, T, F, Fut>(&self, request: R, attempt: F) -> Result<T, Error>
    where
        F: Fn(WriterClient<Channel>, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + self.call_timeout();
        let mut retry = Retry::default();
        loop {
            let writer = self.writer();
            let attempt_deadline = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
            let refusal = tokio::select! {
                biased;
                response = attempt(writer.grpc_client(), request.clone()) => match response {
                    Ok(response) => return Ok(response.into_inner()),
                    Err(status) => Refusal::from_status(&status),
                },
                refusal = writer.wait_until_unresponsive() => refusal,
                () = sleep_until(attempt_deadline) => {
                    Refusal::unknown(Reason::Unavailable, "request timed out")
                }
            };
            let delay = retry.record_failure(&writer, &refusal);
            if !refusal.retry {
                return Err(Error::Refused(Box::new(refusal)));
            }
            let retry_at = Instant::now() + delay.unwrap_or_default();
            if retry_at >= deadline {
                let address = retry.explained_by().unwrap_or(writer.address()).to_owned();
                return Err(Error::NoAnswer {
                    address,
                    last: Box::new(retry.final_error(refusal)),
                });
            }
            sleep_until(retry_at).await;
        }
    }
}
