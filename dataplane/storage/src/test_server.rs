//! An HTTP and HTTPS test server that records requests and returns canned responses.

use std::{
    collections::VecDeque,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::BodyExt;
use hyper::{
    body::{Body, Frame, Incoming},
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

/// A request that the server has received.
#[derive(Clone, Debug)]
pub(crate) struct RecordedRequest {
    pub(crate) method: Method,
    /// The path and query.
    pub(crate) target: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl RecordedRequest {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }
}

/// How a response body ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyEnd {
    Complete,
    Cut,
    Stall,
}

/// A canned HTTP response.
#[derive(Clone, Debug)]
pub(crate) struct CannedResponse {
    status: u16,
    headers: Vec<(String, String)>,
    pieces: VecDeque<Bytes>,
    end: BodyEnd,
}

impl CannedResponse {
    pub(crate) fn new(status: u16, body: impl Into<Bytes>) -> Self {
        let body = body.into();
        let headers = vec![("content-length".to_owned(), body.len().to_string())];
        Self {
            status,
            headers,
            pieces: [body].into(),
            end: BodyEnd::Complete,
        }
    }

    /// Builds an S3 error response.
    pub(crate) fn s3_error(status: u16, code: &str, more: &str) -> Self {
        let body = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>{code}</Code><Message>text \
             of {code}</Message>{more}</Error>"
        );
        Self::new(status, body).with_header("content-type", "application/xml")
    }

    /// Builds a 206 response for the range at `start` of an object of `total` bytes.
    pub(crate) fn part(body: impl Into<Bytes>, start: u64, total: u64) -> Self {
        let body = body.into();
        let end = start + u64::try_from(body.len()).unwrap();
        let range = format!("bytes {start}-{}/{total}", end - 1);
        Self::new(206, body).with_header("content-range", &range)
    }

    pub(crate) fn with_header(mut self, name: &str, value: &str) -> Self {
        self = self.without_header(name);
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub(crate) fn without_header(mut self, name: &str) -> Self {
        self.headers.retain(|(known, _)| known != name);
        self
    }

    /// Drops the connection after `len` bytes of the body.
    pub(crate) fn cut_after(self, len: usize) -> Self {
        self.truncate_body(len, BodyEnd::Cut)
    }

    /// Stops sending after `len` bytes of the body.
    pub(crate) fn stalled_after(self, len: usize) -> Self {
        self.truncate_body(len, BodyEnd::Stall)
    }

    fn truncate_body(mut self, len: usize, end: BodyEnd) -> Self {
        for piece in &mut self.pieces {
            piece.truncate(len);
        }
        Self { end, ..self }
    }

    /// Sends the body `times` times without changing the announced length.
    pub(crate) fn repeated(mut self, times: usize) -> Self {
        let piece = self.pieces[0].clone();
        self.pieces = (0..times).map(|_| piece.clone()).collect();
        self
    }
}

struct ReplyBody {
    pieces: VecDeque<Bytes>,
    end: BodyEnd,
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match (self.pieces.pop_front(), self.end) {
            (Some(piece), _) => Poll::Ready(Some(Ok(Frame::data(piece)))),
            (None, BodyEnd::Complete) => Poll::Ready(None),
            (None, BodyEnd::Cut) => Poll::Ready(Some(Err(io::Error::other("cut")))),
            (None, BodyEnd::Stall) => Poll::Pending,
        }
    }
}

/// A running test server. It stops when it is dropped.
pub(crate) struct TestServer {
    address: SocketAddr,
    scheme: &'static str,
    received: Arc<Mutex<Vec<RecordedRequest>>>,
    _task: JoinSet<()>,
}

impl TestServer {
    pub(crate) async fn start(
        respond: impl Fn(&RecordedRequest) -> CannedResponse + Send + Sync + 'static,
    ) -> Self {
        Self::serve("http", None, respond).await
    }

    /// Starts a TLS server with the given certificate.
    pub(crate) async fn start_tls(
        certificate: &Certificate,
        respond: impl Fn(&RecordedRequest) -> CannedResponse + Send + Sync + 'static,
    ) -> Self {
        Self::serve("https", Some(certificate.acceptor()), respond).await
    }

