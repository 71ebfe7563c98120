//! The connection to the primary of the user's database.
//!
//! The connection is opened on demand. It is replaced when it fails, when its server no longer
//! accepts writes, and when the URL, the credentials or the CA change. A proxy or a DNS name leaves open
//! connections at the old server after a switchover, so the connection is also renewed periodically.
//! Calls leave no state in the server's session, so they work behind a pooler in transaction mode.
//!
//! The driver logs statements through the crate `log`, for which Pyramid installs no logger.

mod cause;
mod certificate;
mod name;
mod options;
mod session;
mod settings;
mod tls;
mod url;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use pyramid_protocol::pb::v1::OutboxCause;
use tokio::time::{Instant, timeout};
use tokio_postgres::error::{DbError, Severity, SqlState};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Row, SimpleQueryRow};
use tracing::{info, warn};

use self::session::{LoginError, SILENCE_TIMEOUT, Session, describe, rows_of};
use self::settings::Settings;
pub use self::settings::Source;

/// The time between two renewals of the connection.
pub(crate) const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// The time after the last slow call for which [`CallTimeout`] stays raised.
const RAISED_TIMEOUT_LIFETIME: Duration = Duration::from_secs(600);
/// The time between checks that a connection still has the current settings and a primary.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Ends a transaction whose client has stopped reading the result.
const SET_USER_TIMEOUT: &str = "SET LOCAL tcp_user_timeout = '10s'; ";

/// Why a call has failed. Each cause can be fixed without a restart, and no error contains the
/// password.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The URL or the CA is missing or invalid.
    #[error("{0}")]
    Settings(String),
    /// No host of the URL is a usable primary. The text has the reason for each host.
    #[error("cannot connect to the database: {1}")]
    Connect(OutboxCause, String),
    /// The server has not responded. The call may still take effect.
    #[error("the database has not responded within {} s", .0.as_secs())]
    Timeout(Duration),
    /// The connection is no longer usable. The call may have taken effect.
    #[error("lost the connection to the database: {0}")]
    Lost(String),
    /// The call has committed, but a failover could still undo it and the rows that it has read.
    #[error(
        "the wait for the database's synchronous standby was cancelled; rows are sent once the standby has them"
    )]
    NotReplicated,
    /// The server has refused a statement. Its detail is not printed, because it can quote a row.
    #[error("the database has refused a statement: {} (SQLSTATE {})", .0.message(), .0.code().code())]
    Statement(Box<DbError>),
}

impl Error {
    /// Returns the cause that the status shows, which must not have the server's text.
    pub(crate) fn cause(&self) -> OutboxCause {
        match self {
            Self::Settings(_) => OutboxCause::InvalidSettings,
            Self::Connect(cause, _) => *cause,
            Self::Timeout(_) | Self::Lost(_) => OutboxCause::Unreachable,
            Self::NotReplicated => OutboxCause::Unspecified,
            Self::Statement(error) => cause::of_code(error.code()),
        }
    }

    /// Returns the server's error if it has refused a statement.
    pub(crate) fn as_db_error(&self) -> Option<&DbError> {
        match self {
            Self::Statement(error) => Some(error),
            Self::Settings(_)
            | Self::Connect(..)
            | Self::Timeout(_)
            | Self::Lost(_)
            | Self::NotReplicated => None,
        }
    }
}

/// Tells the logins of a [`Connection`] apart. Each login may reach another server, or use another URL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LoginId(u64);

/// The result of a login that is meant to replace a working session.
pub(crate) struct Renewal {
    replaces: LoginId,
    result: Result<Session, LoginError>,
}

/// A connection whose calls are never retried, and may be cancelled. A call returns its result only
/// after its transaction has committed, including any wait for the synchronous standby.
pub(crate) struct Connection {
    source: Source,
    /// A call takes the session out, and puts it back only if the session is still usable.
    session: Option<Session>,
    login: LoginId,
    checked_at: Instant,
    /// The logged error of the last renewal, if that has failed.
    renewal_error: Option<String>,
    call_timeout: CallTimeout,
}

