//! Connection URLs, as libpq defines them.
//!
//! The driver's own parser knows neither `verify-full` nor `sslrootcert`. If a password contains an
//! `@`, that parser also takes the rest of the password for a host, which errors would then print.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::ChannelBinding;

use super::options::Options;

const DEFAULT_PORT: u16 = 5432;

/// Parameters that tune an application's own connections. The outbox ignores them, so that it can
/// share the application's URL. None of these parameters affects security or selects the data.
const IGNORED_PARAMETERS: &[&str] = &[
    // libpq
    "application_name",
    "client_encoding",
    "connect_timeout",
    "fallback_application_name",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "load_balance_hosts",
    "target_session_attrs",
    "tcp_user_timeout",
    // Prisma and Supabase
    "connection_limit",
    "pgbouncer",
    "pool_timeout",
    "socket_timeout",
    "statement_cache_size",
    "supa",
];

/// Parameters of libpq that the pusher lacks, each with a value that turns its feature off.
const UNUSED_FEATURES: &[(&str, &str)] = &[
    ("gssencmode", "disable"),
    ("gssencmode", "prefer"),
    ("hostaddr", ""),
    ("require_auth", ""),
    ("sslcert", ""),
    ("sslcertmode", "allow"),
    ("sslcertmode", "disable"),
    ("sslcompression", "0"),
    ("sslcrl", ""),
    ("sslcrldir", ""),
    ("sslkey", ""),
    ("sslpassword", ""),
];

const ENCODING_ADVICE: &str = "percent-encode special characters, such as @ (%40), / (%2F), ? (%3F) and & (%26), in the user and the password";

/// The value of `sslmode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TlsMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// The value of `sslrootcert`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RootCertificates {
    System,
    File(PathBuf),
}

/// One of the hosts of a URL.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Server {
    /// A name, an IP address, or the directory of a Unix socket.
    pub(super) host: String,
    pub(super) port: u16,
}

impl Server {
    pub(super) fn is_socket(&self) -> bool {
        self.host.starts_with('/')
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|it: IpAddr| it.is_loopback())
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} port {}", self.host, self.port)
    }
}

/// A parsed URL. The driver hides the password in its `Debug` output.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Url {
    /// The user, the password, the database and other settings that all hosts share.
    pub(super) login: Config,
    /// At least one host, in the order in which to try them.
    pub(super) servers: Vec<Server>,
    pub(super) tls_mode: Option<TlsMode>,
    pub(super) roots: Option<RootCertificates>,
    /// Whether `sslnegotiation` is `direct`. The pusher negotiates as usual, but then requires TLS.
    pub(super) wants_direct_tls: bool,
    pub(super) omits_sni: bool,
    /// The limits of the minor version of TLS.
    tls_version_min: Option<u8>,
    tls_version_max: Option<u8>,
    schema: Option<String>,
    options: Options,
}

