//! [`Session`]: one login at the primary of the user's database.

use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use pyramid_protocol::pb::v1::OutboxCause;
use pyramid_runtime::text::error_chain;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::{AsyncMessage, Client, Config, SimpleQueryMessage, SimpleQueryRow};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::settings::{PASSWORD_ADVICE, Settings};
use super::url::Server;
use super::{cause, tls};

/// The name of the connection in `pg_stat_activity`.
const APPLICATION_NAME: &str = "pyramid-outbox";
/// The time for one address to accept a TCP connection.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(4);
/// The time for one host to become usable, including DNS, TLS and authentication.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for telling the server that the session ends.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after which a link or a server that does not respond counts as lost.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first query of a session. `user_timeout` is 0 if the server's socket lacks that option.
const INSPECT: &str = "\
    SELECT pg_catalog.current_setting('transaction_read_only'::pg_catalog.text) AS is_read_only, \
    pg_catalog.pg_postmaster_start_time() AS started_at, \
    pg_catalog.set_config('tcp_user_timeout'::pg_catalog.text, '10s'::pg_catalog.text, true) AS user_timeout";

/// One address of one of the URL's hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// The host and the port, as text.
    pub(super) server: String,
    /// This is `None` for a Unix socket, and for a failure of the whole host.
    address: Option<IpAddr>,
}

/// Why an endpoint is not usable.
#[derive(Debug)]
struct Failure {
    endpoint: Endpoint,
    reason: String,
    cause: OutboxCause,
    /// Whether the server has answered that it is read-only, shutting down or starting.
    is_out_of_service: bool,
}

/// No host of the URL is a usable primary.
#[derive(Debug)]
pub(super) struct LoginError(Vec<Failure>);

impl LoginError {
    /// Returns the cause at the server that has come closest to a login. A host often has an address
    /// at which nothing listens, and a URL often lists standbys.
    pub(super) fn cause(&self) -> OutboxCause {
        let causes = self.0.iter().map(|it| it.cause);
        let best = causes.min_by_key(|it| {
            [OutboxCause::Unreachable, OutboxCause::ReadOnly].map(|usual| *it == usual)
        });
        best.unwrap_or(OutboxCause::Unreachable)
    }

    /// Returns whether a session at `endpoint` must end, because its host no longer leads to a
    /// running primary. The failures of other hosts say nothing about that session. Those of other
    /// addresses count only if the host has lost the session's address.
    pub(super) fn retires(&self, endpoint: &Endpoint) -> bool {
        match self.0.iter().find(|it| it.endpoint == *endpoint) {
            Some(failure) => failure.is_out_of_service,
            None => {
                let of_host = || (self.0.iter()).filter(|it| it.endpoint.server == endpoint.server);
                of_host().count() > 0 && of_host().all(|it| it.is_out_of_service)
            }
        }
    }
}

impl fmt::Display for LoginError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |it: &Failure| format!("{}: {}", it.endpoint.server, it.reason);
        let mut texts: Vec<_> = self.0.iter().map(describe).collect();
        texts.dedup();
        f.write_str(&texts.join("; "))
    }
}

/// The driver's two halves of a connection.
struct Link {
    client: Client,
    /// The task that does the I/O of the client. Dropping it closes the socket.
    driver: JoinSet<Result<(), tokio_postgres::Error>>,
    /// Is set when the server warns that a commit has not waited for the standby.
    is_wait_cancelled: Arc<AtomicBool>,
}

impl Link {
    async fn open(
        config: &Config,
        connector: MakeRustlsConnect,
    ) -> Result<Self, tokio_postgres::Error> {
        let (client, mut connection) = Box::pin(config.connect(connector)).await?;
        let is_wait_cancelled = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_wait_cancelled);
        let mut driver = JoinSet::new();
        // The driver passes nothing that follows a notice to the client until it is polled again. So
        // the flag is set before the call that has caused the notice can end.
        driver.spawn(async move {
            while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
                if matches!(message?, AsyncMessage::Notice(it) if is_cancelled_wait(&it)) {
                    flag.store(true, Ordering::SeqCst);
                }
            }
            Ok(())
        });
        Ok(Self {
            client,
            driver,
            is_wait_cancelled,
        })
    }

    /// Ends the session in a way that the server neither logs nor counts as abandoned.
    async fn close(mut self) {
        drop(self.client);
        timeout(CLOSE_TIMEOUT, self.driver.join_next()).await.ok();
    }
}

