//! A namespace of its own for each test.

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
use pyramid_crds::{Stream, Writer, definition};
use pyramid_e2e::cluster::ApiServer;
use pyramid_e2e::process::wait_until;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Barrier, OnceCell};

/// Ends a test that waits in vain. No test takes this long on a busy machine.
pub(crate) const SOON: Duration = Duration::from_secs(120);
/// From listening to ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct World {
    pub(crate) server: &'static ApiServer,
    /// Of the administrator.
    pub(crate) client: Client,
    pub(crate) namespace: String,
}

impl World {
    /// The namespace has the name of the test.
    pub(crate) async fn new(namespace: &str) -> Self {
        let server = ApiServer::shared().await.unwrap();
        let file = Kubeconfig::read_from(server.kubeconfig()).unwrap();
        let options = KubeConfigOptions::default();
        let config = Config::from_custom_kubeconfig(file, &options).await.unwrap();
        // It belongs to the runtime of this test.
        let client = Client::try_from(config).unwrap();
        wait_until("the API server is ready", READY_TIMEOUT, async || {
            let request = Request::get("/readyz").body(Vec::new())?;
            Ok(client.request_text(request).await.is_ok_and(|answer| answer == "ok"))
        })
        .await
        .unwrap();
        let world = Self { server, client, namespace: namespace.to_owned() };
        let namespaces: Api<Namespace> = Api::all(world.client.clone());
        let object = json!({"metadata": {"name": namespace}});
        let object = serde_json::from_value(object).unwrap();
        namespaces.create(&PostParams::default(), &object).await.unwrap();
        world
    }

    /// A way to the server that can break.
    pub(crate) fn wire(&self) -> Wire {
        Wire::new(self.client.clone())
    }

    pub(crate) fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope>,
        K::DynamicType: Default,
    {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    pub(crate) async fn create<K>(&self, object: Value) -> K
    where
        K: Resource<Scope = NamespaceResourceScope> + Object,
        K::DynamicType: Default,
    {
        let object = serde_json::from_value(object).unwrap();
        self.api().create(&PostParams::default(), &object).await.unwrap()
    }

    pub(crate) async fn get<K>(&self, name: &str) -> Option<K>
    where
        K: Resource<Scope = NamespaceResourceScope> + Object,
        K::DynamicType: Default,
    {
        self.api().get_opt(name).await.unwrap()
    }

    /// Changes it as somebody else would.
    pub(crate) async fn change<K>(&self, name: &str, change: Value) -> K
    where
        K: Resource<Scope = NamespaceResourceScope> + Object,
        K::DynamicType: Default,
    {
        let change = Patch::Merge(change);
        self.api().patch(name, &PatchParams::default(), &change).await.unwrap()
    }

    /// Deletes it and waits until it is gone.
    pub(crate) async fn delete<K>(&self, name: &str)
    where
        K: Resource<Scope = NamespaceResourceScope> + Object,
        K::DynamicType: Default,
    {
        let api: Api<K> = self.api();
        let params = DeleteParams { grace_period_seconds: Some(0), ..DeleteParams::default() };
        api.delete(name, &params).await.unwrap();
        wait_until("it is gone", SOON, async || Ok(api.get_opt(name).await?.is_none()))
            .await
            .unwrap();
    }
}

/// What is written and read.
pub(crate) trait Object: Clone + std::fmt::Debug + Serialize + DeserializeOwned {}

impl<K: Clone + std::fmt::Debug + Serialize + DeserializeOwned> Object for K {}

/// Installs the kinds of Pyramid, once.
pub(crate) async fn install_kinds(client: &Client) {
    static INSTALLED: OnceCell<()> = OnceCell::const_new();
    INSTALLED
        .get_or_init(async || {
            let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
            for definition in definition::all() {
                let object = serde_json::from_value(definition.object).unwrap();
                definitions.create(&PostParams::default(), &object).await.unwrap();
            }
            let streams: Api<Stream> = Api::all(client.clone());
            let writers: Api<Writer> = Api::all(client.clone());
            wait_until("Streams and Writers are served", SOON, async || {
                let all = ListParams::default();
                Ok(streams.list(&all).await.is_ok() && writers.list(&all).await.is_ok())
            })
            .await
            .unwrap();
        })
        .await;
}

// A way to the API server that breaks when a test wants it.

/// Clones are the same way.
#[derive(Clone)]
pub(crate) struct Wire {
    through: Client,
    way: Arc<Mutex<Way>>,
}

/// What becomes of requests.
#[derive(Clone, Debug, Default)]
pub(crate) enum Way {
    /// They are answered.
    #[default]
    Open,
    /// The next one that writes is done, but its answer gets lost with the connection.
    DeafOnce,
    /// They come from a user without any right.
    Stranger,
    /// Those that write wait for each other.
    Together(Arc<Barrier>),
}

impl Wire {
    pub(crate) fn new(through: Client) -> Self {
        Self { through, way: Arc::default() }
    }

    pub(crate) fn client(&self) -> Client {
        let wire = self.clone();
        Client::new(
            tower::service_fn(move |request| {
                let wire = wire.clone();
                async move { wire.send(request).await }
            }),
            "default",
        )
    }

    pub(crate) fn be(&self, way: Way) {
        *self.way.lock().unwrap() = way;
    }

    async fn send(&self, mut request: Request<Body>) -> kube::Result<Response<Body>> {
        let writes = request.method() != Method::GET;
        match self.next(writes) {
            Way::Open => {}
            Way::DeafOnce => {
                self.through.send(request).await?;
                let broken = io::Error::from(io::ErrorKind::ConnectionReset);
                return Err(kube::Error::Service(broken.into()));
            }
            Way::Stranger => {
                let stranger = HeaderValue::from_static("stranger");
                request.headers_mut().insert("impersonate-user", stranger);
            }
            Way::Together(barrier) => {
                barrier.wait().await;
            }
        }
        self.through.send(request).await
    }

    /// The way of a request.
    fn next(&self, writes: bool) -> Way {
        let mut way = self.way.lock().unwrap();
        match &*way {
            Way::DeafOnce | Way::Together(_) if !writes => Way::Open,
            Way::DeafOnce => std::mem::take(&mut *way),
            Way::Open | Way::Stranger | Way::Together(_) => way.clone(),
        }
    }
}
