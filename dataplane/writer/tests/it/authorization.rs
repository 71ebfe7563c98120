//! Tests that permissions are enforced, are revoked immediately, and leak nothing to unauthorized
//! clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use prost::Message;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::attach_request::Message as ToWriter;
use pyramid_protocol::pb::v1::attach_response::Message as FromWriter;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{Effect, Reason, Refusal};
use pyramid_protocol::refusal::TRAILER;
use pyramid_writer::task::Task::{self, Shipper};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, Streaming};

use crate::harness::{
    CLUSTER, DEADLINE, OPERATOR, Session, Tenant, TenantConnector, Writer, append, declaration,
    object_ref, offsets, read, refusal, refusal_kind, subscription, values,
};
use crate::machine::Machine;

pub(crate) const TENANT_A: &str = "spiffe://td/ns/a/sa/app";
pub(crate) const TENANT_B: &str = "spiffe://td/ns/b/sa/app";

pub(crate) fn permissions(
    appenders: &[&str],
    readers: &[&str],
    managers: &[&str],
) -> pb::StreamPermissions {
    let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
    pb::StreamPermissions {
        appenders: texts(appenders),
        readers: texts(readers),
        managers: texts(managers),
        erasers: Vec::new(),
    }
}

/// Returns a subscription that these accounts may attach to.
pub(crate) fn subscription_of(
    name: &str,
    streams: &[&str],
    accounts: &[&str],
) -> pb::PutSubscription {
    let service_accounts = accounts
        .iter()
        .map(|account| (*account).to_owned())
        .collect();
    pb::PutSubscription {
        service_accounts,
        ..subscription(name, 1, streams)
    }
}