/// The warning has no SQLSTATE of its own, and its text depends on the server's language.
fn is_cancelled_wait(notice: &DbError) -> bool {
    notice.routine() == Some("SyncRepWaitForLSN") && !notice.code().code().starts_with("00")
}

/// An open connection to a server that accepts writes.
pub(super) struct Session {
    link: Link,
    pub(super) settings: Arc<Settings>,
    pub(super) endpoint: Endpoint,
    /// The server's start time, which tells servers behind one address apart.
    pub(super) started_at: String,
    /// Whether the server supports `tcp_user_timeout`. On macOS, it logs each attempt to set that.
    pub(super) has_user_timeout: bool,
    /// Why an earlier attempt with the opposite choice of TLS has failed.
    pub(super) first_attempt_error: Option<String>,
}

impl Session {
    /// Connects to the first host that accepts writes. The driver could try the hosts itself, but it
    /// would wait forever for a host that does not respond, and report only the last address's error.
    pub(super) async fn open(settings: Arc<Settings>) -> Result<Self, LoginError> {
        let mut failures = Vec::new();
        for server in &settings.url.servers {
            let login = Self::open_host(&settings, server, &mut failures);
            let (cause, reason) = match timeout(CONNECT_TIMEOUT, login).await {
                Ok(Ok(Some(session))) => return Ok(session),
                Ok(Ok(None)) => continue,
                Ok(Err(failure)) => failure,
                Err(_) => (
                    OutboxCause::Unreachable,
                    format!("no response within {} s", CONNECT_TIMEOUT.as_secs()),
                ),
            };
            failures.push(Failure {
                endpoint: Endpoint {
                    server: server.to_string(),
                    address: None,
                },
                reason,
                cause,
                is_out_of_service: false,
            });
        }
        Err(LoginError(failures))
    }

    /// Tries each address of a host, and adds those that are not usable to `failures`.
    async fn open_host(
        settings: &Arc<Settings>,
        server: &Server,
        failures: &mut Vec<Failure>,
    ) -> Result<Option<Self>, (OutboxCause, String)> {
        let of_tls = |reason| (OutboxCause::Tls, reason);
        let policy = tls::Policy::new(&settings.url, server, settings.ca.is_some());
        let policy = policy.map_err(of_tls)?;
        let connector = tls::connector(policy.verification, settings).await;
        let connector = connector.map_err(of_tls)?;
        let addresses = resolve(server).await.map_err(|error| {
            let reason = format!("cannot resolve the host: {error}");
            (OutboxCause::Unreachable, reason)
        });
        for address in addresses? {
            let endpoint = Endpoint {
                server: server.to_string(),
                address,
            };
            let config = driver_config(settings, server, address);
            let login =
                Self::open_endpoint(settings, endpoint, config, policy.attempts, &connector);
            match login.await {
                Ok(session) => return Ok(Some(session)),
                Err(failure) => failures.push(failure),
            }
        }
        Ok(None)
    }