impl Connection {
    /// Creates a connection, without any I/O.
    pub(crate) fn new(source: Source) -> Self {
        Self {
            source,
            session: None,
            login: LoginId::default(),
            checked_at: Instant::now(),
            renewal_error: None,
            call_timeout: CallTimeout::default(),
        }
    }

    /// Connects if necessary. Calls never connect, so they use the returned login or fail.
    pub(crate) async fn ensure_open(&mut self) -> Result<LoginId, Error> {
        // A server may close an idle connection, which is not worth an error.
        self.session.take_if(|it| it.client().is_closed());
        if self.session.is_none() || self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.check_or_connect().boxed().await?;
        }
        Ok(self.login)
    }

    /// Returns whether the connection is still usable after the last call.
    pub(crate) fn is_open(&self) -> bool {
        self.session.is_some()
    }

    /// Returns the schemas that the URL of the open connection names, in order and without quotes.
    pub(crate) fn named_schemas(&self) -> &[String] {
        let session = self.session.as_ref();
        session.map_or(&[], |it| it.settings.url.schemas())
    }

    /// Runs statements in one message and one transaction, and returns the rows of all statements.
    pub(crate) async fn simple_query(&mut self, sql: &str) -> Result<Vec<SimpleQueryRow>, Error> {
        let session = self.take_session()?;
        let preamble = match session.has_user_timeout {
            true => SET_USER_TIMEOUT,
            false => "",
        };
        let sql = format!("{preamble}{sql}");
        let call = session.client().simple_query(&sql);
        let result = self.call_timeout.run(call).await?;
        self.finish_call(session, result).await.map(rows_of)
    }

    /// Runs one statement, without preparing it in the session.
    pub(crate) async fn query_typed(
        &mut self,
        sql: &str,
        params: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<Vec<Row>, Error> {
        let session = self.take_session()?;
        let call = session.client().query_typed(sql, params);
        let result = self.call_timeout.run(call).await?;
        self.finish_call(session, result).await
    }

    /// Closes the connection.
    pub(crate) async fn close(&mut self) {
        if let Some(session) = self.session.take() {
            session.close().await;
        }
    }

    /// Returns a second login with the same settings, unless the connection is closed. Calls can
    /// continue during that login.
    pub(crate) fn start_renewal(&self) -> Option<BoxFuture<'static, Renewal>> {
        let replaces = self.login;
        let login = Session::open(Arc::clone(&self.session.as_ref()?.settings));
        Some(
            login
                .map(move |result| Renewal { replaces, result })
                .boxed(),
        )
    }

    /// Switches to the new session. If the login has failed, the old session stays, unless its server
    /// is no longer meant to be used.
    pub(crate) async fn finish_renewal(&mut self, renewal: Renewal) {
        let is_current = self.login == renewal.replaces;
        let old = self.session.as_ref().filter(|_| is_current);
        match (old, renewal.result) {
            (Some(_), Ok(new)) => {
                if let Some(old) = self.install(new) {
                    old.close().await;
                }
            }
            (Some(old), Err(error)) if error.retires(&old.endpoint) => self.close().await,
            (Some(_), Err(error)) => {
                let error = error.to_string();
                if self.renewal_error.as_ref() != Some(&error) {
                    warn!(
                        error,
                        guide = "docs/reference/database-connection.md#switchovers",
                        "cannot log in to the outbox's database again; keeping the open connection"
                    );
                }
                self.renewal_error = Some(error);
            }
            (None, Ok(new)) => new.close().await,
            (None, Err(_)) => {}
        }
    }

    /// Starts to use a session, and returns the previous one.
    fn install(&mut self, new: Session) -> Option<Session> {
        let is_unchanged = self.session.as_ref().is_some_and(|old| {
            old.endpoint.server == new.endpoint.server
                && old.started_at == new.started_at
                && old.first_attempt_error.is_some() == new.first_attempt_error.is_some()
        });
        if self.renewal_error.take().is_some() || !is_unchanged {
            info!(
                server = %new.endpoint.server,
                first_attempt_error = new.first_attempt_error.as_deref(),
                "connected to the outbox's database"
            );
        }
        self.login.0 += 1;
        self.checked_at = Instant::now();
        self.session.replace(new)
    }

    fn take_session(&mut self) -> Result<Session, Error> {
        let lost = || Error::Lost("an earlier call has failed".to_owned());
        self.session.take().ok_or_else(lost)
    }

    async fn check_or_connect(&mut self) -> Result<(), Error> {
        let session = self.session.take();
        let settings = Settings::read(&self.source).await;
        let settings = settings.map_err(Error::Settings)?;
        if let Some(session) = session.filter(|it| *it.settings == settings) {
            // After a failover, this server may have become a standby. An idle outbox only reads,
            // so no error would reveal that.
            let call = session.client().simple_query("SHOW transaction_read_only");
            let rows = self.call_timeout.run(call).await?.map(rows_of);
            let is_off = |row: &SimpleQueryRow| matches!(row.try_get(0), Ok(Some("off")));
            if rows.is_ok_and(|rows| rows.iter().any(is_off)) {
                self.checked_at = Instant::now();
                self.session = Some(session);
                return Ok(());
            }
        }
        let session = Session::open(Arc::new(settings)).await;
        self.install(session.map_err(|it| Error::Connect(it.cause(), it.to_string()))?);
        Ok(())
    }

    async fn finish_call<T>(
        &mut self,
        session: Session,
        result: Result<T, tokio_postgres::Error>,
    ) -> Result<T, Error> {
        let mut error = match result {
            Ok(value) => {
                let is_replicated = !session.take_cancelled_wait();
                self.session = Some(session);
                return is_replicated.then_some(value).ok_or(Error::NotReplicated);
            }
            Err(error) => error,
        };
        if let Some(refusal) = error.as_db_error()
            && refusal.parsed_severity() == Some(Severity::Error)
        {
            if *refusal.code() != SqlState::READ_ONLY_SQL_TRANSACTION {
                self.session = Some(session);
            }
            return Err(Error::Statement(Box::new(refusal.clone())));
        }
        if error.is_closed()
            && let Some(cause) = session.into_closing_error().await
        {
            error = cause;
        }
        Err(Error::Lost(describe(&error)))
    }
}

