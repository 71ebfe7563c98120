//! Finds the [`OutboxCause`] of an error from its type and its SQLSTATE.

use std::error::Error as _;
use std::io;

use pyramid_protocol::pb::v1::OutboxCause;
use tokio_postgres::error::SqlState;

use super::tls;

pub(super) fn of_code(code: &SqlState) -> OutboxCause {
    let causes = [
        (SqlState::INVALID_PASSWORD, OutboxCause::LoginRefused),
        (
            SqlState::INVALID_AUTHORIZATION_SPECIFICATION,
            OutboxCause::LoginRefused,
        ),
        (SqlState::INVALID_CATALOG_NAME, OutboxCause::NoDatabase),
        (SqlState::INSUFFICIENT_PRIVILEGE, OutboxCause::NoPrivilege),
        (SqlState::READ_ONLY_SQL_TRANSACTION, OutboxCause::ReadOnly),
        (SqlState::CANNOT_CONNECT_NOW, OutboxCause::Unreachable),
        (SqlState::ADMIN_SHUTDOWN, OutboxCause::Unreachable),
    ];
    let found = causes.into_iter().find(|(it, _)| it == code);
    found.map_or(OutboxCause::Unspecified, |(_, cause)| cause)
}

pub(super) fn of_login(error: &tokio_postgres::Error, has_password: bool) -> OutboxCause {
    let io_error = error.source().and_then(|it| it.downcast_ref::<io::Error>());
    let is_tls = |it: &io::Error| it.get_ref().is_some_and(|it| it.is::<rustls::Error>());
    match (error.code(), io_error) {
        // A role that may not connect to the database needs another grant than the outbox's.
        (Some(&SqlState::INSUFFICIENT_PRIVILEGE), _) => OutboxCause::LoginRefused,
        (Some(code), _) => of_code(code),
        (None, Some(it)) if is_tls(it) => OutboxCause::Tls,
        (None, Some(_)) => OutboxCause::Unreachable,
        (None, None) if error.is_closed() => OutboxCause::Unreachable,
        (None, None) if tls::explain(error).is_some() => OutboxCause::Tls,
        // The driver has no type for a server that asks for a password which the URL lacks.
        (None, None) if !has_password => OutboxCause::LoginRefused,
        (None, None) => OutboxCause::Unspecified,
    }
}
