//! `pyramid console`: a read-only web page about a Writer or a cluster.
//!
//! The page (`console/app.js`) polls a small JSON API. The [`monitor`] gathers the status as the
//! other commands do, including their [problems](crate::problem), and [`records`] reads one page of a
//! stream per request. No request keeps any state, so a change of leader or a cancelled search needs no
//! cleanup.
//!
//! The address of the page has a random [`Token`], because other users and web pages can reach
//! loopback. An open page never sends the token again, and uses a [`signature`] instead. Other users
//! also see the arguments of the browser, so it gets a ticket that works only once.

mod access;
mod manual;
mod monitor;
mod protobuf;
mod records;
mod search;
mod signature;

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use axum::extract::{Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Json, Router};
use pyramid_protocol::pb::v1::Reason;
use pyramid_runtime::{Entropy, SystemEntropy};
use pyramid_telemetry::commands::complete;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::time::Instant;

use self::monitor::Monitor;
pub(crate) use self::monitor::Source;
use self::signature::Signer;
use crate::backend::{Backend, BackendArgs};
use crate::connection::ChunkArgs;
use crate::exit::MissingRoleError;
use crate::offer;
use crate::output::{Output, ignore_closed};
use crate::signals::ShutdownSignal;

/// Allows only the page's own files, and no way to turn a string into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types 'none'";

/// The time in which the browser must use its ticket.
const TICKET_LIFETIME: Duration = Duration::from_secs(60);

const SCRIPT: &str = "text/javascript";

/// The files that the page loads, with their paths and types. The paths lack the token, because a
/// browser may fetch the icon again while another program has the port.
const FILES: [(&str, &str, &str); 8] = [
    ("/style.css", "text/css", include_str!("console/style.css")),
    (
        "/icon.svg",
        "image/svg+xml",
        include_str!("console/icon.svg"),
    ),
    ("/api.js", SCRIPT, include_str!("console/api.js")),
    ("/app.js", SCRIPT, include_str!("console/app.js")),
    ("/manual.js", SCRIPT, include_str!("console/manual.js")),
    ("/records.js", SCRIPT, include_str!("console/records.js")),
    ("/stream.js", SCRIPT, include_str!("console/stream.js")),
    ("/view.js", SCRIPT, include_str!("console/view.js")),
];

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid console                              # Open the browser, and serve until Ctrl-C
  pyramid console --no-open --port 7420        # Only print the address

The console connects like the other commands: to the local `pyramid dev`, to --writer, or to one
namespace of the cluster in your kubeconfig. It has your permissions, and changes nothing.

It listens only on 127.0.0.1. Anyone on this machine who knows its address can read your records.")]
pub(crate) struct Args {
    #[command(flatten)]
    backend: BackendArgs,

    /// On Kubernetes, the Writer whose replicas are shown, as NAME or NAMESPACE/NAME. Default: the
    /// one that the namespace has or uses.
    #[arg(value_name = "WRITER")]
    writer_name: Option<String>,

    /// Port on 127.0.0.1. Default: a free one.
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 0,
        hide_default_value = true
    )]
    port: u16,

    /// Do not open a browser.
    #[arg(long)]
    no_open: bool,

    #[command(flatten)]
    chunks: ChunkArgs,
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let source = match args.backend.clone().resolve()? {
        // Only the Writer of `pyramid dev` has a known object store.
        Backend::Writer(target) if target.object_store().is_some() => {
            let mut selection = args.backend.require_writer("select a `pyramid dev`")?;
            // Without the directory, the default port would be used once the directory is deleted.
            selection.data_dir = Some(selection.data_dir().to_owned());
            Source::OtherDev(Box::new(selection))
        }
        Backend::Writer(target) => Source::Writer(target),
        Backend::Cluster(cluster) => {
            Source::Cluster(Box::new(cluster.open().await?), args.writer_name)
        }
    };
    let console = Console::bind(args.port, Token::random()).await?;
    let url = console.url();
    let interrupt = ShutdownSignal::listen()?;
    let text = format!("The console is at {url}  (press Ctrl-C to stop)");
    ignore_closed(output.print(&text, &json!({ "url": url })))?;
    if !args.no_open {
        open_browser(&format!(
            "http://{}{}",
            console.address, console.ticket.path
        ));
    }
    let monitor = Monitor::new(source, args.chunks);
    monitor.start();
    tokio::select! {
        () = interrupt.wait() => Ok(()),
        served = Box::pin(console.serve(monitor)) => served,
    }
}

