//! The unary calls of [`Client`], which are retried until the leader responds.

use std::time::Duration;

use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use tokio::time::{Instant, sleep_until};
use tonic::{Response, Status};

use crate::connection::{Client, Error};
use crate::history::WriterChannel;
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
        self.call(request, |mut grpc, request| async move {
            grpc.get_stream(request).await
        })
        .await
    }

    /// Reports on an outbox. This call is only for Pyramid's own programs.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn report_outbox(
        &self,
        request: pb::ReportOutboxRequest,
    ) -> Result<pb::ReportOutboxResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.report_outbox(request).await
        })
        .await
    }

    /// Waits for a few seconds until an outbox is asked for a flush. This call is only for Pyramid's
    /// own programs, like [`Client::check_applied`].
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn wait_for_flush(
        &self,
        request: pb::WaitForFlushRequest,
    ) -> Result<pb::WaitForFlushResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.wait_for_flush(request).await
        })
        .await
    }

    /// Returns how far a subscription and the outboxes of its streams have come.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn check_applied(
        &self,
        request: pb::CheckAppliedRequest,
    ) -> Result<pb::CheckAppliedResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.check_applied(request).await
        })
        .await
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
        self.call(request, |mut grpc, request| async move {
            grpc.list_streams(request).await
        })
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
        self.call(request, |mut grpc, request| async move {
            grpc.init_producer(request).await
        })
        .await
    }

    /// Advances the first offset of a stream. Requires the `manage` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn trim(&self, request: pb::TrimRequest) -> Result<pb::TrimResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.trim(request).await
        })
        .await
    }

    /// Erases records, and waits until that is archived. Requires the `erase` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time. The records may then be
    /// unreadable already. Repeating the request erases nothing more.
    pub async fn erase(&self, request: pb::EraseRequest) -> Result<pb::EraseResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.erase(request).await
        })
        .await
    }

    /// Returns what a trim or another retention would discard, and who has not read that.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn check_trim(
        &self,
        request: pb::CheckTrimRequest,
    ) -> Result<pb::CheckTrimResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.check_trim(request).await
        })
        .await
    }

    /// Returns the subscriptions that an erasure would overtake, and the keys that were erased before.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn check_erasure(
        &self,
        request: pb::CheckErasureRequest,
    ) -> Result<pb::CheckErasureResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.check_erasure(request).await
        })
        .await
    }

    /// Lists the pending and the last complete erasures of a stream, ordered by id. Requires the
    /// `erase` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses a call or does not respond in time.
    pub async fn list_erasures(&self, stream: &str) -> Result<Vec<pb::Erasure>, Error> {
        self.list_erasures_after(stream, 0).await
    }

    /// Works like [`Client::list_erasures`], for the erasures with higher ids.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses a call or does not respond in time.
    pub async fn list_erasures_after(
        &self,
        stream: &str,
        after_id: u64,
    ) -> Result<Vec<pb::Erasure>, Error> {
        let mut request = pb::ListErasuresRequest {
            stream: stream.to_owned(),
            after_id,
        };
        let mut erasures = Vec::new();
        loop {
            let page = self
                .call(request.clone(), |mut grpc, it| async move {
                    grpc.list_erasures(it).await
                })
                .await?;
            let last = page.erasures.last().filter(|_| page.more).map(|it| it.id);
            erasures.extend(page.erasures);
            let Some(after_id) = last else {
                return Ok(erasures);
            };
            request.after_id = after_id;
        }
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
        self.call(request, |mut grpc, request| async move {
            grpc.remove_producers(request).await
        })
        .await
    }

    /// Lists all cursors of a stream, ordered by name. A long list takes several
    /// calls, between which cursors may move.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses a call or does not respond in time.
    pub async fn list_cursors(&self, stream: &str) -> Result<Vec<pb::Cursor>, Error> {
        Ok(self.list_cursor_pages(stream).await?.cursors)
    }

    /// Works like [`Client::list_cursors`], and returns the last page with the cursors of all pages.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses a call or does not respond in time.
    pub async fn list_cursor_pages(&self, stream: &str) -> Result<pb::ListCursorsResponse, Error> {
        let mut request = pb::ListCursorsRequest {
            stream: stream.to_owned(),
            after: String::new(),
        };
        let mut cursors = Vec::new();
        loop {
            let page = self
                .call(request.clone(), |mut grpc, it| async move {
                    grpc.list_cursors(it).await
                })
                .await?;
            let last = page
                .cursors
                .last()
                .filter(|_| page.more)
                .map(|it| it.name.clone());
            cursors.extend(page.cursors);
            let Some(after) = last else {
                return Ok(pb::ListCursorsResponse { cursors, ..page });
            };
            request.after = after;
        }
    }

    /// Sets or removes cursors of a stream. Requires the `manage` permission, unless the caller
    /// removes its own cursor.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time. A change whose effect is
    /// unknown is not resent, because that would move back a cursor that has advanced since.
    pub async fn change_cursors(
        &self,
        request: pb::ChangeCursorsRequest,
    ) -> Result<pb::ChangeCursorsResponse, Error> {
        // Find the leader first, because a failed connection leaves the effect of a call unknown.
        let stream = request.stream.clone();
        self.get_stream(pb::GetStreamRequest { stream }).await?;
        self.call_with(false, request, |mut grpc, it| async move {
            grpc.change_cursors(it).await
        })
        .await
    }

    /// Returns a position of an at-least-once subscription. This call is only for Pyramid's own
    /// programs, like [`Client::store_position`] and [`Client::replay`].
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn get_position(
        &self,
        request: pb::GetPositionRequest,
    ) -> Result<pb::GetPositionResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.get_position(request).await
        })
        .await
    }

    /// Compares a position of an at-least-once subscription, and advances it.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time. A retry after a lost
    /// response gets `WRONG_CURSOR` if the first attempt has succeeded.
    pub async fn store_position(
        &self,
        request: pb::StorePositionRequest,
    ) -> Result<pb::StorePositionResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.store_position(request).await
        })
        .await
    }

    /// Moves the positions of an at-least-once subscription in one stream back.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time. A replay whose effect is
    /// unknown is not resent, because that could deliver its records once more.
    pub async fn replay(&self, request: pb::ReplayRequest) -> Result<pb::ReplayResponse, Error> {
        // Find the leader first, because a failed connection leaves the effect of a call unknown.
        let stream = request.stream.clone();
        self.get_stream(pb::GetStreamRequest { stream }).await?;
        self.call_with(false, request, |mut grpc, it| async move {
            grpc.replay(it).await
        })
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
        self.call(request, |mut grpc, request| async move {
            grpc.accept_loss(request).await
        })
        .await
    }

    /// Seals the unsealed records into a chunk immediately. Requires the `manage` permission.
    ///
    /// # Errors
    ///
    /// Fails if the Writer refuses the call or does not respond in time.
    pub async fn seal(&self, request: pb::SealRequest) -> Result<pb::SealResponse, Error> {
        self.call(request, |mut grpc, request| async move {
            grpc.seal(request).await
        })
        .await
    }

    /// Retries a call until it succeeds, fails permanently or times out.
    async fn call<R: Clone, T, F, Fut>(&self, request: R, attempt: F) -> Result<T, Error>
    where
        F: Fn(WriterClient<WriterChannel>, R) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with(true, request, attempt).await
    }

    /// Works like [`Client::call`], but retries after an unknown effect only if `is_idempotent`.
    async fn call_with<R: Clone, T, F, Fut>(
        &self,
        is_idempotent: bool,
        request: R,
        attempt: F,
    ) -> Result<T, Error>
    where
        F: Fn(WriterClient<WriterChannel>, R) -> Fut,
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
            let refusal = refusal.for_append(is_idempotent);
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
