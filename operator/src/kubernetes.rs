//! [`connect`]: a client of the API server whose calls always end.
//!
//! The client of kube waits forever for an answer that gets lost, for example when a node of the
//! control plane loses its power. Nothing else would notice: the lease is renewed over another
//! connection, and kube never handles an object twice at the same time. So each call has a time limit
//! here, once for all controllers.
//!
//! The time limit of a watch covers only its start. The watchers of kube end one that is silent.
//!
//! A tenant decides how large the labels, annotations and owners of its objects are, and a hundred objects of
//! 1.5 MiB would fill the memory of each replica at each start. So a long page of a listing is read again in
//! smaller pages.

pub(crate) mod quantity;

use std::time::Duration;

use http::request::Parts;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kube::client::Body;
use kube::core::ObjectMeta;
use kube::runtime::watcher;
use kube::{Client, Resource};
use pyramid_crds::annotation;
use tokio::time::timeout;

/// Time limit of one call, with its retries and the whole answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A page of a listing that is longer is requested again with fewer objects. A hundred usual Streams have
/// 300 KiB. Decoded, a page takes ten times as much at most. Unit: bytes.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// How many times fewer objects.
const PAGE_DIVISOR: u32 = 10;
/// Begins the parameter that says how many objects a page has.
const LIMIT_PARAMETER: &str = "limit=";

/// The answer is lost or late. The call may have had its effect.
#[derive(Debug, thiserror::Error)]
#[error("the API server did not answer within {} s", CALL_TIMEOUT.as_secs())]
struct Unanswered;

/// A client with the settings of the Pod's service account, or of the kubeconfig.
///
/// # Errors
///
/// There are no such settings, or they are invalid.
pub(crate) async fn connect() -> kube::Result<Client> {
    Client::try_default().await.map(with_time_limit)
}

fn with_time_limit(unlimited: Client) -> Client {
    let namespace = unlimited.default_namespace().to_owned();
    let service = tower::service_fn(move |request: Request<Body>| {
        let unlimited = unlimited.clone();
        async move { call(&unlimited, request).await }
    });
    Client::new(service, namespace)
}

async fn call(client: &Client, request: Request<Body>) -> kube::Result<Response<Body>> {
    let answer = async {
        let (head, body) = request.into_parts();
        if let Some(page_len) = page_len(&head.uri) {
            return list(client, head, page_len).await;
        }
        let is_watch = is_watch(&head.uri);
        let response = client.send(Request::from_parts(head, body)).await?;
        if is_watch {
            return Ok(response);
        }
        // The body can get lost, too.
        let (head, body) = response.into_parts();
        Ok(Response::from_parts(head, Body::from(body.collect_bytes().await?)))
    };
    let answered = timeout(CALL_TIMEOUT, answer).await;
    answered.unwrap_or_else(|_elapsed| Err(kube::Error::Service(Unanswered.into())))
}

/// Reads one page of a listing, with fewer objects than requested if they are large. The token in the
/// answer leads to the next object in any case.
async fn list(
    client: &Client,
    mut request: Parts,
    mut page_len: u32,
) -> kube::Result<Response<Body>> {
    loop {
        request.uri = with_page_len(&request.uri, page_len).map_err(kube::Error::HttpError)?;
        let page = Request::from_parts(request.clone(), Body::empty());
        let (head, body) = client.send(page).await?.into_parts();
        // One object is as long as the API server lets it be.
        let bytes_max = if page_len > 1 { PAGE_BYTES_MAX } else { usize::MAX };
        match Limited::new(body, bytes_max).collect().await {
            Ok(body) => return Ok(Response::from_parts(head, Body::from(body.to_bytes()))),
            Err(error) if error.is::<LengthLimitError>() => {
                page_len = (page_len / PAGE_DIVISOR).max(1);
            }
            Err(error) => return Err(kube::Error::Service(error)),
        }
    }
}

fn is_watch(uri: &Uri) -> bool {
    parameters(uri).any(|parameter| parameter == "watch=true")
}

/// Objects in one page of a listing. `None`: the request is for something else.
fn page_len(uri: &Uri) -> Option<u32> {
    parameters(uri).find_map(|parameter| parameter.strip_prefix(LIMIT_PARAMETER))?.parse().ok()
}

/// The same request for pages of this length. Requests of kube have no host.
fn with_page_len(uri: &Uri, page_len: u32) -> Result<Uri, http::Error> {
    let others = parameters(uri).filter(|parameter| !parameter.starts_with(LIMIT_PARAMETER));
    let others: String = others.map(|parameter| format!("&{parameter}")).collect();
    Ok(format!("{}?{LIMIT_PARAMETER}{page_len}{others}", uri.path()).parse::<Uri>()?)
}

