//! What the audit log records of each RPC.
//!
//! The ports serve both services through [`Audited`], so a new RPC does not compile until it has a
//! row here. A row names each argument that it logs. It never logs a whole request, which could
//! contain a record or a key.

use pyramid_protocol::pb::v1::admin_server::Admin;
use pyramid_protocol::pb::v1::change_cursors_request::Change as CursorChange;
use pyramid_protocol::pb::v1::writer_server::Writer;
use pyramid_protocol::pb::v1::{self as pb, Effect, Refusal};
use pyramid_runtime::audit::Event;
use tonic::{Request, Response, Status, Streaming};

use self::Rule::{Change, Detailed, FirstStore, PerItem, Query, Unaudited};
use crate::api::audit::ConnectionAudit;
use crate::api::erase::check_reason;

/// A service whose calls are audited.
pub(super) struct Audited<S>(pub(super) S);

/// When a call with the response `T` gets a line.
enum Rule<T> {
    /// Every call does, because a manager or an administrator asks for a change.
    Change(Event),
    /// Every call does. The `full` line can be long, so a call without an effect gets the `brief` one.
    Detailed {
        brief: Event,
        full: Box<Event>,
        with_response: fn(Event, &T) -> Event,
    },
    /// Every call does until the connection has stored a position of this subscription and stream.
    /// After that, a denied call does.
    FirstStore(Event),
    /// A denied call does.
    Query(Event),
    /// The call has many messages or items, which its handler passes to the [`ConnectionAudit`].
    PerItem,
    /// No call does. It stores nothing durable, and only its port can deny it.
    Unaudited,
}

