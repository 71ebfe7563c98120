//! The test fixture: a separate namespace for each test, and a client with fault injection.

use std::fmt::Debug;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{HeaderValue, Method, Request, Response};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::client::Body;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Config, Resource};
use pyramid_crds::{Stream, Subscription, Writer, definition};
use pyramid_e2e::cluster::ApiServer;
use pyramid_e2e::process::wait_until;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Barrier, OnceCell};

/// The deadline for all waits, which is generous enough for a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(120);
/// How long the API server may take to become ready once it is listening.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct TestEnv {
    pub(crate) server: &'static ApiServer,
    /// A client with administrator permissions.
    pub(crate) client: Client,
    pub(crate) namespace: String,
}

impl TestEnv {
    /// Creates the test's namespace.
    pub(crate) async fn new(namespace: &str) -> Self {
        Self::on(ApiServer::shared().await.unwrap(), namespace).await
    }

    /// Creates the test's namespace on this server.
    pub(crate) async fn on(server: &'static ApiServer, namespace: &str) -> Self {
        let client = connect(server).await;
        let env = Self {
            server,
            client,
            namespace: namespace.to_owned(),
        };
        let namespaces: Api<Namespace> = Api::all(env.client.clone());
        let object = json!({"metadata": {"name": namespace}});
        let object = serde_json::from_value(object).unwrap();
        namespaces
            .create(&PostParams::default(), &object)
            .await
            .unwrap();
        env
    }

    /// Returns a connection to the API server that supports fault injection.
    pub(crate) fn connection(&self) -> FaultyClient {
        FaultyClient::new(self.client.clone())
    }

    pub(crate) fn api<K: TestObject>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    pub(crate) async fn create<K: TestObject>(&self, object: Value) -> K {
        let object = serde_json::from_value(object).unwrap();
        self.api()
            .create(&PostParams::default(), &object)
            .await
            .unwrap()
    }

    pub(crate) async fn get<K: TestObject>(&self, name: &str) -> Option<K> {
        self.api().get_opt(name).await.unwrap()
    }

    /// Patches an object as another client would.
    pub(crate) async fn patch<K: TestObject>(&self, name: &str, change: Value) -> K {
        let change = Patch::Merge(change);
        self.api()
            .patch(name, &PatchParams::default(), &change)
            .await
            .unwrap()
    }

    /// Deletes an object and waits until it is gone.
    pub(crate) async fn delete<K: TestObject>(&self, name: &str) {
        let api: Api<K> = self.api();
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            ..DeleteParams::default()
        };
        api.delete(name, &params).await.unwrap();
        wait_until("the object is deleted", DEADLINE, async || {
            Ok(api.get_opt(name).await?.is_none())
        })
        .await
        .unwrap();
    }
}

/// Returns an administrator's client once the server is ready.
pub(crate) async fn connect(server: &ApiServer) -> Client {
    let file = Kubeconfig::read_from(server.kubeconfig()).unwrap();
    let options = KubeConfigOptions::default();
    let config = Config::from_custom_kubeconfig(file, &options)
        .await
        .unwrap();
    // Each test needs its own client, because a client is tied to its runtime.
    let client = Client::try_from(config).unwrap();
    wait_until("the API server is ready", READY_TIMEOUT, async || {
        let request = Request::get("/readyz").body(Vec::new())?;
        Ok(client
            .request_text(request)
            .await
            .is_ok_and(|body| body == "ok"))
    })
    .await
    .unwrap();
    client
}

/// The bounds for objects that tests write and read.
pub(crate) trait TestObject:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()>
    + Clone
    + Debug
    + Serialize
    + DeserializeOwned
{
}

impl<K> TestObject for K where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + Serialize
        + DeserializeOwned
{
}

/// Installs the Pyramid CRDs once per process.
pub(crate) async fn install_crds(client: &Client) {
    static CRDS_INSTALLED: OnceCell<()> = OnceCell::const_new();
    CRDS_INSTALLED.get_or_init(|| create_crds(client)).await;
}

/// Installs the CRDs on a server that has none, and waits until they are served.
pub(crate) async fn create_crds(client: &Client) {
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    for definition in definition::all() {
        let object = serde_json::from_value(definition.object).unwrap();
        definitions
            .create(&PostParams::default(), &object)
            .await
            .unwrap();
    }
    let streams: Api<Stream> = Api::all(client.clone());
    let writers: Api<Writer> = Api::all(client.clone());
    let subscriptions: Api<Subscription> = Api::all(client.clone());
    wait_until("all kinds are served", DEADLINE, async || {
        let all = ListParams::default();
        Ok(streams.list(&all).await.is_ok()
            && writers.list(&all).await.is_ok()
            && subscriptions.list(&all).await.is_ok())
    })
    .await
    .unwrap();
}

/// A connection to the API server with fault injection. Clones share the fault.
#[derive(Clone)]
pub(crate) struct FaultyClient {
    inner: Client,
    fault: Arc<Mutex<ClientFault>>,
}

/// The fault to inject into requests.
#[derive(Clone, Debug, Default)]
pub(crate) enum ClientFault {
    /// Requests pass unchanged.
    #[default]
    None,
    /// The next write is applied, but the connection is reset before the response arrives.
    LostResponse,
    /// Requests impersonate a user without permissions.
    Forbidden,
    /// Writes wait for each other at this barrier.
    SyncWrites(Arc<Barrier>),
    /// The response to the next request is held back between two waits at this barrier.
    LateResponse(Arc<Barrier>),
}

impl FaultyClient {
    pub(crate) fn new(inner: Client) -> Self {
        Self {
            inner,
            fault: Arc::default(),
        }
    }

    pub(crate) fn client(&self) -> Client {
        let connection = self.clone();
        Client::new(
            tower::service_fn(move |request| {
                let connection = connection.clone();
                async move { connection.send(request).await }
            }),
            "default",
        )
    }

    pub(crate) fn set_fault(&self, fault: ClientFault) {
        *self.fault.lock().unwrap() = fault;
    }

    async fn send(&self, mut request: Request<Body>) -> kube::Result<Response<Body>> {
        let is_write = request.method() != Method::GET;
        match self.next(is_write) {
            ClientFault::None => {}
            ClientFault::LostResponse => {
                self.inner.send(request).await?;
                let broken = io::Error::from(io::ErrorKind::ConnectionReset);
                return Err(kube::Error::Service(broken.into()));
            }
            ClientFault::Forbidden => {
                let stranger = HeaderValue::from_static("stranger");
                request.headers_mut().insert("impersonate-user", stranger);
            }
            ClientFault::SyncWrites(barrier) => {
                barrier.wait().await;
            }
            ClientFault::LateResponse(barrier) => {
                let response = self.inner.send(request).await;
                barrier.wait().await;
                barrier.wait().await;
                return response;
            }
        }
        self.inner.send(request).await
    }

    /// Returns the fault for the next request.
    fn next(&self, is_write: bool) -> ClientFault {
        let mut fault = self.fault.lock().unwrap();
        match &*fault {
            ClientFault::LostResponse | ClientFault::SyncWrites(_) if !is_write => {
                ClientFault::None
            }
            ClientFault::LostResponse | ClientFault::LateResponse(_) => std::mem::take(&mut *fault),
            ClientFault::None | ClientFault::Forbidden | ClientFault::SyncWrites(_) => {
                fault.clone()
            }
        }
    }
}