    async fn serve(
        scheme: &'static str,
        tls: Option<TlsAcceptor>,
        respond: impl Fn(&RecordedRequest) -> CannedResponse + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let received = Arc::new(Mutex::new(Vec::new()));
        let respond = Arc::new(respond);
        let log = Arc::clone(&received);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (socket, _) = listener.accept().await.unwrap();
                socket.set_nodelay(true).unwrap();
                let tls = tls.clone();
                let respond = Arc::clone(&respond);
                let log = Arc::clone(&log);
                connections.spawn(async move { connection(socket, tls, respond, log).await });
            }
        });
        Self {
            address,
            scheme,
            received,
            _task: task,
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.address)
    }

    pub(crate) fn port(&self) -> u16 {
        self.address.port()
    }

    pub(crate) fn requests(&self) -> Vec<RecordedRequest> {
        self.received.lock().unwrap().clone()
    }

    /// Asserts that exactly one request was received, and returns it.
    pub(crate) fn single_request(&self) -> RecordedRequest {
        let mut received = self.requests();
        assert_eq!(received.len(), 1, "{received:?}");
        received.remove(0)
    }
}

async fn connection<A>(
    socket: TcpStream,
    tls: Option<TlsAcceptor>,
    respond: Arc<A>,
    log: Arc<Mutex<Vec<RecordedRequest>>>,
) where
    A: Fn(&RecordedRequest) -> CannedResponse + Send + Sync + 'static,
{
    let service = service_fn(move |request: Request<Incoming>| {
        let respond = Arc::clone(&respond);
        let log = Arc::clone(&log);
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            let target = head.uri.path_and_query().unwrap().to_string();
            let received = RecordedRequest {
                method: head.method,
                target,
                headers: head.headers,
                body,
            };
            log.lock().unwrap().push(received.clone());
            let CannedResponse {
                status,
                headers,
                pieces,
                end,
            } = respond(&received);
            let mut response = Response::builder().status(status);
            for (name, value) in headers {
                response = response.header(name, value);
            }
            Ok::<_, hyper::Error>(response.body(ReplyBody { pieces, end }).unwrap())
        }
    });
    let http = hyper::server::conn::http1::Builder::new();
    // Tests check connection errors on the client side.
    let _ended = match tls {
        None => http
            .serve_connection(TokioIo::new(socket), service)
            .await
            .is_ok(),
        Some(tls) => match tls.accept(socket).await {
            Ok(socket) => http
                .serve_connection(TokioIo::new(socket), service)
                .await
                .is_ok(),
            Err(_) => false,
        },
    };
}

/// A self-signed test CA.
pub(crate) struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    pub(crate) fn new(name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for `127.0.0.1` and `localhost`.
    pub(crate) fn issue(&self) -> Certificate {
        self.issue_until("127.0.0.1", 4000)
    }

    /// Issues a certificate for `address` and `localhost` that expires in `year`.
    pub(crate) fn issue_until(&self, address: &str, year: i32) -> Certificate {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params
            .subject_alt_names
            .push(SanType::IpAddress(address.parse().unwrap()));
        params.not_before = date_time_ymd(2000, 1, 1);
        params.not_after = date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        Certificate {
            chain: certificate.pem(),
            key: key.serialize_pem(),
        }
    }
}

/// A server certificate and its private key, in PEM format.
pub(crate) struct Certificate {
    chain: String,
    key: String,
}

impl Certificate {
    fn acceptor(&self) -> TlsAcceptor {
        let chain = CertificateDer::pem_slice_iter(self.chain.as_bytes());
        let chain = chain.collect::<Result<Vec<_>, _>>().unwrap();
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        Arc::new(config).into()
    }
}

/// Returns a name whose lookup fails at once in every network. A DNS label has at most 63 bytes
/// (RFC 1035), so no query is sent.
pub(crate) fn unresolvable_host() -> String {
    format!("{}.invalid", "x".repeat(64))
}