impl<T> Rule<T> {
    async fn apply(
        self,
        audit: ConnectionAudit,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Response<T>, Status> {
        let mut pending = match &self {
            Change(event) => Some(audit.start_change(event.clone())),
            Detailed { full, .. } => Some(audit.start_change(Event::clone(full))),
            FirstStore(event) if !audit.has_stored(event) => {
                Some(audit.start_change(event.clone()))
            }
            FirstStore(_) | Query(_) | PerItem | Unaudited => None,
        };
        let result = call.await;
        let refusal = result.as_ref().err().map(Refusal::from_status);
        match (self, &mut pending, &result, &refusal) {
            (
                Detailed {
                    full,
                    with_response,
                    ..
                },
                Some(pending),
                Ok(response),
                _,
            ) => {
                pending.replace(with_response(*full, response.get_ref()));
            }
            (Detailed { brief, .. }, Some(pending), _, Some(it))
                if it.effect() == Effect::NoEffect =>
            {
                pending.replace(brief);
            }
            (FirstStore(event), Some(_), Ok(_), _) => audit.remember_store(&event),
            (FirstStore(event) | Query(event), None, _, Some(it)) => {
                audit.refused(event, it.reason());
            }
            _ => {}
        }
        if let Some(pending) = pending {
            pending.finish(refusal.as_ref());
        }
        result
    }
}

/// Implements a service, with these response streams, for [`Audited`].
macro_rules! audited {
    (
        $service:ident [$($stream:ident),*]
        $($name:ident: $method:ident($request:ty) -> $response:ty = $rule:expr;)*
    ) => {
        #[tonic::async_trait]
        impl<S: $service> $service for Audited<S> {
            $(type $stream = S::$stream;)*

            $(async fn $method(
                &self,
                request: Request<$request>,
            ) -> Result<Response<$response>, Status> {
                let audit = ConnectionAudit::of(&request)?;
                let action = concat!(stringify!($service), "/", stringify!($name));
                let rule = rule_for(request.get_ref(), action, $rule);
                rule.apply(audit, self.0.$method(request)).await
            })*
        }
    };
}

/// Evaluates a row, and gives its closure the types of its arguments.
fn rule_for<T, R>(
    request: &T,
    action: &'static str,
    row: impl FnOnce(&T, Event) -> Rule<R>,
) -> Rule<R> {
    row(request, Event::new(action))
}

audited! {
    Writer [AppendStream, ReadStream, WatchStream, AttachStream]

    Append: append(Streaming<pb::AppendRequest>) -> S::AppendStream = |_, _| PerItem;
    Read: read(pb::ReadRequest) -> S::ReadStream = |_, _| PerItem;
    Watch: watch(pb::WatchRequest) -> S::WatchStream = |_, _| PerItem;
    Attach: attach(Streaming<pb::AttachRequest>) -> S::AttachStream = |_, _| PerItem;

    Trim: trim(pb::TrimRequest) -> pb::TrimResponse =
        |it, event| Change(event.stream(&it.stream).detail("first_offset", it.first_offset));
    Erase: erase(pb::EraseRequest) -> pb::EraseResponse =
        |it, event| erasure_rule(event, it);
    Seal: seal(pb::SealRequest) -> pb::SealResponse = |it, event| Change(event.stream(&it.stream));
    AcceptLoss: accept_loss(pb::AcceptLossRequest) -> pb::AcceptLossResponse =
        |it, event| Change(event.stream(&it.stream).detail("lost_records", it.lost_records));
    RemoveProducers: remove_producers(pb::RemoveProducersRequest) -> pb::RemoveProducersResponse =
        |it, event| Change(with_producers(event, Some(it)));
    ChangeCursors: change_cursors(pb::ChangeCursorsRequest) -> pb::ChangeCursorsResponse =
        |it, event| Change(with_cursors(event, Some(it)));
    Replay: replay(pb::ReplayRequest) -> pb::ReplayResponse =
        |it, event| Change(with_replay(event, Some(it)));

    GetStream: get_stream(pb::GetStreamRequest) -> pb::StreamInfo =
        |it, event| Query(event.stream(&it.stream));
    GetPosition: get_position(pb::GetPositionRequest) -> pb::GetPositionResponse =
        |it, event| Query(event.stream(&it.stream).subscription(&it.subscription));
    StorePosition: store_position(pb::StorePositionRequest) -> pb::StorePositionResponse =
        |it, event| FirstStore(with_position(event, it));
    InitProducer: init_producer(pb::InitProducerRequest) -> pb::InitProducerResponse =
        |it, event| Query(event.stream(&it.stream));
    ListCursors: list_cursors(pb::ListCursorsRequest) -> pb::ListCursorsResponse =
        |it, event| Query(event.stream(&it.stream));
    CheckTrim: check_trim(pb::CheckTrimRequest) -> pb::CheckTrimResponse =
        |it, event| Query(event.stream(&it.stream));
    CheckErasure: check_erasure(pb::CheckErasureRequest) -> pb::CheckErasureResponse =
        |it, event| Query(event.stream(&it.stream));
    CheckApplied: check_applied(pb::CheckAppliedRequest) -> pb::CheckAppliedResponse =
        |it, event| Query(event.subscription(&it.subscription));
    ListErasures: list_erasures(pb::ListErasuresRequest) -> pb::ListErasuresResponse =
        |it, event| Query(event.stream(&it.stream));

    ListStreams: list_streams(pb::ListStreamsRequest) -> pb::ListStreamsResponse = |_, _| Unaudited;
    ReportOutbox: report_outbox(pb::ReportOutboxRequest) -> pb::ReportOutboxResponse =
        |_, _| Unaudited;
    WaitForFlush: wait_for_flush(pb::WaitForFlushRequest) -> pb::WaitForFlushResponse =
        |_, _| Unaudited;
    CheckLeader: check_leader(pb::CheckLeaderRequest) -> pb::CheckLeaderResponse = |_, _| Unaudited;
    GetMembers: get_members(pb::GetMembersRequest) -> pb::GetMembersResponse = |_, _| Unaudited;
}

audited! {
    Admin []

    PutStreams: put_streams(pb::PutStreamsRequest) -> pb::PutStreamsResponse = |_, _| PerItem;
    PutSubscriptions: put_subscriptions(pb::PutSubscriptionsRequest)
        -> pb::PutSubscriptionsResponse = |_, _| PerItem;

    DeleteStream: delete_stream(pb::DeleteStreamRequest) -> pb::DeleteStreamResponse =
        |it, event| Change(event.stream(&it.name).detail("stream_id", it.stream_id));
    SetClosed: set_closed(pb::SetClosedRequest) -> pb::SetClosedResponse = |it, event| {
        Change(event.stream(&it.name).detail("closed", it.closed).detail("for_good", it.for_good))
    };
    RemoveProducers: remove_producers(pb::AdminRemoveProducersRequest)
        -> pb::RemoveProducersResponse =
        |it, event| Change(with_producers(event, it.request.as_ref()));
    ChangeCursors: change_cursors(pb::AdminChangeCursorsRequest) -> pb::ChangeCursorsResponse =
        |it, event| Change(with_cursors(event, it.request.as_ref()));
    DeleteSubscription: delete_subscription(pb::DeleteSubscriptionRequest)
        -> pb::DeleteSubscriptionResponse = |it, event| Change(event.subscription(&it.name));
    Replay: replay(pb::AdminReplayRequest) -> pb::ReplayResponse =
        |it, event| Change(with_replay(event, it.request.as_ref()));
    Bootstrap: bootstrap(pb::BootstrapRequest) -> pb::BootstrapResponse =
        |it, event| Change(event.detail("ignore_other_clusters", it.ignore_other_clusters));
    Recover: recover(pb::RecoverRequest) -> pb::RecoverResponse =
        |it, event| Change(with_recovery(event, it));
    ContinueFromSurvivor: continue_from_survivor(pb::ContinueFromSurvivorRequest)
        -> pb::ContinueFromSurvivorResponse =
        |it, event| Change(event.detail("epoch", it.epoch));
    SetDrained: set_drained(pb::SetDrainedRequest) -> pb::SetDrainedResponse =
        |it, event| Change(event.detail("drained", it.drained));
    EndRecoveryWindow: end_recovery_window(pb::EndRecoveryWindowRequest)
        -> pb::EndRecoveryWindowResponse = |_, event| Change(event);
    DiscardEpoch: discard_epoch(pb::DiscardEpochRequest) -> pb::DiscardEpochResponse =
        |it, event| Change(event.optional("epoch", it.epoch));
    ConfirmKek: confirm_kek(pb::ConfirmKekRequest) -> pb::ConfirmKekResponse =
        |_, event| Change(event);
    Adopt: adopt(pb::AdoptRequest) -> pb::AdoptResponse =
        |it, event| Change(event.detail("node_id", it.node_id));
    AddLearner: add_learner(pb::AddLearnerRequest) -> pb::AddLearnerResponse =
        |it, event| Change(with_replica(event, it.replica.as_ref()));
    RemoveLearner: remove_learner(pb::RemoveLearnerRequest) -> pb::RemoveLearnerResponse =
        |it, event| Change(event.detail("node_id", it.node_id));
    ChangeMembership: change_membership(pb::ChangeMembershipRequest)
        -> pb::ChangeMembershipResponse = |it, event| Change(event.detail("voters", &it.voters));
    SetAddress: set_address(pb::SetAddressRequest) -> pb::SetAddressResponse =
        |it, event| Change(with_replica(event, it.replica.as_ref()));
    SetFeatureLevel: set_feature_level(pb::SetFeatureLevelRequest) -> pb::SetFeatureLevelResponse =
        |it, event| Change(event.detail("level", it.level));
    TransferLeadership: transfer_leadership(pb::TransferLeadershipRequest)
        -> pb::TransferLeadershipResponse = |it, event| Change(event.detail("to", it.to));

    GetInfo: get_info(pb::GetInfoRequest) -> pb::GetInfoResponse = |_, _| Unaudited;
    GetStreamConfig: get_stream_config(pb::GetStreamConfigRequest) -> pb::GetStreamConfigResponse =
        |_, _| Unaudited;
    GetSubscription: get_subscription(pb::GetSubscriptionRequest) -> pb::GetSubscriptionResponse =
        |_, _| Unaudited;
    CheckApplied: check_applied(pb::CheckAppliedRequest) -> pb::CheckAppliedResponse =
        |_, _| Unaudited;
    ListConfig: list_config(pb::ListConfigRequest) -> pb::ListConfigResponse = |_, _| Unaudited;
    ListCursors: list_cursors(pb::ListCursorsRequest) -> pb::ListCursorsResponse = |_, _| Unaudited;
    ListSubscriptionStats: list_subscription_stats(pb::ListSubscriptionStatsRequest)
        -> pb::ListSubscriptionStatsResponse = |_, _| Unaudited;
}

/// Describes an item of `PutStreams`. Its lists are never cut, or a long one could hide a grant.
pub(super) fn stream_event(put: &pb::PutStream) -> Event {
    let none = pb::StreamPermissions::default();
    let permissions = put.permissions.as_ref().unwrap_or(&none);
    let settings = put.settings.unwrap_or_default();
    Event::new("Admin/PutStreams")
        .stream(&put.name)
        .detail("appenders", &permissions.appenders)
        .detail("readers", &permissions.readers)
        .detail("managers", &permissions.managers)
        .detail("erasers", &permissions.erasers)
        .detail("retention_ms", settings.retention_ms)
        .detail("retention_bytes", settings.retention_bytes)
}

/// Describes an item of `PutSubscriptions`. Skips are only counted, because they can contain keys.
pub(super) fn subscription_event(put: &pb::PutSubscription) -> Event {
    Event::new("Admin/PutSubscriptions")
        .subscription(&put.name)
        .detail("streams", &put.streams)
        .detail("service_accounts", &put.service_accounts)
        .detail("paused", put.paused)
        .detail("skips", put.skips.len())
        .optional("parking", put.parking.as_ref().map(|it| &it.stream))
}

/// Only counts the keys, because the log would otherwise keep what is erased.
fn erasure_rule(event: Event, request: &pb::EraseRequest) -> Rule<pb::EraseResponse> {
    // An invalid reason may contain a key.
    let reason = check_reason(request).map_or("", |()| request.reason.as_str());
    let offset_count = request
        .ranges
        .iter()
        .map(|it| it.next_offset.saturating_sub(it.base_offset))
        .fold(0, u64::saturating_add);
    let brief = event
        .stream(&request.stream)
        .text("reason", reason)
        .detail("keys", request.keys.len())
        .detail("offsets", offset_count)
        .optional("end", request.end.map(|it| it.offset));
    let ranges = request.ranges.iter();
    let ranges: Vec<_> = ranges.map(|it| it.base_offset..it.next_offset).collect();
    Detailed {
        full: Box::new(brief.clone().detail("ranges", ranges)),
        brief,
        with_response: |event, response| event.detail("id", response.id),
    }
}

fn with_position(event: Event, request: &pb::StorePositionRequest) -> Event {
    event
        .stream(&request.stream)
        .subscription(&request.subscription)
        .optional("shard", request.shard.map(|it| it.index))
        .optional("base", request.base.map(|it| it.offset))
        .optional("next", request.next.map(|it| it.offset))
}

fn with_producers(event: Event, request: Option<&pb::RemoveProducersRequest>) -> Event {
    let Some(request) = request else { return event };
    event
        .stream(&request.stream)
        .text("name", &request.name)
        .text("owner", &request.identity)
        .detail("all", request.all)
}

/// Leaves out a cursor's value, which is application data.
fn with_cursors(event: Event, request: Option<&pb::ChangeCursorsRequest>) -> Event {
    let Some(request) = request else { return event };
    let event = event.stream(&request.stream);
    match &request.change {
        Some(CursorChange::Set(set)) => match &set.owner {
            Some(owner) => event.text("set", &set.name).text("owner", owner),
            None => event.text("set", &set.name),
        },
        Some(CursorChange::Remove(name)) => event.text("remove", name),
        Some(CursorChange::AllowNew(allow)) => event.detail("allow_new", allow),
        None => event,
    }
}

fn with_replay(event: Event, request: Option<&pb::ReplayRequest>) -> Event {
    let Some(request) = request else { return event };
    event
        .stream(&request.stream)
        .subscription(&request.subscription)
        .optional("from", request.from.map(|it| it.offset))
}

fn with_recovery(event: Event, request: &pb::RecoverRequest) -> Event {
    event
        .optional("epoch", request.epoch)
        .detail("allow_loss", request.allow_loss)
        .detail("from_chunks", request.from_chunks)
        .detail("take_over", request.take_over)
        .detail("release_streams", request.release_streams)
}

fn with_replica(event: Event, replica: Option<&pb::Replica>) -> Event {
    let Some(replica) = replica else { return event };
    event
        .detail("node_id", replica.node_id)
        .text("raft_address", &replica.raft_address)
        .text("writer_address", &replica.writer_address)
}