/// What a request has behind its path.
fn parameters(uri: &Uri) -> impl Iterator<Item = &str> {
    uri.query().into_iter().flat_map(|query| query.split('&')).filter(|one| !one.is_empty())
}

// What watches and caches keep of an object, and how much of a listing is read at once.
//
// The API server sends with each object which manager has set which of its fields, and its last applied
// configuration. Both are larger than the rest of a Stream. And a tenant can give an object labels,
// annotations and owners of 1.5 MiB. So a cache keeps only what the operator reads, up to a limit.

/// Objects in one page of a listing. A page is decoded as a whole before any of its objects is made
/// lean, so it decides how much memory a watch takes while it begins.
pub(crate) const PAGE_LEN: u32 = 100;
/// Labels of a Stream that selectors see, the first ones by name. One has up to 380 bytes.
const LABELS_MAX: usize = 32;
/// Finalizers that are kept. An object with more of them keeps its own tenant waiting.
const FINALIZERS_MAX: usize = 16;

/// A watch is started again after this time. Load balancers in front of API servers drop connections
/// that are idle for 240 s, and the watch of objects that rarely change would miss events until it
/// notices. Unit: seconds.
const WATCH_SECONDS: u32 = 200;

/// The settings of every watch. Its listings come in pages: not every API server can stream one.
pub(crate) fn pages() -> watcher::Config {
    watcher::Config::default().page_size(PAGE_LEN).timeout(WATCH_SECONDS)
}

/// Keeps of the metadata only which object it is and in which state.
pub(crate) fn make_bare<K: Resource>(object: &mut K) {
    let meta = object.meta_mut();
    let all = std::mem::take(meta);
    let mut finalizers = all.finalizers;
    if let Some(finalizers) = &mut finalizers {
        finalizers.truncate(FINALIZERS_MAX);
    }
    *meta = ObjectMeta {
        name: all.name,
        namespace: all.namespace,
        uid: all.uid,
        resource_version: all.resource_version,
        generation: all.generation,
        creation_timestamp: all.creation_timestamp,
        deletion_timestamp: all.deletion_timestamp,
        finalizers,
        ..ObjectMeta::default()
    };
}

/// [`make_bare`] for a Stream, which has labels for selectors and may have the annotation that forces its
/// deletion.
pub(crate) fn make_lean_stream<K: Resource>(stream: &mut K) {
    let meta = stream.meta_mut();
    let mut labels = meta.labels.take();
    if let Some(labels) = &mut labels
        && let Some(first_unseen) = labels.keys().nth(LABELS_MAX).cloned()
    {
        drop(labels.split_off(&first_unseen));
    }
    let mut annotations = meta.annotations.take();
    if let Some(annotations) = &mut annotations {
        annotations
            .retain(|name, value| name == annotation::FORCE_DELETE && value == annotation::TRUE);
    }
    make_bare(stream);
    let meta = stream.meta_mut();
    meta.labels = labels;
    meta.annotations = annotations.filter(|annotations| !annotations.is_empty());
}

