//! Waits and watches of the controller.

use std::io;

use futures::FutureExt as _;
use k8s_openapi::api::core::v1::Pod;
use pyramid_protocol::SeededEntropy;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::*;

#[test]
fn failures_in_a_row_are_retried_after_one_second_doubling_to_five_minutes() {
    let wait = |failures| retries::doubled(failures, Failure::Lasting).as_secs();
    let waits: Vec<_> = (1..=10).map(wait).collect();
    assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300]);
    assert_eq!(wait(u32::MAX), 300);
}

#[test]
fn a_replica_that_does_not_answer_is_called_again_soon_and_one_that_refuses_later() {
    let message = "m".to_owned();
    let silent = admin::Error::Unreachable { address: "a".to_owned(), message: message.clone() };
    let wait = |error: admin::Error| retries::doubled(20, Error::Admin(error).failure());
    assert_eq!(wait(silent), Duration::from_secs(12));
    assert_eq!(wait(admin::Error::OtherCluster { message }), Duration::from_secs(300));
}

#[test]
fn jitter_is_at_most_a_tenth_in_both_directions() {
    let entropy = SeededEntropy::new(1);
    let waits: Vec<_> = (0..1000).map(|_| jittered(Duration::from_secs(100), &entropy)).collect();
    assert_eq!(waits.iter().min(), Some(&Duration::from_secs(90)));
    assert_eq!(waits.iter().max(), Some(&Duration::from_secs(110)));
}

#[test]
fn children_are_watched_where_writers_may_run() {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    assert_eq!(namespaces(&names(&["a", "b"])), [Some("a"), Some("b")]);
    assert_eq!(namespaces(&names(&["a", "*"])), [None]);
    assert_eq!(namespaces(&names(&[])), []);
}

#[tokio::test(start_paused = true)]
async fn many_new_numbers_of_streams_are_told_once_in_five_seconds() {
    let bound = Arc::new(Bound::default());
    let mut told = std::pin::pin!(bindings(Arc::clone(&bound)));
    assert_eq!(told.next().now_or_never(), None);
    let begun = Instant::now();
    bound.replace(&[]);
    told.next().await.unwrap();
    assert_eq!(begun.elapsed(), Duration::ZERO);
    bound.replace(&[]);
    bound.replace(&[]);
    told.next().await.unwrap();
    // A timer of the runtime ends within a millisecond.
    assert_eq!(begun.elapsed().as_secs(), 5);
    assert!(tokio::time::timeout(10 * COUNT_AGAIN, told.next()).await.is_err());
}

#[test]
fn only_the_refusal_of_a_namespace_that_goes_counts_as_done() {
    let error = |message: &str, code| {
        let status = kube::core::Status::failure(message, "Forbidden").with_code(code);
        Error::kube("apply a child")(kube::Error::Api(Box::new(status)))
    };
    let terminating = "unable to create new content in namespace t because it is being terminated";
    assert!(error(terminating, 403).is_namespace_terminating());
    assert!(!error("pods is forbidden", 403).is_namespace_terminating());
    assert!(!error(terminating, 403).is_conflict());
}

/// An API server with this Writer and its key, which answers applies of children with this code.
/// What is written into the status of the Writer is sent on.
fn server(writer: &Writer, code: u16, statuses: mpsc::Sender<Value>) -> kube::Client {
    let writer = serde_json::to_value(writer).unwrap();
    let answer = move |request: http::Request<kube::client::Body>| {
        let (statuses, writer) = (statuses.clone(), writer.clone());
        async move {
            let (parts, body) = request.into_parts();
            let path = parts.uri.path();
            let (code, answer) = if path.ends_with("/writers/billing/status") {
                let status: Value = serde_json::from_slice(&body.collect_bytes().await?)?;
                statuses.try_send(status["status"].clone()).map_err(io::Error::other)?;
                (200, writer)
            } else if parts.method == http::Method::PATCH {
                let reason = if code == 409 { "Conflict" } else { "" };
                let message = "too much";
                let status = json!({"status": "Failure", "message": message, "reason": reason, "code": code});
                (code, status)
            } else if path.ends_with("/writers/billing") {
                (200, writer)
            } else if path.ends_with("/secrets/billing-writer-kek") {
                (200, json!({"metadata": {"name": "billing-writer-kek"}}))
            } else {
                (404, json!({"status": "Failure", "reason": "NotFound", "code": 404}))
            };
            let body = kube::client::Body::from(serde_json::to_vec(&answer)?);
            let answer = http::Response::builder().status(code).body(body)?;
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(answer)
        }
    };
    kube::Client::new(tower::service_fn(answer), "shop")
}