impl Url {
    /// Parses a URL. An error quotes nothing that could be a part of the password.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let parameters = split(text.trim())?;
        let mut url = Self::default();
        let mut hosts = "";
        let mut ports = "";
        let mut may_be_in_password = false;
        for Parameter {
            name,
            value,
            is_in_query,
        } in &parameters
        {
            match (name.as_str(), value.as_str()) {
                ("host", value) => hosts = value,
                ("port", value) => ports = value,
                (name, value) => {
                    if !url.set(name, value)? {
                        return Err(if may_be_in_password {
                            format!(
                                "a parameter after password is unsupported: remove it, or {ENCODING_ADVICE}"
                            )
                        } else {
                            format!("the parameter {name:?} is unsupported: remove it")
                        });
                    }
                }
            }
            may_be_in_password |= *is_in_query && name == "password";
        }
        url.servers = servers(hosts, ports)?;
        if !url.options.rest.is_empty() {
            url.login.options(&url.options.rest);
        }
        Ok(url)
    }

    /// Applies a parameter, and returns whether it is supported.
    fn set(&mut self, name: &str, value: &str) -> Result<bool, String> {
        match (name, value) {
            ("user" | "password" | "dbname" | "schema", "") => {}
            _ if UNUSED_FEATURES.contains(&(name, value)) => {}
            ("user", _) => _ = self.login.user(value),
            ("password", _) => _ = self.login.password(value),
            ("dbname", _) => _ = self.login.dbname(value),
            ("options", _) => self.options = Options::parse(value)?,
            ("schema", _) => self.schema = Some(value.to_owned()),
            ("sslrootcert", "") => self.roots = None,
            ("sslrootcert", "system") => self.roots = Some(RootCertificates::System),
            ("sslrootcert", _) => self.roots = Some(RootCertificates::File(value.into())),
            ("sslnegotiation", _) => self.wants_direct_tls = value == "direct",
            ("sslsni", _) => self.omits_sni = !value.starts_with('1'),
            ("ssl_min_protocol_version", _) => self.tls_version_min = tls_version(name, value)?,
            ("ssl_max_protocol_version", _) => self.tls_version_max = tls_version(name, value)?,
            ("ssl", "true") => self.tls_mode = Some(TlsMode::Require),
            ("sslmode", _) => {
                self.tls_mode = Some(match value {
                    "disable" => TlsMode::Disable,
                    "allow" => TlsMode::Allow,
                    "prefer" => TlsMode::Prefer,
                    "require" => TlsMode::Require,
                    "verify-ca" => TlsMode::VerifyCa,
                    "verify-full" => TlsMode::VerifyFull,
                    _ => return Err(
                        "sslmode must be verify-full, verify-ca, require, prefer, allow or disable"
                            .to_owned(),
                    ),
                });
            }
            ("channel_binding", _) => {
                self.login.channel_binding(match value {
                    "disable" => ChannelBinding::Disable,
                    "prefer" => ChannelBinding::Prefer,
                    "require" => ChannelBinding::Require,
                    _ => {
                        return Err("channel_binding must be require, prefer or disable".to_owned());
                    }
                });
            }
            ("sslcert" | "sslkey", _) => {
                return Err("client certificates are unsupported: remove sslcert and sslkey, and use a password".to_owned());
            }
            _ => return Ok(IGNORED_PARAMETERS.contains(&name)),
        }
        Ok(true)
    }

    /// Returns the only schemas in which the outbox may be, in order and without quotes. The list is
    /// empty if the URL names no schema.
    pub(super) fn schemas(&self) -> &[String] {
        match &self.schema {
            Some(schema) => std::slice::from_ref(schema),
            None => &self.options.search_path,
        }
    }

    pub(super) fn may_use_tls(&self) -> bool {
        self.tls_mode != Some(TlsMode::Disable) && !self.servers.iter().all(Server::is_socket)
    }

    /// Returns whether the URL allows TLS 1.`minor`.
    pub(super) fn allows_tls_version(&self, minor: u8) -> bool {
        self.tls_version_min.is_none_or(|it| it <= minor)
            && self.tls_version_max.is_none_or(|it| minor <= it)
    }
}

/// Returns the minor version in the value of the parameter `name`.
fn tls_version(name: &str, value: &str) -> Result<Option<u8>, String> {
    match value.to_ascii_lowercase().as_str() {
        "" => Ok(None),
        "tlsv1" => Ok(Some(0)),
        "tlsv1.1" => Ok(Some(1)),
        "tlsv1.2" => Ok(Some(2)),
        "tlsv1.3" => Ok(Some(3)),
        _ => Err(format!("{name} must be TLSv1.2 or TLSv1.3")),
    }
}

/// A decoded part of a URL, under the name that it would have in the query.
struct Parameter {
    name: String,
    value: String,
    is_in_query: bool,
}