    async fn open_endpoint(
        settings: &Arc<Settings>,
        endpoint: Endpoint,
        mut config: Config,
        attempts: &[SslMode],
        connector: &MakeRustlsConnect,
    ) -> Result<Self, Failure> {
        let mut reasons = Vec::new();
        let mut cause = OutboxCause::Unspecified;
        let mut is_out_of_service = false;
        for &mode in attempts {
            let login = async {
                let link = Link::open(config.ssl_mode(mode), connector.clone()).await?;
                let rows = rows_of(link.client.simple_query(INSPECT).await?);
                Ok::<_, tokio_postgres::Error>((link, rows))
            };
            let error = match login.await {
                Ok((link, rows)) => {
                    let column = |name: &str| rows.first()?.try_get(name).ok()?;
                    if column("is_read_only") == Some("off") {
                        return Ok(Self {
                            link,
                            settings: Arc::clone(settings),
                            endpoint,
                            started_at: column("started_at").unwrap_or_default().to_owned(),
                            has_user_timeout: column("user_timeout") != Some("0"),
                            first_attempt_error: reasons.pop(),
                        });
                    }
                    link.close().await;
                    reasons.push("the database does not allow writes".to_owned());
                    cause = OutboxCause::ReadOnly;
                    is_out_of_service = true;
                    break;
                }
                Err(error) => error,
            };
            cause = cause::of_login(&error, config.get_password().is_some());
            let reason = tls::explain(&error).unwrap_or_else(|| describe(&error));
            // The driver refuses a login by itself only if it has no password to send.
            reasons.push(match (cause, error.code()) {
                (OutboxCause::LoginRefused, None) => format!("{reason}: {PASSWORD_ADVICE}"),
                (_, _) => reason,
            });
            is_out_of_service |= error.code() == Some(&SqlState::CANNOT_CONNECT_NOW);
            // The next attempt switches TLS on or off, which can help only if TLS or pg_hba.conf was
            // the obstacle.
            let is_refused = error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION);
            // A pooler that requires TLS uses another code.
            let may_need_tls = mode == SslMode::Disable && error.code().is_some();
            if !is_refused && !may_need_tls && !tls::allows_plain_text(&error) {
                break;
            }
        }
        reasons.dedup();
        Err(Failure {
            endpoint,
            reason: reasons.join(", and then "),
            cause,
            is_out_of_service,
        })
    }

    pub(super) fn client(&self) -> &Client {
        &self.link.client
    }

    /// Returns whether a commit's wait for the synchronous standby was cancelled since the last call
    /// of this function.
    pub(super) fn take_cancelled_wait(&self) -> bool {
        self.link.is_wait_cancelled.swap(false, Ordering::SeqCst)
    }

    /// Returns why the connection has closed, which only the driver's task knows.
    pub(super) async fn into_closing_error(mut self) -> Option<tokio_postgres::Error> {
        self.link.driver.join_next().await?.ok()?.err()
    }

    pub(super) async fn close(self) {
        self.link.close().await;
    }
}

/// Returns the addresses of a host, or a single `None` for a Unix socket.
async fn resolve(server: &Server) -> io::Result<Vec<Option<IpAddr>>> {
    if server.is_socket() {
        return Ok(vec![None]);
    }
    let addresses = tokio::net::lookup_host((server.host.as_str(), server.port)).await?;
    Ok(addresses.map(|it| Some(it.ip())).collect())
}

fn driver_config(settings: &Settings, server: &Server, address: Option<IpAddr>) -> Config {
    let mut config = settings.url.login.clone();
    config
        .host(&server.host)
        .port(server.port)
        .application_name(APPLICATION_NAME)
        .connect_timeout(ADDRESS_TIMEOUT)
        .tcp_user_timeout(SILENCE_TIMEOUT)
        .keepalives_idle(SILENCE_TIMEOUT / 2)
        .keepalives_interval(Duration::from_secs(1));
    if let Some(address) = address {
        config.hostaddr(address);
    }
    config
}

pub(super) fn rows_of(messages: Vec<SimpleQueryMessage>) -> Vec<SimpleQueryRow> {
    let mut rows = Vec::new();
    for message in messages {
        if let SimpleQueryMessage::Row(row) = message {
            rows.push(row);
        }
    }
    rows
}

pub(super) fn describe(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(refusal) => refusal.message().to_owned(),
        None => error_chain(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_host_can_retire_a_session() {
        let endpoint = |server: &str, address: Option<u8>| Endpoint {
            server: server.to_owned(),
            address: address.map(|it| IpAddr::from([10, 0, 0, it])),
        };
        for (failures, expected) in [
            (&[("own", Some(1), true)][..], true),
            (&[("own", Some(1), false)], false),
            (&[("other", Some(2), true), ("own", Some(1), false)], false),
            (&[("other", Some(2), true), ("own", None, false)], false),
            (&[("own", Some(2), true), ("own", Some(1), false)], false),
            (&[("own", Some(2), true), ("own", None, false)], false),
            (&[("own", Some(2), true)], true),
            (&[("own", Some(2), false)], false),
        ] {
            let failure = |&(server, address, is_out_of_service): &(&str, _, _)| Failure {
                endpoint: endpoint(server, address),
                reason: String::new(),
                cause: OutboxCause::Unspecified,
                is_out_of_service,
            };
            let error = LoginError(failures.iter().map(failure).collect());
            let own = endpoint("own", Some(1));
            assert_eq!(error.retires(&own), expected, "{failures:?}");
        }
    }
}