/// Does nothing without a desktop, where the printed address is all that the user needs.
fn open_browser(url: &str) {
    let mut opener = Command::new(if cfg!(target_os = "macos") {
        "open"
    } else {
        "xdg-open"
    });
    drop(
        opener
            .arg(url)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn(),
    );
}

/// The number of bytes in a token.
const TOKEN_LEN: usize = 16;

/// A random value that cannot be guessed, as hexadecimal digits.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Token(String);

impl Token {
    pub(crate) fn random() -> Self {
        let mut random = [0; TOKEN_LEN];
        SystemEntropy.fill(&mut random);
        Self(hex::encode(random))
    }
}

impl TryFrom<String> for Token {
    type Error = hex::FromHexError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        hex::decode_to_slice(&text, &mut [0; TOKEN_LEN])?;
        Ok(Self(text))
    }
}

impl fmt::Display for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// A random path that redirects to the page once.
struct Ticket {
    path: String,
    page: String,
    expires_at: Instant,
    is_used: AtomicBool,
}

impl Ticket {
    fn new(page: String) -> Self {
        Self {
            path: format!("/open/{}", Token::random()),
            page,
            expires_at: Instant::now() + TICKET_LIFETIME,
            is_used: AtomicBool::new(false),
        }
    }

    fn redeem(&self) -> Response {
        let is_valid = Instant::now() < self.expires_at;
        let text = if self.is_used.fetch_or(is_valid, Ordering::Relaxed) {
            "This link was already used. If that was not you, another user of this machine can \
             read your records: stop the console, and start it with --no-open."
        } else if is_valid {
            return Redirect::to(&self.page).into_response();
        } else {
            "This link has expired. Open the address that the console printed."
        };
        (StatusCode::GONE, text).into_response()
    }
}

/// A console that has its port and its token.
pub(crate) struct Console {
    listener: TcpListener,
    address: SocketAddr,
    token: Token,
    ticket: Arc<Ticket>,
}

impl Console {
    pub(crate) async fn bind(port: u16, token: Token) -> anyhow::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.with_context(|| format!("listen on port {port}"))?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            ticket: Arc::new(Ticket::new(format!("/{token}/"))),
            token,
        })
    }

    pub(crate) fn port(&self) -> u16 {
        self.address.port()
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/{}/", self.address, self.token)
    }

    /// Serves forever, and contacts `source` only once the page has been opened.
    pub(crate) async fn serve_on_demand(self, source: Source) -> anyhow::Result<()> {
        self.serve(Monitor::new(source, ChunkArgs::default())).await
    }

    async fn serve(self, monitor: Monitor) -> anyhow::Result<()> {
        let monitor = Arc::new(monitor);
        let signer = Arc::new(Signer::new(&self.token.0, Token::random().0)?);
        let ticket = Arc::clone(&self.ticket);
        let redeem = move || std::future::ready(ticket.redeem());
        let api = Router::new()
            .route("/api/status", get(status))
            .route("/api/streams", get(streams))
            .route("/api/stream", get(stream))
            .route("/api/records", get(read))
            .route("/api/manual", get(manual_page));
        let page = Html(include_str!("console/index.html"));
        let mut router = api
            .clone()
            .route_layer(middleware::from_fn_with_state(
                signer,
                signature::authenticate,
            ))
            // A client such as curl sends the token instead of a signature.
            .nest(&format!("/{}", self.token), api)
            .route(&format!("/{}/", self.token), get(page))
            .route(&self.ticket.path, get(redeem));
        for (path, content_type, text) in FILES {
            router = router.route(path, get(([(CONTENT_TYPE, content_type)], text)));
        }
        let unknown = (
            StatusCode::NOT_FOUND,
            "Open the whole address that the console printed.",
        );
        let router = router.fallback(unknown).layer(middleware::from_fn(protect));
        let server = axum::serve(self.listener, router.with_state(Arc::clone(&monitor)));
        tokio::select! {
            served = server.into_future() => served.context("serve the console"),
            () = Box::pin(monitor.run()) => Ok(()),
        }
    }
}

