//! [`Routes`]: the current mapping from streams and subscriptions to Writers.

use std::collections::BTreeMap;
use std::sync::Arc;

use pyramid_client::Client;
use pyramid_protocol::StreamName;
use pyramid_protocol::bootstrap::find_stream;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_storage::Fetcher;

use crate::application::Target;

/// A Writer and the clients that connect to it.
#[derive(Debug)]
pub(crate) struct Upstream {
    /// The Writer's unique name.
    pub(crate) writer: Arc<str>,
    pub(crate) client: Client,
    /// Fetches chunks directly. Without one, they are read through the Writer.
    pub(crate) fetcher: Option<Fetcher>,
}

/// The Writer and the application of a subscription.
#[derive(Clone, Debug)]
pub(crate) struct DeliveryRoute {
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) application: Target,
}

impl PartialEq for DeliveryRoute {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.upstream, &other.upstream) && self.application == other.application
    }
}

/// What the bootstrap configuration says about a subscription's handler. It is known even if the
/// subscription has no Writer.
#[derive(Clone, Debug)]
pub(crate) struct DeclaredHandler {
    pub(crate) target: Target,
    pub(crate) is_at_least_once: bool,
    /// The stream that a probe names until the Writer has assigned one.
    pub(crate) stream: StreamName,
}

/// A snapshot of all known routes.
#[derive(Clone, Debug)]
pub(crate) struct Routes {
    deliveries: BTreeMap<Arc<str>, DeliveryRoute>,
    handlers: BTreeMap<Arc<str>, DeclaredHandler>,
    streams: StreamRoutes,
    /// The reason why there are no routes yet. It is one line and contains no object names.
    waiting_for: Option<String>,
}

#[derive(Clone, Debug)]
enum StreamRoutes {
    /// One Writer serves all streams, under the names that the application uses.
    Single(Arc<Upstream>),
    /// The streams that a namespace may use, keyed as in the bootstrap configuration.
    Namespace {
        namespace: String,
        upstreams: BTreeMap<String, Arc<Upstream>>,
    },
}

impl Routes {
    /// Creates static routes to a single Writer.
    pub(crate) fn single_writer(
        upstream: Arc<Upstream>,
        deliveries: impl IntoIterator<Item = (Arc<str>, DeliveryRoute)>,
    ) -> Self {
        Self {
            deliveries: deliveries.into_iter().collect(),
            handlers: BTreeMap::new(),
            streams: StreamRoutes::Single(upstream),
            waiting_for: None,
        }
    }

    /// Creates empty routes for a namespace whose configuration is not available yet.
    pub(crate) fn unresolved(namespace: &str, waiting_for: String) -> Self {
        let streams = StreamRoutes::Namespace {
            namespace: namespace.to_owned(),
            upstreams: BTreeMap::new(),
        };
        Self {
            deliveries: BTreeMap::new(),
            handlers: BTreeMap::new(),
            streams,
            waiting_for: Some(waiting_for),
        }
    }

    /// Creates the routes of a namespace. `deliveries` is keyed by qualified subscription name, and
    /// `upstreams` as [`find_stream`] expects.
    pub(crate) fn for_namespace(
        namespace: &str,
        deliveries: BTreeMap<Arc<str>, DeliveryRoute>,
        upstreams: BTreeMap<String, Arc<Upstream>>,
    ) -> Self {
        let streams = StreamRoutes::Namespace {
            namespace: namespace.to_owned(),
            upstreams,
        };
        Self {
            deliveries,
            handlers: BTreeMap::new(),
            streams,
            waiting_for: None,
        }
    }

    /// Adds the handlers, by qualified subscription name.
    pub(crate) fn with_handlers(self, handlers: BTreeMap<Arc<str>, DeclaredHandler>) -> Self {
        Self { handlers, ..self }
    }

    pub(crate) fn handler(&self, subscription: &str) -> Option<&DeclaredHandler> {
        self.handlers.get(subscription)
    }

    /// Returns the route of a subscription, if it is known.
    pub(crate) fn delivery(&self, subscription: &str) -> Option<&DeliveryRoute> {
        self.deliveries.get(subscription)
    }

    /// Returns the number of subscriptions that have a route.
    pub(crate) fn delivery_count(&self) -> usize {
        self.deliveries.len()
    }

    /// Returns whether the chunks of any Writer are currently read through that Writer.
    pub(crate) fn has_read_fallback(&self) -> bool {
        let falls_back = |it: &Arc<Upstream>| it.fetcher.as_ref().is_none_or(Fetcher::is_suspended);
        match &self.streams {
            StreamRoutes::Single(upstream) => falls_back(upstream),
            StreamRoutes::Namespace { upstreams, .. } => {
                let delivering = self.deliveries.values().map(|route| &route.upstream);
                delivering.chain(upstreams.values()).any(falls_back)
            }
        }
    }

    /// Returns the reason why there are no routes yet.
    pub(crate) fn waiting_for(&self) -> Option<&str> {
        self.waiting_for.as_deref()
    }

    /// Returns the name that the Writer uses for a stream, adding the pod's namespace if it has
    /// none.
    pub(crate) fn qualified_name(&self, stream: &str) -> String {
        match &self.streams {
            StreamRoutes::Namespace { namespace, .. }
                if !stream.is_empty() && !stream.contains('/') =>
            {
                format!("{namespace}/{stream}")
            }
            StreamRoutes::Namespace { .. } | StreamRoutes::Single(_) => stream.to_owned(),
        }
    }

    fn ensure_resolved(&self) -> Result<(), Refusal> {
        if let Some(waiting_for) = &self.waiting_for {
            let message = format!("this pod has no Writer yet: {waiting_for}; retry later");
            return Err(Refusal::new(Reason::Unavailable, message));
        }
        Ok(())
    }

    /// Returns one client for each Writer that a stream is routed to.
    #[cfg(feature = "kafka")]
    pub(crate) fn stream_writers(&self) -> Result<Vec<Client>, Refusal> {
        let upstreams = match &self.streams {
            StreamRoutes::Single(upstream) => return Ok(vec![upstream.client.clone()]),
            StreamRoutes::Namespace { upstreams, .. } => upstreams.values(),
        };
        self.ensure_resolved()?;
        let clients: BTreeMap<_, _> = upstreams.map(|it| (&it.writer, &it.client)).collect();
        Ok(clients.into_values().cloned().collect())
    }

    /// Returns the Writer of a stream by its qualified name, or a refusal if it is not known (yet).
    pub(crate) fn upstream(&self, qualified_name: &str) -> Result<&Arc<Upstream>, Refusal> {
        let (namespace, upstreams) = match &self.streams {
            StreamRoutes::Single(upstream) => return Ok(upstream),
            StreamRoutes::Namespace {
                namespace,
                upstreams,
            } => (namespace, upstreams),
        };
        self.ensure_resolved()?;
        find_stream(upstreams, qualified_name).ok_or_else(|| {
            let message = format!(
                "stream {qualified_name} is not known in namespace {namespace} yet; check \
                 `kubectl get streams` and the stream's append permissions"
            );
            // The stream may still appear without a restart.
            Refusal::new(Reason::NotFound, message)
        })
    }
}
