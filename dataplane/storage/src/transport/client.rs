//! A pooled HTTP client that honours `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
//!
//! It follows no redirects. A client for an object store also refuses the addresses of cloud
//! metadata services (see [`is_allowed_address`]). A proxy resolves names itself, so behind one only
//! literal addresses are checked.

use std::{
    error::Error,
    io::{self, IoSlice},
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
    vec,
};

use http::{Request, Response, Uri, header, uri::Scheme};
use hyper::{
    body::{Body, Incoming},
    rt::{Read, ReadBufCursor, Write},
};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::{
        legacy::{
            Client as PooledClient,
            connect::{
                Connected, Connection, HttpConnector,
                dns::{GaiResolver, Name},
                proxy::Tunnel,
            },
        },
        proxy::matcher::{Intercept, Matcher},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use tokio::net::TcpStream;
use tower::{Service, ServiceExt};

use super::{
    BlockedAddress, FailureCause, ProxyError, TrustError, cause, client_config, empty_trust_config,
    is_allowed_address,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of idle connections per server. It exceeds the concurrent requests of a
/// Writer that ships, because each connection beyond it costs a handshake per request.
const IDLE_MAX: usize = 128;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The size of a connection's read buffer in bytes.
const READ_LEN_MAX: usize = 256 << 10;

type BoxError = Box<dyn Error + Send + Sync>;
type ConnectFuture<T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;

/// A client for requests with bodies of type `B`. Clones share the connection pool.
pub(crate) struct Client<B> {
    pool: PooledClient<HttpsConnector<Connector>, B>,
    routes: Routes,
}

impl<B> Clone for Client<B> {
    fn clone(&self) -> Self {
        Self {
            pool: self.pool.clone(),
            routes: self.routes.clone(),
        }
    }
}

impl<B: Body<Data: Send, Error: Into<BoxError>> + Send + Unpin + 'static> Client<B> {
    /// Creates a client for an object store. It trusts the CAs in `ca_pem`, or else the system's.
    pub(crate) fn for_store(ca_pem: Option<&[u8]>) -> Result<Self, TrustError> {
        Self::new(
            ca_pem,
            Routes {
                proxies: Arc::new(Matcher::from_env()),
                is_for_store: true,
            },
        )
    }

    /// Creates a client for the services that hand out credentials. It trusts the system's CAs.
    #[cfg(any(feature = "gcs", feature = "azure"))]
    pub(crate) fn for_credentials() -> Result<Self, TrustError> {
        Self::new(
            None,
            Routes {
                proxies: Arc::new(Matcher::from_env()),
                is_for_store: false,
            },
        )
    }

    fn new(ca_pem: Option<&[u8]>, routes: Routes) -> Result<Self, TrustError> {
        let tls = match client_config(ca_pem) {
            Ok(tls) => tls,
            // Plain HTTP needs no CAs. HTTPS requests will fail at the handshake.
            Err(TrustError::NoNativeRoots) => empty_trust_config(),
            Err(error @ TrustError::File { .. }) => return Err(error),
        };
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1()
            .wrap_connector(Connector(routes.clone()));
        let pool = PooledClient::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_MAX)
            .http1_max_buf_size(READ_LEN_MAX)
            .build(connector);
        Ok(Self { pool, routes })
    }

    /// Sends a request and returns the head of the response. The caller sets the timeout.
    pub(crate) async fn request(
        &self,
        mut request: Request<B>,
    ) -> Result<Response<Incoming>, FailureCause> {
        // A tunnel is authorised when it is opened, and the server must not see the password.
        if !is_https(request.uri())
            && let Some(proxy) = self.routes.proxy(request.uri())
            && let Some(authorization) = proxy.basic_auth()
        {
            request
                .headers_mut()
                .insert(header::PROXY_AUTHORIZATION, authorization.clone());
        }
        self.pool
            .request(request)
            .await
            .map_err(|error| cause(&error))
    }
}

/// Returns the name of a proxy variable that is not a valid URL. The HTTP clients would ignore it,
/// or take a part of its password for the host.
pub(crate) fn invalid_proxy_variable() -> Option<&'static str> {
    ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy"]
        .into_iter()
        .find(|name| {
            std::env::var_os(name).is_some_and(|value| !value.to_str().is_some_and(is_proxy_value))
        })
}

fn is_proxy_value(text: &str) -> bool {
    let has_only_authority = |uri: Uri| uri.host().is_some() && uri.path().len() <= 1;
    text.is_empty() || !text.contains(['#', '?']) && text.parse().is_ok_and(has_only_authority)
}

