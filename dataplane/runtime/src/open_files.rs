//! Prevents client connections from exhausting the open file limit.
//!
//! Each connection uses a file descriptor. Part of the limit is reserved for the process's own
//! files, outgoing connections and probes. A client connection that would use the reserve is
//! refused.
//!
//! The operating system always allocates the lowest free descriptor. A connection's descriptor is
//! therefore a lower bound on the number of open files, and no counter is needed.

use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The reserve is the limit divided by this number, up to [`RESERVED_MAX`].
const RESERVED_DIVISOR: u64 = 4;

/// The maximum number of reserved descriptors.
const RESERVED_MAX: u64 = 1024;

/// The highest soft limit that every version of macOS accepts. Its hard limit is usually infinite.
const MACOS_OPEN_MAX: u64 = 10_240;

/// The minimum interval between log messages about the limit.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The kind of clients that a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// Ordinary clients, which may not use the reserve.
    Any,
    /// Probes, Prometheus, administrators and other replicas, which may use half of the reserve.
    Probes,
}

/// Raises the soft open file limit to the hard limit. Every server calls this at startup, because
/// the soft limit often defaults to 1,024 for the sake of legacy programs.
pub fn raise_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| {
        let limit = if cfg!(target_os = "macos") {
            hard.min(MACOS_OPEN_MAX)
        } else {
            hard
        };
        if soft < limit {
            setrlimit(Resource::RLIMIT_NOFILE, limit, hard)
        } else {
            Ok(())
        }
    });
    if let Err(error) = raised {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Checks whether a newly accepted connection may be kept.
///
/// # Errors
///
/// Returns `EMFILE` if it would leave the process too few file descriptors.
pub(crate) fn check(connection: RawFd, clients: ClientKind) -> io::Result<()> {
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let open = u64::try_from(connection).unwrap_or_default();
    if open < usable_descriptors(limit, clients) {
        Ok(())
    } else {
        Err(Errno::EMFILE.into())
    }
}

/// Returns how many descriptors the connections of ordinary clients can use at most.
#[must_use]
pub fn client_descriptors() -> usize {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    usize::try_from(usable_descriptors(limit, ClientKind::Any)).unwrap_or(usize::MAX)
}

/// Logs an accept error if it was caused by the open file limit. The message is rate-limited.
pub(crate) fn log_refused(error: &io::Error) {
    static LAST_LOGGED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let errno = error.raw_os_error().map(Errno::from_raw);
    if !matches!(errno, Some(Errno::EMFILE | Errno::ENFILE)) {
        return;
    }
    let now = Instant::now();
    let mut logged = LAST_LOGGED_AT.lock();
    if logged.is_none_or(|at| now.saturating_duration_since(at) >= LOG_INTERVAL) {
        *logged = Some(now);
        let limit = getrlimit(Resource::RLIMIT_NOFILE)
            .map(|(soft, _)| soft)
            .unwrap_or_default();
        tracing::error!(
            %error,
            limit,
            "open file limit reached, refusing connections; raise the hard limit (ulimit -Hn) \
             or reduce the number of clients"
        );
    }
}

/// Returns the number of open files at which new connections are refused.
fn usable_descriptors(limit: u64, clients: ClientKind) -> u64 {
    let reserved = (limit / RESERVED_DIVISOR).min(RESERVED_MAX);
    match clients {
        ClientKind::Any => limit - reserved,
        ClientKind::Probes => limit - reserved / 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarter_of_the_files_up_to_1024_is_reserved() {
        for (limit, any, probes) in [
            (64, 48, 56),
            (1024, 768, 896),
            (4096, 3072, 3584),
            (1 << 20, 1_047_552, 1_048_064),
        ] {
            let usable = [ClientKind::Any, ClientKind::Probes]
                .map(|clients| usable_descriptors(limit, clients));
            assert_eq!(usable, [any, probes], "{limit}");
        }
    }
}