/// A Writer that was never founded.
fn new_writer() -> Writer {
    let mut writer = fixture::writer();
    writer.status.as_mut().unwrap().members.clear();
    writer
}

/// A controller that reaches no Writer.
fn shared(client: kube::Client) -> Shared {
    let context = Arc::new(Context::for_tests(client, fixture::settings()));
    Shared { context, memory: Mutex::default(), eviction: AsyncMutex::default() }
}

/// What a Writer says after one pass in which its children were answered with this code, and whether
/// the pass failed.
async fn said_after(writer: &Writer, code: u16) -> (Vec<Value>, bool) {
    let (sender, mut statuses) = mpsc::channel(8);
    let client = server(writer, code, sender);
    let shared = shared(client);
    let key = ObjectRef::new("billing").within("shop");
    let failed = Box::pin(shared.visit("shop", "billing", &key)).await.is_err();
    let said = std::iter::from_fn(|| statuses.try_recv().ok()).collect();
    (said, failed)
}

#[tokio::test]
async fn a_refused_child_is_told_in_the_status() {
    for code in [400, 403, 422] {
        let (said, failed) = said_after(&new_writer(), code).await;
        let [status] = &*said else { panic!("{code}: {said:?}") };
        assert!(failed);
        assert_eq!(status["observedGeneration"], 3, "{code}");
        let conditions = status["conditions"].as_array().unwrap();
        let brief = |of: &Value| json!([of["type"], of["status"], of["reason"]]);
        let expected = [
            json!(["Ready", "False", "RefusedByServer"]),
            json!(["Progressing", "False", "Stalled"]),
            json!(["StorageReady", "False", "VolumesPending"]),
            json!(["ObjectStorageReady", "Unknown", "Pending"]),
            json!(["Stalled", "True", "RefusedByServer"]),
        ];
        assert_eq!(conditions.iter().map(brief).collect::<Vec<_>>(), expected, "{code}");
        let message = conditions[0]["message"].as_str().unwrap();
        assert!(message.ends_with(": too much"), "{message}");
    }
    assert_eq!(said_after(&new_writer(), 409).await, (vec![], true));
}

/// Both managers of the status would write it again and again.
#[tokio::test]
async fn the_recovery_point_is_left_to_the_manager_of_numbers() {
    let mut writer = new_writer();
    let since = fixture::from(json!("2030-01-01T00:00:00Z"));
    writer.status.as_mut().unwrap().recovery_point = Some(since);
    let (said, _) = said_after(&writer, 403).await;
    assert_eq!((said.len(), said[0].get("recoveryPoint")), (1, None));
}

#[tokio::test]
async fn a_writer_without_a_leader_says_so_while_its_children_cannot_be_applied() {
    for code in [429, 500, 503] {
        for (writer, reason) in [(new_writer(), "Bootstrapping"), (fixture::writer(), "NoLeader")] {
            let (said, failed) = said_after(&writer, code).await;
            let [status] = &*said else { panic!("{code}: {said:?}") };
            assert!(failed);
            let conditions = status["conditions"].as_array().unwrap();
            let ready = conditions.iter().find(|one| one["type"] == "Ready").unwrap();
            assert_eq!((&ready["status"], &ready["reason"]), (&json!("False"), &json!(reason)));
            assert!(conditions.iter().all(|one| one["type"] != "Stalled"), "{conditions:?}");
        }
    }
}

/// Objects of an API server. The Pod of the Writer is ready, and there is a newer template.
struct Cluster {
    writer: Value,
    pod: Option<Value>,
    others: Vec<Writer>,
    /// Each reason that the Writer had in `Progressing`, and its eviction.
    history: Vec<String>,
}