/// Decides where the connection for a URL goes.
#[derive(Clone)]
struct Routes {
    proxies: Arc<Matcher>,
    is_for_store: bool,
}

impl Routes {
    /// Credentials are fetched over plain HTTP only from an agent on this machine. A proxy could
    /// not reach it, and would see the credentials.
    fn proxy(&self, uri: &Uri) -> Option<Intercept> {
        self.proxies
            .intercept(uri)
            .filter(|_| self.is_for_store || is_https(uri))
    }

    fn check(&self, address: IpAddr) -> Result<(), BlockedAddress> {
        let is_blocked = self.is_for_store && !is_allowed_address(address);
        if is_blocked {
            Err(BlockedAddress(address))
        } else {
            Ok(())
        }
    }

    async fn connect(self, uri: Uri) -> Result<Stream, BoxError> {
        // A literal address bypasses the resolver.
        if let Ok(address) = uri
            .host()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
            .parse()
        {
            self.check(address)?;
        }
        let Some(proxy) = self.proxy(&uri) else {
            let io = tcp(GuardedResolver(self)).oneshot(uri).await?;
            return Ok(Stream {
                io,
                is_forwarded: false,
            });
        };
        if proxy.uri().scheme() != Some(&Scheme::HTTP) {
            return Err(ProxyError("only http:// proxies are supported".into()).into());
        }
        let to_proxy = tcp(GaiResolver::new());
        if !is_https(&uri) {
            let io = to_proxy.oneshot(proxy.uri().clone()).await;
            return Ok(Stream {
                io: io.map_err(|it| ProxyError(it.into()))?,
                is_forwarded: true,
            });
        }
        let mut tunnel = Tunnel::new(proxy.uri().clone(), to_proxy);
        if let Some(authorization) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(authorization.clone());
        }
        let io = tunnel
            .oneshot(uri)
            .await
            .map_err(|error| ProxyError(error.into()))?;
        Ok(Stream {
            io,
            is_forwarded: false,
        })
    }
}

fn is_https(uri: &Uri) -> bool {
    uri.scheme() == Some(&Scheme::HTTPS)
}

fn tcp<R>(resolver: R) -> HttpConnector<R> {
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp
}

#[derive(Clone)]
struct Connector(Routes);

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = ConnectFuture<Stream, BoxError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.0.clone().connect(uri))
    }
}

/// A DNS resolver that fails if any resolved address is blocked.
#[derive(Clone)]
struct GuardedResolver(Routes);

impl Service<Name> for GuardedResolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = ConnectFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let routes = self.0.clone();
        let resolving = GaiResolver::new().call(name);
        Box::pin(async move {
            let addresses: Vec<_> = resolving.await?.collect();
            // A single blocked address suggests an attack, so the whole name is refused.
            let checked = addresses
                .iter()
                .try_for_each(|address| routes.check(address.ip()));
            checked
                .map(|()| addresses.into_iter())
                .map_err(io::Error::other)
        })
    }
}

/// A TCP connection to a server or a proxy.
struct Stream {
    io: TokioIo<TcpStream>,
    /// Whether a proxy forwards each request, which must then contain the whole URL.
    is_forwarded: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        self.io.connected().proxy(self.is_forwarded)
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_must_be_a_url_without_a_path() {
        for valid in [
            "",
            "http://proxy:3128",
            "http://user:p%2Fw@proxy:3128/",
            "proxy:3128",
        ] {
            assert!(is_proxy_value(valid), "{valid:?}");
        }
        for invalid in [
            "http://proxy:3128\n",
            "http://user:1/w@proxy",
            "http://user:1#w@proxy",
        ] {
            assert!(!is_proxy_value(invalid), "{invalid:?}");
        }
    }

    #[test]
    fn metadata_services_are_reached_directly_and_only_for_credentials() {
        let proxies = Arc::new(Matcher::builder().all("http://proxy:3128").build());
        let metadata = Uri::from_static("http://169.254.169.254/token");
        for is_for_store in [true, false] {
            let routes = Routes {
                proxies: Arc::clone(&proxies),
                is_for_store,
            };
            assert!(
                routes
                    .proxy(&Uri::from_static("https://login.example"))
                    .is_some()
            );
            assert_eq!(routes.proxy(&metadata).is_some(), is_for_store);
            assert_eq!(
                routes.check([169, 254, 169, 254].into()).is_err(),
                is_for_store
            );
        }
    }
}
