//! Mutual TLS with SPIFFE identities, configured from a directory.
//!
//! [`Tls::open`] loads a key, a certificate and the trusted roots. The result plugs into
//! `pyramid_runtime::net` on both sides:
//!
//! - [`Tls::accept`] wraps a listener. The peer's identity is the single SPIFFE URI in its
//!   certificate, and every request carries it in `net::Peer`. [`Tls::accept_anonymous`] is for
//!   ports whose clients cannot have a certificate yet.
//! - [`Tls::connect`] wraps a connector. The server must be a Writer in the same trust domain, with
//!   a certificate for the requested host. A [`ConnectError`] explains each failure and its fix.
//!
//! [`Tls::watch`] polls the directory and uses new files for new connections. Invalid files are
//! ignored. A bundle may hold two roots, which allows CA rotation without downtime: add the new
//! root everywhere, reissue the leaves, then remove the old root. From then on, certificates from
//! the old root are refused, but open connections continue until their maximum age
//! (`net::ConnectionAge`).
//!
//! [`authority`] creates roots and leaves for the operator, `pyramid dev` and tests.
//! [`write_directory`] updates a directory atomically. A client without a certificate obtains one
//! from the [`Issuer`] with a token, by sending a [`CertificateRequest`] over
//! [`connect_without_identity`].
//!
//! # Protocol
//!
//! Only TLS 1.3 and HTTP/2 are supported, because Pyramid controls both ends of each connection.
//! The cryptography comes from `ring`. Time comes from a `Clock`. A machine whose clock is more
//! than five minutes slow refuses new certificates with an error that points to the clock.
//!
//! # Deliberately unsupported
//!
//! - Session resumption, which would skip the check of a certificate that has since expired or lost
//!   its root.
//! - Revocation lists. Certificates are valid for a day or a month, and permissions are checked on
//!   every call.
//! - Certificate subjects. Only the URI identifies a peer.
//! - The path length of a root, which rustls ignores. The path length of intermediates is enforced.

mod accept;
pub mod authority;
pub mod bundle;
mod connect;
mod directory;
mod files;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod issuer;
mod leaf;
mod request;
mod tls;
mod verifier;

pub use accept::{HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, TlsAccept};
pub use authority::Authority;
pub use connect::{CONNECT_TIMEOUT, Error as ConnectError, TlsConnect, connect_without_identity};
pub use directory::{
    Error, is_from_first_root, replace_bundle, write_checked_directory, write_directory,
};
pub use issuer::{Error as IssuerError, Issuer};
pub use leaf::{
    Error as LeafError, INTERMEDIATES_MAX, LEAF_BYTES_MAX, NAMES_MAX, Timestamp, Validity,
};
pub use request::{CertificateRequest, Error as RequestError};
pub use tls::{Protocols, Tls, TlsStatus, WATCH_INTERVAL};
pub use verifier::{PeerRefusal, RefusalReason};