async fn multi_tenant(tasks: &'static [Task]) -> (Machine, Writer, TenantConnector) {
    let machine = Machine::new(tasks);
    let (writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    (machine, writer, tenants)
}

/// Starts a replica with a stream and a subscription named `a` that A may use.
async fn start_with_stream_a(tasks: &'static [Task]) -> (Machine, Writer, TenantConnector) {
    let (machine, mut writer, tenants) = multi_tenant(tasks).await;
    writer
        .put_permissions("a", permissions(&[TENANT_A], &[TENANT_A], &[]))
        .await;
    writer
        .put_subscription(subscription_of("a", &["a"], &[TENANT_A]))
        .await
        .unwrap();
    (machine, writer, tenants)
}

/// This test covers attack A8 of `docs/internals/security.md`: for an outsider, every response
/// about B's stream or subscription is byte for byte the same as before it existed. The responses
/// differ for B, and for A once it is authorized.
#[tokio::test(start_paused = true)]
async fn unauthorized_stream_looks_nonexistent() {
    let (_machine, mut writer, tenants) = start_with_stream_a(&[Shipper]).await;
    let a = tenants.tenant(TENANT_A);
    let b = tenants.tenant(TENANT_B);
    let of_b = || permissions(&[TENANT_B], &[TENANT_B], &[TENANT_B]);
    let old_id = writer.put_permissions("b", of_b()).await.stream_id;
    writer.delete_stream("b").await;
    let names = [
        "b", "bb", "B", "\u{ff42}", "b\u{301}", "b/", "a/../b", "../b", "./b", "b\0", "b%00", " b",
        "b*",
    ];
    let mut before = Vec::new();
    for name in names {
        for stream_id in [None, Some(old_id), Some(0)] {
            before.push((name, stream_id, responses(&a, name, stream_id).await));
        }
    }
    let of_owner_before = responses(&b, "b", None).await;

    let new_id = writer.put_permissions("b", of_b()).await.stream_id;
    writer.put_permissions("bb", of_b()).await;
    for name in ["b", "bb"] {
        writer
            .put_subscription(subscription_of(name, &[name], &[TENANT_B]))
            .await
            .unwrap();
        writer.append(name, &["secret"]).await;
    }
    writer.seal("b").await;
    for (name, stream_id, before) in &before {
        let after = responses(&a, name, *stream_id).await;
        assert_eq!(
            differing_calls(before, &after),
            [""; 0],
            "{name:?} {stream_id:?}"
        );
    }
    let with_right_id = responses(&a, "b", Some(new_id)).await;
    assert_eq!(
        differing_calls(&before[0].2, &with_right_id),
        [""; 0],
        "knowing the id reveals nothing"
    );
    let operator = responses(&tenants.tenant(OPERATOR), "b", None).await;
    let with_old_id = responses(&tenants.tenant(OPERATOR), "b", Some(old_id)).await;
    assert_eq!(
        differing_calls(&operator, &with_old_id),
        [""; 0],
        "the operator has no implicit access"
    );

    // As a control, change only the caller, and then only the permission.
    let of_owner = responses(&b, "b", None).await;
    let differ = differing_calls(&of_owner_before, &of_owner).len();
    // ReportOutbox gives every caller the same empty response.
    let all = of_owner.len() - 1;
    crate::print_stats(&format!(
        "{} calls per name, {} names; {differ} of {all} responses differ for B",
        all,
        names.len()
    ));
    assert_eq!(
        differ,
        all,
        "{:?}",
        differing_calls(&of_owner_before, &of_owner)
    );
    writer
        .put_permissions(
            "b",
            permissions(&[TENANT_B], &[TENANT_B, TENANT_A], &[TENANT_B]),
        )
        .await;
    let allowed = responses(&a, "b", None).await;
    assert!(
        differing_calls(&before[0].2, &allowed).len() + 2 >= all,
        "{:?}",
        differing_calls(&before[0].2, &allowed)
    );
    writer.stop().await;
}

async fn read_reason(tenant: &mut Tenant, request: pb::ReadRequest) -> Reason {
    let mut items = tenant.calls.read(request).await.unwrap().into_inner();
    let first = items.message().await.unwrap().unwrap().item.unwrap();
    if let Item::Refused(refusal) = first {
        refusal.reason()
    } else {
        Reason::Unspecified
    }
}

/// This test covers attack A8 of `docs/internals/security.md`: A learns nothing when its stream's
/// name is reused by B. If A reuses it, A gets the new id.
#[tokio::test(start_paused = true)]
async fn reused_name_is_hidden_from_previous_owner() {
    for (new, expected) in [
        (TENANT_B, Reason::NotFound),
        (TENANT_A, Reason::StreamRecreated),
    ] {
        let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
        let mut a = tenants.tenant(TENANT_A);
        let id = writer
            .put_permissions("x", permissions(&[TENANT_A], &[TENANT_A], &[TENANT_A]))
            .await
            .stream_id;
        let mut session = Session::open(&mut a.calls).await;
        session.append(append("x", &["1"])).await.unwrap();
        let follow = pb::ReadRequest {
            follow: true,
            ..read("x", 0)
        };
        let mut items = a.calls.read(follow).await.unwrap().into_inner();
        items.message().await.unwrap();
        writer.delete_stream("x").await;
        writer
            .put_permissions("x", permissions(&[new], &[new], &[new]))
            .await;
        assert_eq!(
            refusal_kind(session.append(append("x", &["2"])).await).0,
            expected
        );
        let last = loop {
            let item = items.message().await.unwrap().unwrap().item.unwrap();
            if let Item::Refused(refusal) = item {
                break refusal.reason();
            }
        };
        // The read may have ended between the deletion and the creation.
        assert!([Reason::NotFound, expected].contains(&last), "{last:?}");
        let by_id = pb::ReadRequest {
            stream_id: Some(id),
            ..read("x", 0)
        };
        assert_eq!(read_reason(&mut a, by_id).await, expected);
        writer.stop().await;
    }
}

fn code<T>(response: Result<T, Status>) -> Code {
    response.map_or_else(|status| status.code(), |_| Code::Ok)
}

/// Returns the status codes of all Admin calls.
async fn admin_codes(tenant: &Tenant) -> Vec<Code> {
    let mut admin = tenant.admin.clone();
    let cluster_id = bytes::Bytes::from(CLUSTER.to_vec());
    let put = pb::PutStreamsRequest {
        cluster_id: cluster_id.clone(),
        streams: vec![],
    };
    let delete = pb::DeleteStreamRequest {
        cluster_id: cluster_id.clone(),
        name: "a".into(),
        stream_id: 1,
    };
    let close = pb::SetClosedRequest {
        cluster_id: cluster_id.clone(),
        name: "a".into(),
        stream_id: 1,
        closed: true,
        for_good: false,
    };
    let subscribe = pb::PutSubscriptionsRequest {
        cluster_id: cluster_id.clone(),
        subscriptions: vec![],
    };
    let unsubscribe = pb::DeleteSubscriptionRequest {
        cluster_id: cluster_id.clone(),
        name: "a".into(),
        object: None,
    };
    vec![
        code(admin.get_info(pb::GetInfoRequest {}).await),
        code(
            admin
                .bootstrap(pb::BootstrapRequest {
                    cluster_id,
                    ..Default::default()
                })
                .await,
        ),
        code(admin.recover(pb::RecoverRequest::default()).await),
        code(admin.put_streams(put).await),
        code(admin.delete_stream(delete).await),
        code(admin.set_closed(close).await),
        code(
            admin
                .remove_producers(pb::AdminRemoveProducersRequest::default())
                .await,
        ),
        code(admin.list_cursors(pb::ListCursorsRequest::default()).await),
        code(
            admin
                .change_cursors(pb::AdminChangeCursorsRequest::default())
                .await,
        ),
        code(admin.put_subscriptions(subscribe).await),
        code(
            admin
                .get_subscription(pb::GetSubscriptionRequest::default())
                .await,
        ),
        code(
            admin
                .list_subscription_stats(pb::ListSubscriptionStatsRequest::default())
                .await,
        ),
        code(admin.delete_subscription(unsubscribe).await),
        code(admin.replay(pb::AdminReplayRequest::default()).await),
        code(admin.list_config(pb::ListConfigRequest::default()).await),
        code(admin.adopt(pb::AdoptRequest::default()).await),
        code(admin.add_learner(pb::AddLearnerRequest::default()).await),
        code(
            admin
                .change_membership(pb::ChangeMembershipRequest::default())
                .await,
        ),
        code(
            admin
                .transfer_leadership(pb::TransferLeadershipRequest::default())
                .await,
        ),
    ]
}

/// This test covers attack A9 of `docs/internals/security.md`: only the operator may call the Admin
/// service, and it needs no stream permissions for that.
#[tokio::test(start_paused = true)]
async fn admin_service_is_restricted_to_the_operator() {
    let (_machine, writer, tenants) = start_with_stream_a(&[]).await;
    for stranger in [
        TENANT_A,
        TENANT_B,
        "spiffe://td/ns/a/writer/w",
        "spiffe://td/ns/a/operator",
    ] {
        let codes = admin_codes(&tenants.tenant(stranger)).await;
        assert_eq!(codes, [Code::PermissionDenied; 19], "{stranger}");
    }
    let mut a = tenants.tenant(TENANT_A);
    let refused = refusal(a.admin.get_info(pb::GetInfoRequest {}).await.unwrap_err());
    assert_eq!(
        (refused.reason(), refused.effect()),
        (Reason::Denied, Effect::NoEffect)
    );
    assert!(refused.message.contains(TENANT_A), "{}", refused.message);

    let operators = admin_codes(&tenants.tenant(OPERATOR)).await;
    assert!(
        !operators.contains(&Code::PermissionDenied),
        "{operators:?}"
    );
    assert_eq!(operators[0], Code::Ok);
    assert_eq!(admin_codes(&tenants.local()).await, operators);
    writer.info("a").await;
    writer.stop().await;
}

async fn init_producer(
    tenant: &mut Tenant,
    stream: &str,
) -> Result<pb::InitProducerResponse, Refusal> {
    let request = pb::InitProducerRequest {
        stream: stream.into(),
        name: "p".into(),
        ..Default::default()
    };
    tenant
        .calls
        .init_producer(request)
        .await
        .map(Response::into_inner)
        .map_err(refusal)
}

/// This test covers attack A9 of `docs/internals/security.md`: a refusal names the missing
/// permission, and granting it makes the call succeed.
#[tokio::test(start_paused = true)]
async fn reader_may_not_append_or_manage() {
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    writer
        .put_permissions("a", permissions(&[], &[TENANT_A], &[]))
        .await;
    writer
        .put_subscription(subscription_of("s", &["a"], &[TENANT_A]))
        .await
        .unwrap();
    let mut a = tenants.tenant(TENANT_A);
    let append_once = async |a: &mut Tenant| {
        Session::open(&mut a.calls)
            .await
            .append(append("a", &["x"]))
            .await
    };
    let trim = pb::TrimRequest {
        stream: "a".into(),
        stream_id: None,
        first_offset: 1,
    };
    let seal = pb::SealRequest {
        stream: "a".into(),
        stream_id: None,
    };
    let refused = [
        append_once(&mut a).await.unwrap_err(),
        init_producer(&mut a, "a").await.unwrap_err(),
        refusal(a.calls.trim(trim.clone()).await.unwrap_err()),
        refusal(a.calls.seal(seal.clone()).await.unwrap_err()),
    ];
    for (refused, right) in refused.iter().zip(["append", "append", "manage", "manage"]) {
        let text = format!("{TENANT_A} lacks the {right} permission on stream \"a\"");
        let missing = pb::refusal::Detail::MissingPermission(Box::new(pb::MissingPermission {
            identity: TENANT_A.to_owned(),
            permission: right.to_owned(),
        }));
        let expected = Refusal::new(Reason::Denied, text).with_detail(missing);
        assert_eq!(*refused, expected);
    }
    assert_eq!(read_reason(&mut a, read("a", 0)).await, Reason::Unspecified);

    writer
        .put_permissions("a", permissions(&[TENANT_A], &[], &[TENANT_A]))
        .await;
    assert_eq!(offsets(append_once(&mut a).await), (0, 1));
    assert!(init_producer(&mut a, "a").await.is_ok());
    assert_eq!(
        a.calls.trim(trim).await.unwrap().into_inner().first_offset,
        1
    );
    assert_eq!(
        a.calls.seal(seal).await.unwrap().into_inner().sealed_offset,
        1
    );
    assert_eq!(read_reason(&mut a, read("a", 1)).await, Reason::Denied);
    writer.stop().await;
}

/// This test covers attack A9 of `docs/internals/security.md`: a producer's name and id belong to
/// the identity that created it.
#[tokio::test(start_paused = true)]
async fn producers_are_scoped_by_identity() {
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    writer
        .put_permissions("a", permissions(&[TENANT_A, TENANT_B], &[], &[]))
        .await;
    let mut a = tenants.tenant(TENANT_A);
    let mut b = tenants.tenant(TENANT_B);
    let of_a = init_producer(&mut a, "a").await.unwrap();
    let of_b = init_producer(&mut b, "a").await.unwrap();
    let local = writer.init_producer("a", "p", None).await.unwrap();
    assert!(of_a.id != of_b.id && of_a.id != local.id && of_b.id != local.id);
    assert_eq!(
        (of_a.existed, of_b.existed, local.existed),
        (false, false, false)
    );
    let request = |of: &pb::InitProducerResponse| {
        let producer = Some(pb::Producer {
            id: of.id,
            instance: of.instance,
            sequence: 0,
        });
        pb::AppendRequest {
            producer,
            ..append("a", &["x"])
        }
    };
    let borrowed = Session::open(&mut b.calls)
        .await
        .append(request(&of_a))
        .await
        .unwrap_err();
    let unissued = pb::InitProducerResponse {
        id: of_a.id ^ 1,
        ..of_a
    };
    let unknown = Session::open(&mut b.calls)
        .await
        .append(request(&unissued))
        .await
        .unwrap_err();
    assert_eq!(
        (borrowed.reason(), &borrowed),
        (Reason::UnknownProducer, &unknown)
    );
    let own = Session::open(&mut a.calls)
        .await
        .append(request(&of_a))
        .await;
    assert_eq!(offsets(own), (0, 1), "the producer was not fenced");
    let again = init_producer(&mut a, "a").await.unwrap();
    assert_eq!(
        (again.id, again.existed, again.next_sequence),
        (of_a.id, true, 1)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_manager_removes_producers() {
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    writer
        .put_permissions("a", permissions(&[TENANT_A, TENANT_B], &[], &[TENANT_A]))
        .await;
    let mut a = tenants.tenant(TENANT_A);
    let mut b = tenants.tenant(TENANT_B);
    init_producer(&mut a, "a").await.unwrap();
    init_producer(&mut b, "a").await.unwrap();
    let remove = async |tenant: &mut Tenant, name: &str, all: bool, identity: &str| {
        let stream = "a".into();
        let name = name.into();
        let identity = identity.into();
        let request = pb::RemoveProducersRequest {
            stream,
            name,
            all,
            identity,
        };
        let response = tenant.calls.remove_producers(request).await;
        response
            .map(|it| it.into_inner().removed)
            .map_err(|status| refusal(status).reason())
    };
    assert_eq!(
        remove(&mut b, "p", false, TENANT_A).await,
        Err(Reason::Denied)
    );
    // The request selects two identities, nothing, or both a name and all.
    for (name, all) in [("p", false), ("", false), ("p", true)] {
        assert_eq!(
            remove(&mut a, name, all, "").await,
            Err(Reason::Invalid),
            "{name} {all}"
        );
    }
    assert_eq!(remove(&mut a, "p", false, TENANT_B).await, Ok(1));
    assert_eq!(
        init_producer(&mut b, "a").await.unwrap_err().reason(),
        Reason::UnknownProducer
    );
    assert!(init_producer(&mut a, "a").await.unwrap().existed);
    assert_eq!(remove(&mut a, "", true, "").await, Ok(1));
    writer.stop().await;
}

async fn list_names(tenant: &mut Tenant, after: &str, prefix: &str, limit: u32) -> (String, bool) {
    let request = pb::ListStreamsRequest {
        after: after.into(),
        prefix: prefix.into(),
        limit,
    };
    let list = tenant
        .calls
        .list_streams(request)
        .await
        .unwrap()
        .into_inner();
    let names: Vec<_> = list.streams.into_iter().map(|info| info.name).collect();
    (names.join(" "), list.more)
}

#[tokio::test(start_paused = true)]
async fn listing_shows_only_the_callers_streams() {
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    let object = |name: &str| Some(object_ref(name, 1));
    let streams = (0..2_100).map(|number| {
        let name = format!("{number:04}");
        let is_as = [0, 999, 1_000, 2_099].contains(&number);
        let list: &[&str] = if is_as { &[TENANT_A] } else { &[TENANT_B] };
        let permissions = Some(permissions(list, &[], &[]));
        pb::PutStream {
            object: object(&name),
            name,
            permissions,
            ..Default::default()
        }
    });
    let cluster_id = CLUSTER.to_vec().into();
    let streams = streams.collect();
    writer
        .admin
        .put_streams(pb::PutStreamsRequest {
            cluster_id,
            streams,
        })
        .await
        .unwrap();
    let mut a = tenants.tenant(TENANT_A);
    assert_eq!(
        list_names(&mut a, "", "", 0).await,
        ("0000 0999 1000 2099".into(), false)
    );
    assert_eq!(
        list_names(&mut a, "", "", 4).await,
        ("0000 0999 1000 2099".into(), false)
    );
    assert_eq!(
        list_names(&mut a, "", "", 3).await,
        ("0000 0999 1000".into(), true)
    );
    assert_eq!(
        list_names(&mut a, "1000", "", 3).await,
        ("2099".into(), false)
    );
    assert_eq!(
        list_names(&mut a, "0500", "0", 9).await,
        ("0999".into(), false)
    );
    assert_eq!(
        list_names(&mut tenants.tenant(OPERATOR), "", "", 0).await,
        (String::new(), false)
    );
    assert_eq!(
        list_names(&mut tenants.tenant(TENANT_B), "", "", 2).await,
        ("0001 0002".into(), true)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn invalid_grantees_are_refused() {
    let (_machine, mut writer, _tenants) = multi_tenant(&[]).await;
    let odd = "spiffe://td/ns/*/sa/app";
    for list in 0..3 {
        let lists: Vec<Vec<&str>> = (0..3)
            .map(|n| {
                if n == list {
                    vec![TENANT_A, odd]
                } else {
                    vec![TENANT_A]
                }
            })
            .collect();
        let permissions = Some(permissions(&lists[0], &lists[1], &lists[2]));
        let put = pb::PutStream {
            permissions,
            ..declaration("a")
        };
        let refused = writer.try_put(vec![put]).await.remove(0).unwrap_err();
        let what = ["appenders", "readers", "managers"][list];
        assert_eq!(refused.reason(), Reason::Invalid);
        assert!(
            refused
                .message
                .starts_with(&format!("{what}: invalid identity {odd:?}")),
            "{}",
            refused.message
        );
    }
    let refused = writer
        .put_subscription(subscription_of("s", &["a"], &[TENANT_A, odd]))
        .await
        .unwrap_err();
    assert_eq!(refused.reason(), Reason::Invalid);
    assert_eq!(
        writer
            .put_subscription(subscription_of("s", &["a"], &[TENANT_A, TENANT_B]))
            .await,
        Ok(())
    );
    writer
        .put_permissions(
            "a",
            permissions(&[TENANT_A, TENANT_B], &[TENANT_A], &[TENANT_B]),
        )
        .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn session_closes_after_refusals_for_256_streams() {
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    writer
        .put_permissions("a", permissions(&[TENANT_A], &[], &[]))
        .await;
    let mut a = tenants.tenant(TENANT_A);
    for refused in [255, 256] {
        let mut session = Session::open(&mut a.calls).await;
        for number in 0..refused {
            let response = session
                .append(append(&format!("unknown {number}"), &["x"]))
                .await;
            assert_eq!(refusal_kind(response).0, Reason::NotFound);
        }
        if refused == 255 {
            assert!(session.append(append("a", &["x"])).await.is_ok());
        } else {
            let end = timeout(DEADLINE, session.responses.message())
                .await
                .unwrap();
            assert_eq!(refusal(end.unwrap_err()).effect(), Effect::NoEffect);
        }
    }
    writer.stop().await;
}

// The following helpers capture every response of the Writer service about one name, byte for byte.

/// Pairs of a call description and its response: the first message, or the status with its refusal.
type CallResponses = Vec<(String, Vec<u8>)>;

fn status_bytes(status: &Status) -> Vec<u8> {
    let carried = status
        .metadata()
        .get_bin(TRAILER)
        .map(|value| value.to_bytes().unwrap());
    let mut names: Vec<_> = status
        .metadata()
        .keys()
        .map(|key| format!("{key:?}"))
        .collect();
    names.sort();
    let details = status.details();
    format!(
        "{:?} {:?} {details:?} {carried:?} {names:?}",
        status.code(),
        status.message()
    )
    .into()
}

fn unary_bytes(response: Result<Response<impl Message>, Status>) -> Vec<u8> {
    response.map_or_else(
        |refused| status_bytes(&refused),
        |response| response.into_inner().encode_to_vec(),
    )
}

async fn first_message_bytes(
    response: Result<Response<Streaming<impl Message>>, Status>,
) -> Vec<u8> {
    let mut responses = match response {
        Ok(responses) => responses.into_inner(),
        Err(refused) => return status_bytes(&refused),
    };
    match timeout(DEADLINE, responses.message())
        .await
        .expect("a response arrives")
    {
        Ok(Some(response)) => response.encode_to_vec(),
        Ok(None) => b"the end".to_vec(),
        Err(refused) => status_bytes(&refused),
    }
}

/// Returns a request stream that sends one request, and then stays open until the sender is
/// dropped.
fn single_request_stream<T: Send + 'static>(
    request: T,
) -> (
    impl futures::Stream<Item = T> + Send + 'static,
    oneshot::Sender<()>,
) {
    use futures::StreamExt;

    let (open, closed) = oneshot::channel();
    let requests = futures::stream::once(async { request }).chain(futures::stream::pending());
    (requests.take_until(closed), open)
}

/// Sends every kind of read request about the stream with this name.
async fn read_responses(tenant: &Tenant, name: &str, stream_id: Option<u64>) -> CallResponses {
    let mut calls = tenant.calls.clone();
    let stream = || name.to_owned();
    let mut all = CallResponses::new();
    let starts = [
        None,
        Some(Start::Offset(0)),
        Some(Start::Offset(9)),
        Some(Start::LastRecords(1)),
        Some(Start::TimeMs(1_000_000_000_000)),
    ];
    for (start, epoch, follow, chunk_versions) in starts.into_iter().flat_map(|start| {
        [
            (start, None, false, Vec::new()),
            (start, Some(9), true, vec![1]),
        ]
    }) {
        let request = pb::ReadRequest {
            stream: stream(),
            stream_id,
            start,
            epoch,
            follow,
            chunk_versions,
            ..Default::default()
        };
        let what = format!("Read {start:?} {epoch:?}");
        all.push((what, first_message_bytes(calls.read(request).await).await));
    }
    all
}

/// Returns one append of each kind.
fn append_requests(name: &str, stream_id: Option<u64>) -> [pb::AppendRequest; 5] {
    let cursor = Some(pb::CursorUpdate {
        name: "c".into(),
        ..Default::default()
    });
    let check = pb::AppendRequest {
        stream: name.to_owned(),
        stream_id,
        cursor,
        ..Default::default()
    };
    let plain = pb::AppendRequest {
        stream_id,
        ..append(name, &["x"])
    };
    let expected_next = Some(pb::Position {
        stream_id: stream_id.unwrap_or(1),
        epoch: 0,
        offset: 9,
    });
    let expecting = pb::AppendRequest {
        expected_next,
        ..plain.clone()
    };
    let malformed = pb::AppendRequest {
        records: b"\x01".as_slice().into(),
        ..plain.clone()
    };
    let producer = Some(pb::Producer {
        id: 1,
        instance: 1,
        sequence: 0,
    });
    let producing = pb::AppendRequest {
        producer,
        ..plain.clone()
    };
    [expecting, malformed, producing, check, plain]
}

/// Sends every kind of request about the stream or subscription with this name.
async fn responses(tenant: &Tenant, name: &str, stream_id: Option<u64>) -> CallResponses {
    let mut calls = tenant.calls.clone();
    let stream = || name.to_owned();
    let mut all = read_responses(tenant, name, stream_id).await;
    let watch = pb::WatchRequest {
        streams: vec![stream()],
    };
    all.push((
        "Watch".into(),
        first_message_bytes(calls.watch(watch).await).await,
    ));
    let get = pb::GetStreamRequest { stream: stream() };
    all.push(("GetStream".into(), unary_bytes(calls.get_stream(get).await)));
    for (after, prefix, limit) in [("", "", 0), ("", name, 0), ("", name, 1), (name, "", 0)] {
        let list = pb::ListStreamsRequest {
            after: after.into(),
            prefix: prefix.into(),
            limit,
        };
        let what = format!("ListStreams {after:?} {prefix:?} {limit}");
        all.push((what, unary_bytes(calls.list_streams(list).await)));
    }
    for (producer, resume_id) in [("p", None), ("p", Some(1)), ("", None)] {
        let name = producer.to_owned();
        let init = pb::InitProducerRequest {
            stream: stream(),
            name,
            resume_id,
            allow_restart: false,
        };
        let what = format!("InitProducer {producer:?} {resume_id:?}");
        all.push((what, unary_bytes(calls.init_producer(init).await)));
    }
    for first_offset in [0, 9] {
        let trim = pb::TrimRequest {
            stream: stream(),
            stream_id,
            first_offset,
        };
        all.push((
            format!("Trim {first_offset}"),
            unary_bytes(calls.trim(trim).await),
        ));
    }
    let seal = pb::SealRequest {
        stream: stream(),
        stream_id,
    };
    all.push(("Seal".into(), unary_bytes(calls.seal(seal).await)));
    all.extend(erasure_responses(tenant, name, stream_id).await);
    let accept = pb::AcceptLossRequest {
        stream: stream(),
        stream_id,
        lost_records: 1,
    };
    all.push((
        "AcceptLoss".into(),
        unary_bytes(calls.accept_loss(accept).await),
    ));
    let remove = pb::RemoveProducersRequest {
        stream: stream(),
        all: true,
        ..Default::default()
    };
    all.push((
        "RemoveProducers".into(),
        unary_bytes(calls.remove_producers(remove).await),
    ));
    let list = pb::ListCursorsRequest {
        stream: stream(),
        after: String::new(),
    };
    all.push((
        "ListCursors".into(),
        unary_bytes(calls.list_cursors(list).await),
    ));
    let report = pb::ReportOutboxRequest {
        stream: stream(),
        ..Default::default()
    };
    all.push((
        "ReportOutbox".into(),
        unary_bytes(calls.report_outbox(report).await),
    ));
    let change = Some(pb::change_cursors_request::Change::AllowNew(true));
    let change = pb::ChangeCursorsRequest {
        stream: stream(),
        change,
    };
    all.push((
        "ChangeCursors".into(),
        unary_bytes(calls.change_cursors(change).await),
    ));
    for request in append_requests(name, stream_id) {
        let what = format!(
            "Append {:?} {:?}",
            request.expected_next.is_some(),
            request.producer
        );
        let (requests, _open) = single_request_stream(request);
        all.push((
            what,
            first_message_bytes(calls.append(requests).await).await,
        ));
    }
    let hello = pb::AttachHello {
        subscription: stream(),
        ..Default::default()
    };
    let hello = pb::AttachRequest {
        message: Some(ToWriter::Hello(hello)),
    };
    let (requests, _open) = single_request_stream(hello);
    all.push((
        "Attach".into(),
        first_message_bytes(calls.attach(requests).await).await,
    ));
    all
}

async fn erasure_responses(tenant: &Tenant, name: &str, stream_id: Option<u64>) -> CallResponses {
    let mut calls = tenant.calls.clone();
    let erase = pb::EraseRequest {
        stream: name.into(),
        end: stream_id.map(|stream_id| pb::Position {
            stream_id,
            epoch: 0,
            offset: 9,
        }),
        ..Default::default()
    };
    let list = pb::ListErasuresRequest {
        stream: name.into(),
        after_id: 0,
    };
    let check = pb::CheckErasureRequest {
        stream: name.into(),
        end: erase.end,
        ..Default::default()
    };
    let trim = pb::CheckTrimRequest {
        stream: name.into(),
        stream_id,
        first_offset: 9,
        ..Default::default()
    };
    vec![
        (
            "CheckTrim".into(),
            unary_bytes(calls.check_trim(trim).await),
        ),
        (
            "CheckErasure".into(),
            unary_bytes(calls.check_erasure(check).await),
        ),
        ("Erase".into(), unary_bytes(calls.erase(erase).await)),
        (
            "ListErasures".into(),
            unary_bytes(calls.list_erasures(list).await),
        ),
    ]
}

/// Returns the calls whose responses differ.
fn differing_calls(left: &CallResponses, right: &CallResponses) -> Vec<String> {
    assert_eq!(left.len(), right.len());
    let differ = left.iter().zip(right).filter(|(left, right)| left != right);
    differ.map(|((what, _), _)| what.clone()).collect()
}

// The following tests change permissions while calls are open.

/// A read that follows its stream.
struct FollowingRead(Streaming<pb::ReadResponse>);

impl FollowingRead {
    async fn open(tenant: &mut Tenant, stream: &str) -> Self {
        let request = pb::ReadRequest {
            follow: true,
            ..read(stream, 0)
        };
        Self(tenant.calls.read(request).await.unwrap().into_inner())
    }

    async fn item(&mut self) -> Option<Item> {
        let item = timeout(DEADLINE, self.0.message())
            .await
            .expect("an item arrives")
            .unwrap();
        item.map(|response| response.item.unwrap())
    }

    /// Reads until this value arrives.
    async fn read_until(&mut self, expected: &str) {
        loop {
            let item = self.item().await.expect("the read stays open");
            assert!(!matches!(item, Item::Refused(_)), "{item:?}");
            if values(&item).iter().any(|(_, value)| value == expected) {
                return;
            }
        }
    }

    async fn caught_up(&mut self) {
        while !matches!(self.item().await, Some(Item::CaughtUp(_))) {}
    }

    /// Returns the refusal that ends the read.
    async fn expect_refusal(&mut self) -> Refusal {
        loop {
            let item = self.item().await.expect("the read ends with a refusal");
            if let Item::Refused(refusal) = item {
                assert_eq!(self.item().await, None);
                return refusal;
            }
            assert_eq!(values(&item), [], "no record may follow the revocation");
        }
    }
}

struct Watcher(Streaming<pb::WatchResponse>);

impl Watcher {
    async fn open(tenant: &mut Tenant, streams: &[&str]) -> Self {
        let streams = streams.iter().map(|name| (*name).to_owned()).collect();
        Self(
            tenant
                .calls
                .watch(pb::WatchRequest { streams })
                .await
                .unwrap()
                .into_inner(),
        )
    }

    async fn receive(&mut self) -> Vec<(String, Option<u64>)> {
        let update = timeout(DEADLINE, self.0.message())
            .await
            .expect("an update arrives")
            .unwrap()
            .unwrap();
        let next = |one: pb::WatchedStream| (one.stream, one.next.map(|next| next.offset));
        update.streams.into_iter().map(next).collect()
    }
}

pub(crate) struct AttachedPusher {
    _requests: mpsc::Sender<pb::AttachRequest>,
    from: Streaming<pb::AttachResponse>,
}

impl AttachedPusher {
    pub(crate) async fn open(tenant: &mut Tenant, subscription: &str) -> Self {
        Self::try_open(tenant, subscription).await.unwrap()
    }

    pub(crate) async fn try_open(tenant: &mut Tenant, subscription: &str) -> Result<Self, Refusal> {
        let (to, requests) = mpsc::channel(1);
        let hello = pb::AttachHello {
            subscription: subscription.into(),
            ..Default::default()
        };
        let message = Some(ToWriter::Hello(hello));
        to.send(pb::AttachRequest { message }).await.unwrap();
        let from = tenant
            .calls
            .attach(ReceiverStream::new(requests))
            .await
            .map_err(|status| Refusal::from_status(&status))?
            .into_inner();
        Ok(Self {
            _requests: to,
            from,
        })
    }

    /// Returns the ids of the assigned streams. `None` means that the pusher cannot see the stream.
    async fn stream_ids(&mut self) -> Vec<Option<u64>> {
        let update = timeout(DEADLINE, self.from.message())
            .await
            .expect("a response arrives")
            .unwrap();
        let Some(FromWriter::Assignment(update)) = update.expect("the call stays open").message
        else {
            panic!("the pusher was refused")
        };
        update
            .streams
            .into_iter()
            .map(|stream| stream.stream_id)
            .collect()
    }

    /// Returns the names of the assigned streams, or the refusal.
    pub(crate) async fn receive(&mut self) -> Result<Vec<String>, Refusal> {
        let update = timeout(DEADLINE, self.from.message())
            .await
            .expect("a response arrives")
            .unwrap();
        match update.expect("the call stays open").message.unwrap() {
            FromWriter::Assignment(update) => Ok(update
                .streams
                .into_iter()
                .map(|stream| stream.stream)
                .collect()),
            other @ (FromWriter::Leases(_) | FromWriter::Erasures(_)) => panic!("{other:?}"),
            FromWriter::Refused(refusal) => {
                assert_eq!(self.from.message().await.unwrap(), None);
                Err(refusal)
            }
        }
    }
}

fn permanent_refusal(reason: Reason) -> (Reason, Effect, bool) {
    (reason, Effect::NoEffect, false)
}

/// This test covers attack A11 of `docs/internals/security.md`: each of the four long-lived calls
/// ends for the revoked stream and continues for the other.
#[tokio::test(start_paused = true)]
async fn revocation_ends_only_the_affected_calls() {
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    let mut a = tenants.tenant(TENANT_A);
    for name in ["gone", "kept"] {
        writer
            .put_permissions(name, permissions(&[TENANT_A], &[TENANT_A], &[]))
            .await;
        writer
            .put_subscription(subscription_of(name, &[name], &[TENANT_A]))
            .await
            .unwrap();
        // Reads depend on the streams' lists, and attachments on the subscriptions.
    }
    let mut session = Session::open(&mut a.calls).await;
    for name in ["gone", "kept"] {
        session.append(append(name, &["first"])).await.unwrap();
    }
    let mut gone = FollowingRead::open(&mut a, "gone").await;
    let mut kept = FollowingRead::open(&mut a, "kept").await;
    gone.read_until("first").await;
    gone.caught_up().await;
    kept.read_until("first").await;
    let mut watch = Watcher::open(&mut a, &["gone", "kept"]).await;
    assert_eq!(
        watch.receive().await,
        [("gone".into(), Some(1)), ("kept".into(), Some(1))]
    );
    let mut attached_gone = AttachedPusher::open(&mut a, "gone").await;
    let mut attached_kept = AttachedPusher::open(&mut a, "kept").await;
    assert_eq!(attached_gone.receive().await, Ok(vec!["gone".into()]));
    assert_eq!(attached_kept.receive().await, Ok(vec!["kept".into()]));

    writer.delete_subscription("gone").await;
    let refused = attached_gone.receive().await.unwrap_err();
    assert_eq!(
        (refused.reason(), refused.retry),
        (Reason::NotFound, true),
        "the subscription may be recreated"
    );
    writer.append("gone", &["still read"]).await;
    gone.read_until("still read").await;
    assert_eq!(watch.receive().await, [("gone".into(), Some(2))]);

    writer
        .put_permissions("gone", permissions(&[], &[], &[]))
        .await;
    writer.append("gone", &["secret"]).await;
    assert_eq!(gone.expect_refusal().await.reason(), Reason::NotFound);
    assert_eq!(watch.receive().await, [("gone".into(), None)]);
    let append_to = |name: &str| append(name, &["second"]);
    assert_eq!(
        refusal_kind(session.append(append_to("gone")).await),
        permanent_refusal(Reason::NotFound)
    );
    let broken = (Reason::SessionBroken, Effect::NoEffect, true);
    assert_eq!(
        refusal_kind(session.append(append_to("gone")).await),
        broken
    );

    assert_eq!(offsets(session.append(append_to("kept")).await), (1, 2));
    kept.read_until("second").await;
    assert_eq!(watch.receive().await, [("kept".into(), Some(2))]);
    writer
        .put_subscription(pb::PutSubscription {
            paused: true,
            ..subscription_of("kept", &["kept"], &[TENANT_A])
        })
        .await
        .unwrap();
    assert_eq!(attached_kept.receive().await, Ok(vec!["kept".into()]));
    assert_eq!(
        writer.info("gone").await.next_offset,
        3,
        "A wrote nothing after the revocation"
    );
    writer.stop().await;
}

/// This test covers attack A11 of `docs/internals/security.md`: the subscription is unchanged, and
/// the stream revokes access, in the same namespace or in another.
#[tokio::test(start_paused = true)]
async fn subscription_reads_only_as_a_listed_reader() {
    for stream in ["a/orders", "bank/orders"] {
        let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
        let mut a = tenants.tenant(TENANT_A);
        let listed = permissions(&[], &["spiffe://td/ns/a/sa/*"], &[]);
        let id = writer.put_permissions(stream, listed).await.stream_id;
        writer.append(stream, &["first"]).await;
        writer
            .put_subscription(subscription_of("a/s", &[stream], &[TENANT_A]))
            .await
            .unwrap();
        let mut attached = AttachedPusher::open(&mut a, "a/s").await;
        assert_eq!(attached.stream_ids().await, [Some(id)]);
        let mut follower = FollowingRead::open(&mut a, stream).await;
        follower.read_until("first").await;

        writer
            .put_permissions(stream, permissions(&[], &[], &[]))
            .await;
        writer.append(stream, &["secret"]).await;
        assert_eq!(follower.expect_refusal().await.reason(), Reason::NotFound);
        assert_eq!(attached.stream_ids().await, [None]);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_manager_learns_who_lags_in_other_namespaces() {
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    let listed = permissions(&[], &[TENANT_A, TENANT_B], &[TENANT_A]);
    writer.put_permissions("a/orders", listed).await;
    writer.append("a/orders", &["unread"]).await;
    for (name, account) in [("a/s", TENANT_A), ("b/s", TENANT_B)] {
        let put = subscription_of(name, &["a/orders"], &[account]);
        writer.put_subscription(put).await.unwrap();
    }
    for (caller, expected) in [
        (TENANT_A, (vec!["a/s", "b/s"], 0)),
        (TENANT_B, (vec!["b/s"], 1)),
    ] {
        let request = pb::CheckTrimRequest {
            stream: "a/orders".into(),
            first_offset: 1,
            ..Default::default()
        };
        let checked = tenants.tenant(caller).calls.check_trim(request).await;
        let checked = checked.unwrap().into_inner();
        let names = checked.lagging.iter().map(|it| it.name.as_str()).collect();
        assert_eq!((names, checked.lagging_omitted), expected);
    }
    writer.stop().await;
}

/// This test covers attack A11 of `docs/internals/security.md`: a caller that keeps another
/// permission learns which one was revoked.
#[tokio::test(start_paused = true)]
async fn partial_revocation_names_the_missing_permission() {
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    let mut a = tenants.tenant(TENANT_A);
    writer
        .put_permissions("x", permissions(&[TENANT_A], &[TENANT_A], &[TENANT_A]))
        .await;
    let mut session = Session::open(&mut a.calls).await;
    session.append(append("x", &["first"])).await.unwrap();
    let mut follower = FollowingRead::open(&mut a, "x").await;
    follower.read_until("first").await;
    let mut watch = Watcher::open(&mut a, &["x"]).await;
    assert_eq!(watch.receive().await, [("x".into(), Some(1))]);
    writer
        .put_permissions("x", permissions(&[], &[], &[TENANT_A]))
        .await;
    let refused = follower.expect_refusal().await;
    assert_eq!(refused.reason(), Reason::Denied);
    assert!(
        refused.message.contains("lacks the read permission"),
        "{}",
        refused.message
    );
    assert_eq!(
        refusal_kind(session.append(append("x", &["no"])).await),
        permanent_refusal(Reason::Denied)
    );
    writer.append("x", &["second"]).await;
    assert_eq!(
        watch.receive().await,
        [("x".into(), Some(2))],
        "any permission allows watching"
    );
    writer.stop().await;
}

/// Pipelines appends, and returns the number written and the reasons for the refusals. With `revoke`,
/// revokes the permission midway and keeps sending until an append is refused.
async fn pipeline_appends(writer: &mut Writer, a: &mut Tenant, revoke: bool) -> (u64, Vec<Reason>) {
    const APPENDS: u64 = 1_000;
    let Session {
        requests,
        mut responses,
    } = Session::open(&mut a.calls).await;
    let refusing = AtomicBool::new(false);
    let sending = async {
        let mut sent = 0_u64;
        while (revoke || sent < APPENDS) && !refusing.load(Ordering::Relaxed) {
            requests
                .send(append("x", &[&sent.to_string()]))
                .await
                .unwrap();
            sent += 1;
            // A flush takes as long as this pause, so some appends are always in flight.
            if sent.is_multiple_of(20) {
                sleep(Duration::from_millis(1)).await;
            }
        }
        drop(requests);
        sent
    };
    let receiving = async {
        let mut written = 0;
        let mut refused = Vec::new();
        while let Some(response) = responses.message().await.unwrap() {
            match response.result.unwrap() {
                AppendResult::Appended(appended) => {
                    assert_eq!(refused, [], "no append after a refused one");
                    assert_eq!(appended.first_offset, Some(written));
                    written += 1;
                }
                AppendResult::Refused(refusal) => {
                    assert_eq!(refusal.effect(), Effect::NoEffect);
                    refused.push(refusal.reason());
                    refusing.store(true, Ordering::Relaxed);
                }
            }
            if written == 100 && refused.is_empty() && revoke {
                writer
                    .put_permissions("x", permissions(&[], &[TENANT_A], &[]))
                    .await;
            }
        }
        (written, refused)
    };
    let (sent, (written, refused)) = timeout(DEADLINE, async { tokio::join!(sending, receiving) })
        .await
        .expect("in time");
    assert_eq!(
        sent,
        written + u64::try_from(refused.len()).unwrap(),
        "each append gets one response"
    );
    (written, refused)
}

/// This test covers attack A11 of `docs/internals/security.md`: every append in flight during a
/// revocation gets an accurate response, in order.
#[tokio::test(start_paused = true)]
async fn in_flight_appends_get_accurate_responses_on_revocation() {
    for revoke in [false, true] {
        let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
        let mut a = tenants.tenant(TENANT_A);
        writer
            .put_permissions("x", permissions(&[TENANT_A], &[], &[]))
            .await;
        let (written, refused) = pipeline_appends(&mut writer, &mut a, revoke).await;
        crate::print_stats(&format!(
            "revoked: {revoke}; {written} written, {} refused",
            refused.len()
        ));
        assert_eq!(writer.info("x").await.next_offset, written);
        let numbers: Vec<_> = (0..written)
            .map(|number| (number, number.to_string()))
            .collect();
        assert_eq!(writer.values("x", 0).await, numbers);
        match refused.split_first() {
            None => assert!(!revoke),
            Some((first, rest)) => {
                assert!(revoke);
                assert_eq!(*first, Reason::Denied);
                assert!(rest.iter().all(|reason| *reason == Reason::SessionBroken));
            }
        }
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn grant_takes_effect_without_reconnecting() {
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    let mut a = tenants.tenant(TENANT_A);
    writer
        .put_permissions("x", permissions(&[], &[], &[]))
        .await;
    writer.append("x", &["first"]).await;
    let mut watch = Watcher::open(&mut a, &["x"]).await;
    assert_eq!(watch.receive().await, [("x".into(), None)]);
    let mut session = Session::open(&mut a.calls).await;
    assert_eq!(
        refusal_kind(session.append(append("x", &["no"])).await),
        permanent_refusal(Reason::NotFound)
    );
    assert_eq!(
        FollowingRead::open(&mut a, "x")
            .await
            .expect_refusal()
            .await
            .reason(),
        Reason::NotFound
    );
    let mut attached = AttachedPusher::open(&mut a, "s").await;
    assert_eq!(
        attached.receive().await.unwrap_err().reason(),
        Reason::NotFound
    );

    writer
        .put_permissions("x", permissions(&[TENANT_A], &[], &[]))
        .await;
    assert_eq!(watch.receive().await, [("x".into(), Some(1))]);
    let mut session = Session::open(&mut a.calls).await;
    assert_eq!(
        offsets(session.append(append("x", &["second"])).await),
        (1, 2)
    );
    assert_eq!(
        FollowingRead::open(&mut a, "x")
            .await
            .expect_refusal()
            .await
            .reason(),
        Reason::Denied
    );
    writer
        .put_permissions("x", permissions(&[TENANT_A], &[TENANT_A], &[]))
        .await;
    writer
        .put_subscription(subscription_of("s", &["x"], &[TENANT_A]))
        .await
        .unwrap();
    FollowingRead::open(&mut a, "x")
        .await
        .read_until("second")
        .await;
    assert_eq!(
        AttachedPusher::open(&mut a, "s").await.receive().await,
        Ok(vec!["x".into()])
    );
    writer.stop().await;
}

/// This test covers attack A11 of `docs/internals/security.md`: a namespace-wide permission is
/// revoked as promptly as that of a single identity.
#[tokio::test(start_paused = true)]
async fn namespace_grant_and_revocation_apply_to_open_calls() {
    const ALL_SERVICE_ACCOUNTS: &str = "spiffe://td/ns/a/sa/*";
    let (_machine, mut writer, tenants) = multi_tenant(&[]).await;
    let mut a = tenants.tenant(TENANT_A);
    let mut stranger = tenants.tenant(TENANT_B);
    writer
        .put_permissions(
            "x",
            permissions(&[ALL_SERVICE_ACCOUNTS], &[ALL_SERVICE_ACCOUNTS], &[]),
        )
        .await;
    writer
        .put_subscription(subscription_of("s", &["x"], &[ALL_SERVICE_ACCOUNTS]))
        .await
        .unwrap();
    let mut session = Session::open(&mut a.calls).await;
    assert_eq!(
        offsets(session.append(append("x", &["first"])).await),
        (0, 1)
    );
    let mut follower = FollowingRead::open(&mut a, "x").await;
    follower.read_until("first").await;
    let mut attached = AttachedPusher::open(&mut a, "s").await;
    assert_eq!(attached.receive().await, Ok(vec!["x".into()]));
    let mut other = Session::open(&mut stranger.calls).await;
    assert_eq!(
        refusal_kind(other.append(append("x", &["no"])).await),
        permanent_refusal(Reason::NotFound)
    );
    let refused = AttachedPusher::open(&mut stranger, "s")
        .await
        .receive()
        .await
        .unwrap_err();
    assert_eq!(refused.reason(), Reason::NotFound);

    writer
        .put_permissions(
            "x",
            permissions(&["spiffe://td/ns/b/sa/*"], &[ALL_SERVICE_ACCOUNTS], &[]),
        )
        .await;
    assert_eq!(
        refusal_kind(session.append(append("x", &["no"])).await),
        permanent_refusal(Reason::Denied)
    );
    writer
        .put_subscription(subscription_of("s", &["x"], &["spiffe://td/ns/b/sa/*"]))
        .await
        .unwrap();
    assert_eq!(
        attached.receive().await.unwrap_err().reason(),
        Reason::NotFound
    );
    writer
        .put_permissions("x", permissions(&["spiffe://td/ns/b/sa/*"], &[], &[]))
        .await;
    assert_eq!(follower.expect_refusal().await.reason(), Reason::NotFound);
    let mut other = Session::open(&mut stranger.calls).await;
    assert_eq!(
        offsets(other.append(append("x", &["second"])).await),
        (1, 2)
    );
    assert_eq!(
        AttachedPusher::open(&mut stranger, "s")
            .await
            .receive()
            .await,
        Ok(vec!["x".into()])
    );
    writer.stop().await;
}