impl Cluster {
    fn answer(&mut self, method: &http::Method, path: &str, sent: Value) -> (u16, Value) {
        let is = |end: &str| path.ends_with(end);
        let absent = || (404, json!({"status": "Failure", "reason": "NotFound", "code": 404}));
        if is("/writers/billing/status") {
            let conditions = sent["status"]["conditions"].as_array().unwrap();
            let progressing = conditions.iter().find(|one| one["type"] == "Progressing").unwrap();
            self.history.push(progressing["reason"].as_str().unwrap().to_owned());
            self.writer["status"] = sent["status"].clone();
            (200, self.writer.clone())
        } else if is("/pods/billing-writer-0/eviction") {
            self.history.push("evicted".to_owned());
            self.pod = None;
            (201, json!({"apiVersion": "v1", "kind": "Status", "status": "Success"}))
        } else if method == http::Method::PATCH {
            (200, sent)
        } else if is("/writers/billing") {
            (200, self.writer.clone())
        } else if is("/pyramid.dev/v1alpha1/writers") {
            let list = json!({
                "apiVersion": "pyramid.dev/v1alpha1",
                "kind": "WriterList",
                "metadata": {},
                "items": self.others,
            });
            (200, list)
        } else if is("/pods/billing-writer-0") {
            self.pod.clone().map_or_else(absent, |pod| (200, pod))
        } else if is("/statefulsets/billing-writer") {
            let mut set = fixture::set();
            set.status.as_mut().unwrap().update_revision = Some("r3".to_owned());
            (200, json!(set))
        } else if is("/persistentvolumeclaims/data-billing-writer-0") {
            (200, json!(fixture::claim()))
        } else if is("/secrets/billing-writer-kek") {
            (200, json!({"metadata": {"name": "billing-writer-kek"}}))
        } else {
            absent()
        }
    }
}

/// What becomes of the outdated Pod of this Writer beside this other one.
async fn history_beside(writer: Writer, pod: Pod, other: Writer) -> Vec<String> {
    let cluster = Arc::new(Mutex::new(Cluster {
        writer: json!(writer),
        pod: Some(json!(pod)),
        others: vec![writer, other],
        history: Vec::new(),
    }));
    let of_server = Arc::clone(&cluster);
    let answer = move |request: http::Request<kube::client::Body>| {
        let cluster = Arc::clone(&of_server);
        async move {
            let (parts, body) = request.into_parts();
            let sent = serde_json::from_slice(&body.collect_bytes().await?).unwrap_or_default();
            let (code, answer) =
                cluster.lock().unwrap().answer(&parts.method, parts.uri.path(), sent);
            let body = kube::client::Body::from(serde_json::to_vec(&answer)?);
            let answer = http::Response::builder().status(code).body(body)?;
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(answer)
        }
    };
    let shared = shared(kube::Client::new(tower::service_fn(answer), "shop"));
    let key = ObjectRef::new("billing").within("shop");
    Box::pin(shared.visit("shop", "billing", &key)).await.unwrap();
    cluster.lock().unwrap().history.clone()
}

/// A Writer with this reason in `Progressing`.
fn progressing(name: &str, reason: &str) -> Writer {
    let mut writer = fixture::writer();
    writer.metadata.name = Some(name.to_owned());
    let condition = json!({
        "type": "Progressing", "status": "True", "reason": reason, "message": "",
        "lastTransitionTime": "2020-01-01T00:00:00Z",
    });
    writer.status.as_mut().unwrap().conditions = vec![fixture::from(condition)];
    writer
}

#[tokio::test]
async fn a_pod_that_serves_is_evicted_only_if_no_other_writer_has_trouble_with_its_update() {
    let history = |reason: &str| {
        history_beside(fixture::writer(), fixture::pod(), progressing("first", reason))
    };
    // The other Writers can see it before the Pod goes.
    assert_eq!(history("Stable").await, ["RollingUpdate", "evicted", "RollingUpdate"]);
    assert_eq!(history("RollingUpdate").await, ["RolloutBlocked"]);
}

/// Otherwise a second wrong image would take the next Writer.
#[tokio::test]
async fn a_pod_that_never_served_is_replaced_while_its_writer_blocks_the_others() {
    let mut pod = fixture::pod();
    pod.status = None;
    let writer = progressing("billing", "RollingUpdate");
    let history = history_beside(writer, pod, progressing("other", "RolloutBlocked")).await;
    assert_eq!(history, ["evicted", "RollingUpdate"]);
}