/// Returns the parts of a URL. A later part overrides an earlier part with the same name.
fn split(text: &str) -> Result<Vec<Parameter>, String> {
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    // SQLAlchemy adds the name of its driver.
    if !matches!(scheme.split('+').next(), Some("postgresql" | "postgres")) {
        return Err("it must look like postgresql://USER:PASSWORD@HOST:PORT/DATABASE".to_owned());
    }
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    // If the password has an unencoded / or ?, the authority has ended early. The rest of the
    // password would then be taken for the database or the query.
    if database.contains('@') || query.contains('@') {
        return Err(format!("it has an @ after the host: {ENCODING_ADVICE}"));
    }
    let (credentials, addresses) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let (hosts, ports): (Vec<_>, Vec<_>) = addresses.split(',').map(split_address).unzip();

    let decode = |text: &str| match percent_decode_str(text).decode_utf8() {
        Ok(text) => Ok(text.into_owned()),
        Err(_) => Err(format!(
            "it is not UTF-8 after decoding: write % as %25, and {ENCODING_ADVICE}"
        )),
    };
    let mut parameters = Vec::new();
    let mut add = |name: &str, value: &str, is_in_query: bool| -> Result<(), String> {
        parameters.push(Parameter {
            name: decode(name)?,
            value: decode(value)?,
            is_in_query,
        });
        Ok(())
    };
    add("user", user, false)?;
    add("password", password, false)?;
    add("host", &hosts.join(","), false)?;
    add("port", &ports.join(","), false)?;
    add("dbname", database, false)?;
    for pair in query.split('&').filter(|it| !it.is_empty()) {
        let Some((name, value)) = pair.split_once('=') else {
            return Err(format!("a parameter has no value: {ENCODING_ADVICE}"));
        };
        add(name, value, true)?;
    }
    Ok(parameters)
}

/// Splits `HOST:PORT` or `[IPV6]:PORT`. The port may be missing.
fn split_address(address: &str) -> (&str, &str) {
    match address.strip_prefix('[').and_then(|it| it.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':').unwrap_or(rest)),
        None => address.split_once(':').unwrap_or((address, "")),
    }
}