/// [`make_bare`] for a Writer, with the annotations that decide about its Streams.
pub(crate) fn make_lean_writer<K: Resource>(writer: &mut K) {
    let mut annotations = writer.meta_mut().annotations.take();
    if let Some(annotations) = &mut annotations {
        let read = [
            annotation::IS_DEFAULT_WRITER,
            annotation::APPROVED_NAMESPACES,
            annotation::PURGE_STREAMS,
        ];
        annotations.retain(|name, _| read.contains(&name.as_str()));
    }
    make_bare(writer);
    writer.meta_mut().annotations = annotations.filter(|annotations| !annotations.is_empty());
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::pending;
    use std::sync::{Arc, Mutex};

    use futures::{StreamExt as _, stream};
    use http_body_util::StreamBody;
    use hyper::body::{Bytes, Frame};
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::Api;
    use kube::api::{ListParams, WatchParams};
    use pyramid_protocol::text::error_chain;
    use serde_json::{Value, json};
    use tokio::time::Instant;

    use super::*;

    /// What the API server sends before it falls silent.
    #[derive(Clone, Copy)]
    enum Sent {
        Nothing,
        /// The head of the answer, and this much of the body.
        Part(&'static str),
    }

    fn config_maps(sent: Sent) -> Api<ConfigMap> {
        let service = tower::service_fn(move |_request: Request<Body>| async move {
            let Sent::Part(part) = sent else { return pending().await };
            let part = Ok::<_, Infallible>(Frame::data(Bytes::from_static(part.as_bytes())));
            let body = StreamBody::new(stream::iter([part]).chain(stream::pending()));
            Ok::<_, Infallible>(Response::new(body))
        });
        Api::default_namespaced(with_time_limit(Client::new(service, "shop")))
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_whose_answer_is_lost_ends() {
        for sent in [Sent::Nothing, Sent::Part("{")] {
            let start = Instant::now();
            let error = config_maps(sent).get("a").await.unwrap_err();
            assert!(start.elapsed() >= CALL_TIMEOUT, "{:?}", start.elapsed());
            let text = error_chain(&error);
            assert!(text.contains("the API server did not answer within 30 s"), "{text}");
        }
    }

    /// A tenant can have hundreds of objects of 1.5 MiB.
    #[tokio::test]
    async fn large_objects_are_listed_in_small_pages() {
        let requested = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&requested);
        let service = tower::service_fn(move |request: Request<Body>| {
            seen.lock().unwrap().push(request.uri().to_string());
            let text = "x".repeat(PAGE_BYTES_MAX / 4);
            let object = json!({"metadata": {"name": "a", "annotations": {"note": text}}});
            let objects = vec![object; page_len(request.uri()).unwrap() as usize];
            let page = json!({
                "apiVersion": "v1",
                "kind": "ConfigMapList",
                "metadata": {"continue": "next"},
                "items": objects,
            });
            let body = Body::from(page.to_string().into_bytes());
            async move { Ok::<_, Infallible>(Response::new(body)) }
        });
        let client = with_time_limit(Client::new(service, "shop"));
        let config_maps: Api<ConfigMap> = Api::default_namespaced(client);
        let listed = async |len| {
            let page = ListParams::default().labels("team=shop").limit(len);
            config_maps.list(&page).await.unwrap().items.len()
        };
        assert_eq!((listed(3).await, listed(25).await), (3, 2));
        let requested = requested.lock().unwrap();
        let path = "/api/v1/namespaces/shop/configmaps?limit=";
        assert_eq!(
            *requested,
            [3, 25, 2].map(|len| format!("{path}{len}&labelSelector=team%3Dshop"))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_may_be_silent_once_it_has_started() {
        let watch = async |sent| {
            let events = config_maps(sent).watch(&WatchParams::default(), "0").await?;
            let mut events = events.boxed();
            let silent = async {
                while let Some(event) = events.next().await {
                    event?;
                }
                Ok::<_, kube::Error>(())
            };
            Ok::<_, kube::Error>(timeout(10 * CALL_TIMEOUT, silent).await.is_err())
        };
        let event = "{\"type\":\"ADDED\",\"object\":{\"metadata\":{\"name\":\"a\"}}}\n";
        assert!(watch(Sent::Part(event)).await.unwrap());
        assert!(watch(Sent::Nothing).await.is_err());
    }

    /// Everything that a tenant can make large is.
    fn sent() -> ConfigMap {
        let many = |value: &str| -> Value {
            (10..100).map(|number| (format!("team-{number}"), json!(value))).collect()
        };
        let mut annotations = many("note");
        for name in [annotation::FORCE_DELETE, annotation::PURGE_STREAMS] {
            annotations[name] = json!("true");
        }
        serde_json::from_value(json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": "a",
                "namespace": "shop",
                "uid": "u",
                "resourceVersion": "7",
                "annotations": annotations,
                "labels": many("shop"),
                "finalizers": vec!["example.com/keep"; 100],
                "managedFields": [{ "manager": "kubectl", "operation": "Apply" }],
                "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "o"}],
            },
            "data": { "key": "text" },
        }))
        .unwrap()
    }

    fn made(make: fn(&mut ConfigMap)) -> Value {
        let mut object = sent();
        make(&mut object);
        serde_json::to_value(object).unwrap()
    }

    fn bare() -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": "a",
                "namespace": "shop",
                "uid": "u",
                "resourceVersion": "7",
                "finalizers": vec!["example.com/keep"; FINALIZERS_MAX],
            },
            "data": { "key": "text" },
        })
    }

    #[test]
    fn a_watch_ends_before_a_load_balancer_drops_its_connection() {
        let idle_seconds_max = 240;
        assert!(pages().timeout.is_some_and(|seconds| seconds < idle_seconds_max));
    }

    #[test]
    fn a_bare_object_has_its_name_and_its_content() {
        assert_eq!(made(make_bare), bare());
    }

    #[test]
    fn a_stream_keeps_some_labels_and_the_annotation_that_forces_its_deletion() {
        let mut expected = bare();
        let labels = (10..10 + LABELS_MAX).map(|number| (format!("team-{number}"), json!("shop")));
        expected["metadata"]["labels"] = labels.collect();
        expected["metadata"]["annotations"] = json!({annotation::FORCE_DELETE: "true"});
        assert_eq!(made(make_lean_stream), expected);
    }

    #[test]
    fn a_writer_keeps_the_annotations_that_decide_about_streams() {
        let mut expected = bare();
        expected["metadata"]["annotations"] = json!({annotation::PURGE_STREAMS: "true"});
        assert_eq!(made(make_lean_writer), expected);
    }
}
