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

use std::time::Duration;

use http::request::Parts;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kube::Client;
use kube::client::Body;
use tokio::time::timeout;

/// Time limit of one call, with its retries and the whole answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A page of a listing that is longer is requested again with fewer objects. A hundred usual Streams have
/// 300 KiB. Decoded, a page takes ten times as much at most. Unit: bytes.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// How many times fewer objects.
const PAGE_DIVISOR: u32 = 10;
/// Begins the parameter that says how many objects a page has.
const PAGE_LEN: &str = "limit=";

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
    parameters(uri).find_map(|parameter| parameter.strip_prefix(PAGE_LEN))?.parse().ok()
}

/// The same request for pages of this length. Requests of kube have no host.
fn with_page_len(uri: &Uri, page_len: u32) -> Result<Uri, http::Error> {
    let others = parameters(uri).filter(|parameter| !parameter.starts_with(PAGE_LEN));
    let others: String = others.map(|parameter| format!("&{parameter}")).collect();
    Ok(format!("{}?{PAGE_LEN}{page_len}{others}", uri.path()).parse::<Uri>()?)
}

/// What a request has behind its path.
fn parameters(uri: &Uri) -> impl Iterator<Item = &str> {
    uri.query().into_iter().flat_map(|query| query.split('&')).filter(|one| !one.is_empty())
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
    use serde_json::json;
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
}