/// Combines a list of hosts with one port, or with a port for each.
fn servers(hosts: &str, ports: &str) -> Result<Vec<Server>, String> {
    if ports.contains(',') && ports.split(',').count() != hosts.split(',').count() {
        return Err("it must have one port, or one for each host".to_owned());
    }
    let mut servers = Vec::new();
    for (host, port) in hosts.split(',').zip(ports.split(',').cycle()) {
        if host.is_empty() {
            return Err("it has no host: for a Unix socket, add ?host=DIRECTORY".to_owned());
        }
        let port = match port {
            "" => DEFAULT_PORT,
            port => port
                .parse()
                .map_err(|_| "a port is not a number up to 65535")?,
        };
        servers.push(Server {
            host: host.to_owned(),
            port,
        });
    }
    Ok(servers)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the user, the password, the database and the hosts.
    fn summary(text: &str) -> String {
        let url = Url::parse(text).unwrap();
        let servers: Vec<_> = url.servers.iter().map(Server::to_string).collect();
        format!(
            "{}|{}|{}|{}",
            url.login.get_user().unwrap_or("-"),
            String::from_utf8_lossy(url.login.get_password().unwrap_or(b"-")),
            url.login.get_dbname().unwrap_or("-"),
            servers.join("|")
        )
    }

    #[test]
    fn urls_of_common_providers_are_understood() {
        for (text, expected) in [
            (
                "postgresql://app:pw@shop-rw.shop:5432/app\n",
                "app|pw|app|shop-rw.shop port 5432",
            ),
            (
                "postgres://a%40b:p%2F%3F%25+:@db",
                "a@b|p/?%+:|-|db port 5432",
            ),
            (
                "postgres://app:p@ss#@db/shop",
                "app|p@ss#|shop|db port 5432",
            ),
            (
                "postgresql+psycopg://db/shop?user=app&password=pw&",
                "app|pw|shop|db port 5432",
            ),
            (
                "postgres://a:1,[::1]:2,c/shop",
                "-|-|shop|a port 1|::1 port 2|c port 5432",
            ),
            (
                "postgres:///shop?host=a,b&port=7",
                "-|-|shop|a port 7|b port 7",
            ),
            ("postgres://%2Frun%2Fpg:7/shop", "-|-|shop|/run/pg port 7"),
            (
                "postgres://app@localhost/shop?host=/cloudsql/p:r:i",
                "app|-|shop|/cloudsql/p:r:i port 5432",
            ),
            (
                "postgres://app.ref:pw@pooler:6543/postgres?pgbouncer=true&connection_limit=1",
                "app.ref|pw|postgres|pooler port 6543",
            ),
        ] {
            assert_eq!(summary(text), expected, "{text}");
        }
    }

    #[test]
    fn parameters_reach_the_driver() {
        let url = Url::parse(
            "postgres://db?channel_binding=require&options=endpoint%3Dep-1&schema=a%22b",
        )
        .unwrap();
        assert_eq!(url.login.get_channel_binding(), ChannelBinding::Require);
        assert_eq!(url.login.get_options(), Some("endpoint=ep-1"));
        assert_eq!(url.schemas(), ["a\"b"]);
    }

    #[test]
    fn search_path_is_not_sent_to_the_server() {
        for (query, schemas) in [
            ("", &[][..]),
            ("options=-csearch_path%3Da,b", &["a", "b"]),
            ("options=-c%20search_path=a&schema=B", &["B"]),
            ("schema=B&options=-c%20search_path=a", &["B"]),
            ("options=-e&options=--search_path=a", &["a"]),
            ("options=--search_path=a&options=", &[]),
        ] {
            let url = Url::parse(&format!("postgres://db?{query}")).unwrap();
            assert_eq!(url.schemas(), schemas, "{query}");
            assert_eq!(url.login.get_options(), None, "{query}");
        }
    }

    #[test]
    fn invalid_urls_are_explained() {
        for (text, expected) in [
            ("", "it must look like"),
            ("host=db password=pw", "it must look like"),
            ("jdbc:postgresql://db/shop", "it must look like"),
            ("postgres://app:12/34@db/shop", "it has an @ after the host"),
            ("postgres://app:%ff@db/shop", "it is not UTF-8"),
            ("postgres:///shop", "it has no host"),
            ("postgres://db:65536", "a port is not a number"),
            ("postgres://a,b,c?port=1,2", "it must have one port"),
            ("postgres://db?sslmode", "a parameter has no value"),
            ("postgres://db?sslmode=verify", "sslmode must be"),
            ("postgres://db?sslcert=a.pem", "client certificates are"),
            ("postgres://db?sslcrl=a.crl", "the parameter \"sslcrl\" is"),
            (
                "postgres://db?ssl_min_protocol_version=1.3",
                "ssl_min_protocol_version must be",
            ),
            ("postgres://db?options=--search_path=a,", "search_path in"),
            (
                "postgres://app:pw@db?ssl_mode=require",
                "the parameter \"ssl_mode\" is",
            ),
            (
                "postgres://db?gssencmode=require",
                "the parameter \"gssencmode\" is",
            ),
            (
                "postgres://db?password=a&b=c",
                "a parameter after password is",
            ),
        ] {
            let error = Url::parse(text).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn unencoded_password_is_never_printed(password in "(XX|77|[@/?&=:,#%\\[\\]]){1,8}") {
            for text in [
                format!("postgres://app:{password}@db/shop?sslmode=require"),
                format!("postgres://app@db/shop?password={password}"),
            ] {
                let printed = format!("{:?}", Url::parse(&text));
                prop_assert!(!printed.contains("XX") && !printed.contains("77"), "{}", printed);
            }
        }
    }
}