/// Refuses a host name that an attacker could point at loopback, and restricts the browser.
async fn protect(request: Request, next: Next) -> Response {
    let host = request
        .headers()
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    // The port may differ behind an SSH tunnel.
    if !matches!(host.rsplit_once(':'), Some(("127.0.0.1" | "localhost", _))) {
        return (
            StatusCode::FORBIDDEN,
            "Use the host 127.0.0.1 or localhost.",
        )
            .into_response();
    }
    let headers = [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, next.run(request).await).into_response()
}

/// An error that a retry of the same request cannot fix. The page decides from its fields.
#[derive(Debug, Serialize, thiserror::Error)]
#[error("{error}")]
struct RefusedError {
    error: String,
    /// The name of the Writer's reason, or `INVALID`.
    refused: &'static str,
    /// The first offset after the records that cannot be read.
    resume_offset: Option<u64>,
}

impl RefusedError {
    fn invalid(error: impl fmt::Display) -> Self {
        Self {
            error: error.to_string(),
            refused: Reason::Invalid.as_str_name(),
            resume_offset: None,
        }
    }
}

/// Returns the value, or `{"error": TEXT}`, which the page shows in its place.
fn or_error(result: anyhow::Result<Value>) -> Value {
    result.unwrap_or_else(|error| match error.downcast_ref::<RefusedError>() {
        Some(refused) => json!(refused),
        None => json!({
            "error": complete(&format!("{error:#}")),
            "is_missing_role": error.is::<MissingRoleError>(),
        }),
    })
}

fn query<T: DeserializeOwned>(uri: &Uri) -> anyhow::Result<T> {
    let parsed = serde_urlencoded::from_str(uri.query().unwrap_or_default());
    Ok(parsed.map_err(RefusedError::invalid)?)
}

fn with_commands(mut value: Value) -> Json<Value> {
    offer::complete_json(&mut value, "");
    Json(value)
}

async fn status(State(monitor): State<Arc<Monitor>>) -> Json<Value> {
    with_commands(monitor.status().await)
}

async fn streams(State(monitor): State<Arc<Monitor>>, uri: Uri) -> Json<Value> {
    with_commands(or_error(
        async { monitor.streams(&query(&uri)?).await }.await,
    ))
}

async fn stream(State(monitor): State<Arc<Monitor>>, uri: Uri) -> Json<Value> {
    with_commands(or_error(
        async { records::describe(&monitor, &query(&uri)?).await }.await,
    ))
}

async fn read(State(monitor): State<Arc<Monitor>>, uri: Uri) -> Json<Value> {
    Json(or_error(
        async { records::read(&monitor, &query(&uri)?).await }.await,
    ))
}

async fn manual_page(uri: Uri) -> Json<Value> {
    Json(or_error(query(&uri).and_then(|it| manual::page(&it))))
}

#[cfg(test)]
mod tests {
    use axum::http::header::LOCATION;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ticket_works_once_and_expires() {
        let [used, late] = ["/a/", "/b/"].map(|page| Ticket::new(page.to_owned()));
        advance(TICKET_LIFETIME - Duration::from_millis(1)).await;
        assert_eq!(used.redeem().headers()[LOCATION], "/a/");
        assert_eq!(used.redeem().status(), StatusCode::GONE);
        advance(Duration::from_millis(1)).await;
        assert_eq!(late.redeem().status(), StatusCode::GONE);
    }
}