/// The time that a call may take.
///
/// A server that is frozen, or lost behind a proxy, looks the same as a server that works on a slow
/// statement. So the limit starts low and doubles after each timeout, until the statement fits.
/// Fast calls do not lower the limit, because they also occur between the attempts of a slow call.
#[derive(Default)]
struct CallTimeout {
    /// The raised limit, and the end of the last slow call.
    raised: Option<(Duration, Instant)>,
}

impl CallTimeout {
    fn limit(&self, now: Instant) -> Duration {
        match self.raised {
            Some((limit, since)) if now - since < RAISED_TIMEOUT_LIFETIME => limit,
            _ => SILENCE_TIMEOUT,
        }
    }

    fn record(&mut self, start: Instant, end: Instant) {
        let limit = self.limit(start);
        if end - start >= limit {
            self.raised = Some((limit.saturating_mul(2), end));
        } else if end - start >= SILENCE_TIMEOUT {
            self.raised = Some((limit, end));
        }
    }

    async fn run<T>(&mut self, call: impl Future<Output = T>) -> Result<T, Error> {
        let start = Instant::now();
        let limit = self.limit(start);
        let result = timeout(limit, call).await;
        self.record(start, Instant::now());
        result.map_err(|_| Error::Timeout(limit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_timeout_grows_until_a_slow_call_fits() {
        let origin = Instant::now();
        let at = |seconds| origin + Duration::from_secs(seconds);
        let mut timeout = CallTimeout::default();
        let mut limit_after = |start, end| {
            timeout.record(at(start), at(end));
            timeout.limit(at(end)).as_secs()
        };

        assert_eq!(limit_after(0, 9), 10);
        assert_eq!(limit_after(10, 20), 20);
        assert_eq!(limit_after(20, 21), 20);
        assert_eq!(limit_after(30, 50), 40);
        // A slow call that succeeds keeps the limit raised.
        assert_eq!(limit_after(600, 630), 40);
        assert_eq!(limit_after(1229, 1229), 40);
        assert_eq!(limit_after(1230, 1230), 10);
    }
}
