//! Parses and validates the injection annotations of a Pod.

use std::collections::{BTreeMap, BTreeSet};

use pyramid_crds::annotation::{
    APPEND, FALSE, HEADERS_SECRET, INJECT, INJECTED_BY, KAFKA, OUTBOX, OUTBOX_SECRET, OUTBOX_URL,
    PUSHER_CPU_LIMIT as CPU_LIMIT, PUSHER_CPU_REQUEST as CPU_REQUEST,
    PUSHER_MEMORY_LIMIT as MEMORY_LIMIT, PUSHER_MEMORY_REQUEST as MEMORY_REQUEST, PUSHER_REQUESTS,
    READINESS, SUBSCRIPTIONS, TRUE,
};
use pyramid_crds::quantity::Quantity;
use strsim::levenshtein;

use super::refusal::{APPEND_STREAMS_MAX, InjectionRefusal, OUTBOX_STREAMS_MAX, SUBSCRIPTIONS_MAX};

/// The prefix of all Pyramid annotations.
pub(super) const PREFIX: &str = "pyramid.dev/";
/// The parameters of libpq whose values are secret. The first one also matches `sslpassword`.
const SECRET_PARAMETERS: [&str; 4] = [
    "password=",
    "oauth_client_secret=",
    "scram_client_key=",
    "scram_server_key=",
];
/// The annotations that users may set.
pub(super) const KNOWN_ANNOTATIONS: [&str; 13] = [
    SUBSCRIPTIONS,
    APPEND,
    KAFKA,
    OUTBOX,
    OUTBOX_SECRET,
    OUTBOX_URL,
    INJECT,
    READINESS,
    HEADERS_SECRET,
    CPU_REQUEST,
    CPU_LIMIT,
    MEMORY_REQUEST,
    MEMORY_LIMIT,
];

/// The maximum length of a Stream, Subscription or namespace name, in bytes.
const NAME_LEN_MAX: usize = 63;
/// The maximum length of a Secret's name and of its keys, in bytes.
const SECRET_NAME_LEN_MAX: usize = 253;
/// The container runtime cannot start the pusher with a lower memory limit.
const MEMORY_LIMIT_MIN: &str = "16Mi";
/// The maximum number of warnings about unknown annotations.
const UNKNOWN_WARNINGS_MAX: usize = 8;
/// The number of characters of an invalid value that an error message quotes.
const QUOTED_CHARS_MAX: usize = 64;

/// Whether the annotations request injection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum InjectionMode {
    /// No annotation requests a pusher.
    Disabled,
    /// The Pod is annotated but has opted out.
    OptOut,
    /// The Pod requests a pusher.
    Inject(Box<InjectionRequest>),
}

/// A validated request for a pusher, with at least a Subscription, a Stream, an outbox or the
/// Kafka port.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InjectionRequest {
    /// The unique Subscription names in the Pod's namespace, in annotation order.
    pub(super) subscriptions: Vec<String>,
    /// The unique Streams as `name` or `namespace/name` in annotation order, or just `*`.
    pub(super) append: Vec<String>,
    /// Whether the pusher serves Kafka producers.
    pub(super) kafka: bool,
    pub(super) outbox: Option<OutboxRequest>,
    pub(super) readiness: Readiness,
    /// The Secret with the headers of HTTP requests, in the Pod's namespace.
    pub(super) headers_secret: Option<String>,
    pub(super) cpu: ResourceOverride,
    pub(super) memory: ResourceOverride,
    /// Up to [`UNKNOWN_WARNINGS_MAX`] unknown annotations with the Pyramid prefix.
    pub(super) unknown_annotations: Vec<String>,
}

/// The outbox that the pusher sends. Its Secrets are in the Pod's namespace.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OutboxRequest {
    /// At least one Stream, as `name` or `namespace/name`.
    pub(super) streams: Vec<String>,
    /// Whether an annotation has the database's URL.
    pub(super) has_url_annotation: bool,
    /// The Secret with the password if an annotation has the URL, and otherwise with the URL.
    pub(super) secret: SecretRef,
    /// The Secret with the database's CA.
    pub(super) ca_secret: SecretRef,
}

/// A Secret in the Pod's namespace, written as `NAME` or `NAME/KEY`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SecretRef {
    pub(super) name: String,
    /// The key to read instead of the default keys.
    pub(super) key: Option<String>,
}

/// The condition under which the pusher reports ready.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Readiness {
    /// The pusher is running.
    Local,
    /// The handler of each subscription has passed a probe.
    #[default]
    Handler,
    /// All subscriptions are connected.
    Connected,
    /// All subscriptions have caught up at least once.
    CaughtUp,
}

/// The request and limit for one resource, as written in the annotations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ResourceOverride {
    pub(super) request: Option<String>,
    pub(super) limit: Option<String>,
}

impl Readiness {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Local => "Local",
            Self::Handler => "Handler",
            Self::Connected => "Connected",
            Self::CaughtUp => "CaughtUp",
        }
    }
}

impl InjectionRequest {
    /// Parses a Pod's annotations.
    ///
    /// # Errors
    ///
    /// Fails if a value is invalid or a list is too long.
    pub(super) fn read(
        annotations: &BTreeMap<&str, &str>,
    ) -> Result<InjectionMode, InjectionRefusal> {
        let value = |name| annotations.get(name).map(|value| value.trim());
        let subscriptions = value(SUBSCRIPTIONS);
        let append = value(APPEND);
        if !PUSHER_REQUESTS
            .iter()
            .any(|name| annotations.contains_key(name))
        {
            return Ok(InjectionMode::Disabled);
        }
        match value(INJECT) {
            None | Some(TRUE) => {}
            Some(FALSE) => return Ok(InjectionMode::OptOut),
            Some(other) => {
                return Err(refusal(
                    INJECT,
                    other,
                    "use \"false\" to opt out, or remove the annotation",
                ));
            }
        }
        let requested = Self {
            subscriptions: read_subscriptions(subscriptions.unwrap_or_default())?,
            append: read_append(append.unwrap_or_default())?,
            kafka: value(KAFKA).map_or(Ok(false), read_kafka)?,
            outbox: read_outbox(value(OUTBOX), value(OUTBOX_SECRET), value(OUTBOX_URL))?,
            readiness: value(READINESS).map_or(Ok(Readiness::default()), read_readiness)?,
            headers_secret: value(HEADERS_SECRET).map(read_secret_name).transpose()?,
            cpu: ResourceOverride {
                request: value(CPU_REQUEST)
                    .map(|text| read_cpu(CPU_REQUEST, text))
                    .transpose()?,
                limit: value(CPU_LIMIT)
                    .map(|text| read_cpu(CPU_LIMIT, text))
                    .transpose()?,
            },
            memory: ResourceOverride {
                request: value(MEMORY_REQUEST)
                    .map(|text| read_memory(MEMORY_REQUEST, text))
                    .transpose()?,
                limit: value(MEMORY_LIMIT).map(read_memory_limit).transpose()?,
            },
            unknown_annotations: annotations
                .keys()
                .filter(|name| is_unknown(name))
                .take(UNKNOWN_WARNINGS_MAX)
                .map(|name| (*name).to_owned())
                .collect(),
        };
        let appends = !requested.append.is_empty() || requested.kafka || requested.outbox.is_some();
        if requested.subscriptions.is_empty() && !appends {
            return Err(InjectionRefusal::EmptyAnnotations);
        }
        Ok(InjectionMode::Inject(Box::new(requested)))
    }
}

impl OutboxRequest {
    /// Refuses a Stream that is listed both with and without the Pod's namespace. Its rows would
    /// form two chains that compete for one cursor.
    pub(super) fn check_unique_in(&self, namespace: &str) -> Result<(), InjectionRefusal> {
        let prefix = format!("{namespace}/");
        let names: Vec<&str> = self
            .streams
            .iter()
            .map(|name| name.strip_prefix(&prefix).unwrap_or(name))
            .collect();
        check_unique(OUTBOX, &names)
    }
}

impl SecretRef {
    fn new(text: &str) -> Self {
        let (name, key) = split_key(text);
        Self {
            name: name.to_owned(),
            key: key.map(str::to_owned),
        }
    }
}

/// Splits `NAME` or `NAME/KEY`.
fn split_key(text: &str) -> (&str, Option<&str>) {
    let parts = text.split_once('/');
    parts.map_or((text, None), |(name, key)| (name, Some(key)))
}

fn refusal(annotation: &'static str, value: &str, hint: &'static str) -> InjectionRefusal {
    InjectionRefusal::Annotation {
        annotation,
        value: abbreviate(value),
        hint,
    }
}

/// Truncates a value for an error message.
fn abbreviate(value: &str) -> String {
    let mut prefix: String = value.chars().take(QUOTED_CHARS_MAX).collect();
    if prefix.len() < value.len() {
        prefix.push('…');
    }
    prefix
}

fn is_unknown(annotation: &str) -> bool {
    annotation.starts_with(PREFIX)
        && annotation != INJECTED_BY
        && !KNOWN_ANNOTATIONS.contains(&annotation)
}

/// Splits a comma-separated list. An empty string has no elements.
fn split_list(text: &str) -> Vec<&str> {
    if text.is_empty() {
        Vec::new()
    } else {
        text.split(',').map(str::trim).collect()
    }
}

fn read_subscriptions(text: &str) -> Result<Vec<String>, InjectionRefusal> {
    let names = split_list(text);
    let hint = "use a comma-separated list of Subscriptions in the pod's namespace";
    check_names(SUBSCRIPTIONS, &names, name_error, hint)?;
    check_unique(SUBSCRIPTIONS, &names)?;
    if names.len() > SUBSCRIPTIONS_MAX {
        return Err(InjectionRefusal::TooManySubscriptions { count: names.len() });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

fn read_append(text: &str) -> Result<Vec<String>, InjectionRefusal> {
    let names = split_list(text);
    if names == ["*"] {
        return Ok(vec!["*".to_owned()]);
    }
    let hint = "use a comma-separated list of Streams (name or namespace/name), or just \"*\"";
    check_names(APPEND, &names, stream_error, hint)?;
    check_unique(APPEND, &names)?;
    if names.len() > APPEND_STREAMS_MAX {
        return Err(InjectionRefusal::TooManyAppends { count: names.len() });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

fn read_outbox(
    streams: Option<&str>,
    secrets: Option<&str>,
    url: Option<&str>,
) -> Result<Option<OutboxRequest>, InjectionRefusal> {
    let (streams, secrets) = match (streams, secrets) {
        (None, None) if url.is_none() => return Ok(None),
        (Some(streams), Some(secrets)) => (streams, secrets),
        (Some(_), None) => return Err(InjectionRefusal::OutboxWithoutSecret),
        (None, _) => {
            let annotation = secrets.map_or(OUTBOX_URL, |_| OUTBOX_SECRET);
            return Err(InjectionRefusal::DatabaseWithoutOutbox { annotation });
        }
    };
    let streams = read_outbox_streams(streams)?;
    url.map(check_outbox_url).transpose()?;
    let hint = "name the database's Secret as NAME or NAME/KEY, and after a comma the Secret with \
                its CA if that is another";
    check_not_a_url(OUTBOX_SECRET, secrets, hint)?;
    let names = split_list(secrets);
    check_names(OUTBOX_SECRET, &names, secret_ref_error, hint)?;
    let (secret, ca_secret) = match *names.as_slice() {
        [secret] => (secret, split_key(secret).0),
        [secret, ca_secret] => (secret, ca_secret),
        _ => return Err(refusal(OUTBOX_SECRET, secrets, hint)),
    };
    Ok(Some(OutboxRequest {
        streams,
        has_url_annotation: url.is_some(),
        secret: SecretRef::new(secret),
        ca_secret: SecretRef::new(ca_secret),
    }))
}

/// Refuses a URL that has a password, and any other kind of connection string, in which a password
/// would go unnoticed. The pusher checks the rest of the URL.
fn check_outbox_url(text: &str) -> Result<(), InjectionRefusal> {
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    if !matches!(scheme.split('+').next(), Some("postgresql" | "postgres")) {
        return Err(InjectionRefusal::InvalidUrl);
    }
    let (authority, after_host) = rest.split_once(['/', '?']).unwrap_or((rest, ""));
    let (credentials, _) = authority.rsplit_once('@').unwrap_or_default();
    let has_secret = |part: &str| {
        // The pusher accepts this parameter if it is empty.
        let part = part.strip_suffix("sslpassword=").unwrap_or(part);
        SECRET_PARAMETERS.iter().any(|it| part.contains(it))
    };
    if credentials.contains(':') || rest.to_ascii_lowercase().split('&').any(has_secret) {
        return Err(InjectionRefusal::PasswordInUrl);
    }
    // This can be the end of a password that has a / or a ?, so the pusher refuses it too.
    if after_host.contains('@') {
        return Err(InjectionRefusal::AtSignAfterHost);
    }
    Ok(())
}

fn read_outbox_streams(text: &str) -> Result<Vec<String>, InjectionRefusal> {
    let hint = "use a comma-separated list of Streams (name or namespace/name), without wildcards";
    check_not_a_url(OUTBOX, text, hint)?;
    let names = split_list(text);
    if names.is_empty() {
        return Err(refusal(OUTBOX, text, hint));
    }
    check_names(OUTBOX, &names, stream_error, hint)?;
    if names.len() > OUTBOX_STREAMS_MAX {
        return Err(InjectionRefusal::TooManyOutboxStreams { count: names.len() });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

/// Refuses a database's URL without quoting it, because refusals end up in events.
fn check_not_a_url(
    annotation: &'static str,
    text: &str,
    hint: &'static str,
) -> Result<(), InjectionRefusal> {
    if text.contains([':', '=', '@']) {
        return Err(InjectionRefusal::ConnectionString { annotation, hint });
    }
    Ok(())
}

fn check_unique(annotation: &'static str, names: &[&str]) -> Result<(), InjectionRefusal> {
    let mut seen = BTreeSet::new();
    match names.iter().find(|name| !seen.insert(**name)) {
        Some(duplicate) => Err(refusal(annotation, duplicate, "remove the duplicate")),
        None => Ok(()),
    }
}

/// Checks that every element is a valid name.
fn check_names(
    annotation: &'static str,
    names: &[&str],
    validate: impl Fn(&str) -> Option<&'static str>,
    hint: &'static str,
) -> Result<(), InjectionRefusal> {
    for name in names {
        if name.is_empty() {
            return Err(InjectionRefusal::EmptyName { annotation, hint });
        }
        if let Some(problem) = validate(name) {
            return Err(InjectionRefusal::Name {
                annotation,
                name: abbreviate(name),
                problem,
                hint,
            });
        }
    }
    Ok(())
}

/// Returns why `text` is neither `name` nor `namespace/name`.
fn stream_error(text: &str) -> Option<&'static str> {
    match text.split_once('/') {
        Some((namespace, _)) if namespace.contains('.') => Some("has a dot in its namespace"),
        Some((namespace, name)) => name_error(namespace).or_else(|| name_error(name)),
        None => name_error(text),
    }
}

/// Returns why `text` is neither the name of a Secret nor `NAME/KEY`.
fn secret_ref_error(text: &str) -> Option<&'static str> {
    let is_key = |key: &str| {
        let is_known = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        (1..=SECRET_NAME_LEN_MAX).contains(&key.len())
            && key.bytes().all(is_known)
            && key != "."
            && !key.starts_with("..")
    };
    let (name, key) = split_key(text);
    let key_error = key.filter(|key| !is_key(key));
    secret_name_error(name).or(key_error.map(|_| "has an invalid key after the \"/\""))
}

/// Returns why `name` is not the name of a Stream, a Subscription or a namespace.
fn name_error(name: &str) -> Option<&'static str> {
    let is_long = name.len() > NAME_LEN_MAX;
    subdomain_error(name).or(is_long.then_some("is longer than 63 characters"))
}

fn secret_name_error(name: &str) -> Option<&'static str> {
    let is_long = name.len() > SECRET_NAME_LEN_MAX;
    subdomain_error(name).or(is_long.then_some("is longer than 253 characters"))
}

/// Returns why `name` does not consist of dot-separated DNS labels.
fn subdomain_error(name: &str) -> Option<&'static str> {
    let is_known = |byte: u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-' || byte == b'.'
    };
    let is_label = |part: &str| !part.is_empty() && !part.starts_with('-') && !part.ends_with('-');
    if !name.bytes().all(is_known) {
        Some("has characters other than a-z, 0-9, \"-\" and \".\"")
    } else if !name.split('.').all(is_label) {
        Some("must have a letter or digit at both ends and around each dot")
    } else {
        None
    }
}

/// Refuses `false`, because the chart and the issuer see only whether the annotation exists.
fn read_kafka(text: &str) -> Result<bool, InjectionRefusal> {
    if text == TRUE {
        Ok(true)
    } else {
        Err(refusal(
            KAFKA,
            text,
            "use \"true\", or remove the annotation",
        ))
    }
}

fn read_secret_name(text: &str) -> Result<String, InjectionRefusal> {
    let hint = "use the name of one Secret in the pod's namespace";
    check_names(HEADERS_SECRET, &[text], secret_name_error, hint)?;
    Ok(text.to_owned())
}

fn read_readiness(text: &str) -> Result<Readiness, InjectionRefusal> {
    let all = [
        Readiness::Local,
        Readiness::Handler,
        Readiness::Connected,
        Readiness::CaughtUp,
    ];
    let named = all.into_iter().find(|readiness| readiness.name() == text);
    named.ok_or_else(|| refusal(READINESS, text, "use Local, Handler, Connected or CaughtUp"))
}

fn read_cpu(annotation: &'static str, text: &str) -> Result<String, InjectionRefusal> {
    let is_valid = Quantity::parse(text).is_some_and(|quantity| !quantity.is_zero());
    let hint = "use a CPU quantity such as 100m or 0.5";
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err(refusal(annotation, text, hint))
    }
}

fn read_memory(annotation: &'static str, text: &str) -> Result<String, InjectionRefusal> {
    let is_valid =
        Quantity::parse(text).is_some_and(|quantity| !quantity.is_zero() && quantity.is_whole());
    let hint = "use a memory quantity in whole bytes such as 128Mi";
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err(refusal(annotation, text, hint))
    }
}

fn read_memory_limit(text: &str) -> Result<String, InjectionRefusal> {
    let limit = read_memory(MEMORY_LIMIT, text)?;
    if Quantity::parse(&limit) < Quantity::parse(MEMORY_LIMIT_MIN) {
        let hint = "the pusher needs at least 16Mi to start";
        return Err(refusal(MEMORY_LIMIT, text, hint));
    }
    Ok(limit)
}

/// The maximum edit distance at which a known annotation is suggested.
const EDIT_DISTANCE_MAX: usize = 3;

/// Returns the warning for an unknown annotation, with a suggestion if one is close.
pub(super) fn unknown_annotation_warning(annotation: &str) -> String {
    let suffix = annotation.strip_prefix(PREFIX).unwrap_or(annotation);
    let known = || {
        KNOWN_ANNOTATIONS
            .into_iter()
            .map(|name| name.strip_prefix(PREFIX).unwrap_or(name))
    };
    let nearest = known().map(|name| (levenshtein(suffix, name), name)).min();
    let text = format!("annotation {annotation} is unknown and ignored");
    match nearest.filter(|(distance, _)| *distance <= EDIT_DISTANCE_MAX) {
        Some((_, name)) => format!("{text}; did you mean {PREFIX}{name}?"),
        None => format!(
            "{text}; valid names: {}",
            known().collect::<Vec<_>>().join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(annotations: &[(&'static str, &str)]) -> Result<InjectionMode, InjectionRefusal> {
        InjectionRequest::read(&annotations.iter().copied().collect())
    }

    fn expect_request(mode: InjectionMode) -> InjectionRequest {
        let InjectionMode::Inject(requested) = mode else {
            panic!("{mode:?}")
        };
        *requested
    }

    fn parse_with(name: &'static str, value: &str) -> Result<InjectionRequest, InjectionRefusal> {
        Ok(expect_request(read(&[
            (SUBSCRIPTIONS, "orders"),
            (name, value),
        ])?))
    }

    fn subscriptions(text: &str) -> Result<Vec<String>, InjectionRefusal> {
        Ok(expect_request(read(&[(SUBSCRIPTIONS, text), (APPEND, "*")])?).subscriptions)
    }

    fn append(text: &str) -> Result<Vec<String>, InjectionRefusal> {
        parse_with(APPEND, text).map(|requested| requested.append)
    }

    fn invalid_value<T>(
        annotation: &'static str,
        value: &str,
        hint: &'static str,
    ) -> Result<T, InjectionRefusal> {
        Err(InjectionRefusal::Annotation {
            annotation,
            value: value.to_owned(),
            hint,
        })
    }

    const SUBSCRIPTION_NAMES: &str =
        "use a comma-separated list of Subscriptions in the pod's namespace";
    const STREAM_NAMES: &str =
        "use a comma-separated list of Streams (name or namespace/name), or just \"*\"";
    const BAD_CHARACTERS: &str = "has characters other than a-z, 0-9, \"-\" and \".\"";
    const BAD_BOUNDARY: &str = "must have a letter or digit at both ends and around each dot";

    fn invalid_name<T>(
        annotation: &'static str,
        name: &str,
        problem: &'static str,
        hint: &'static str,
    ) -> Result<T, InjectionRefusal> {
        Err(InjectionRefusal::Name {
            annotation,
            name: name.to_owned(),
            problem,
            hint,
        })
    }

    #[test]
    fn either_annotation_requests_injection() {
        assert_eq!(read(&[]), Ok(InjectionMode::Disabled));
        assert_eq!(
            read(&[(READINESS, "nonsense"), (INJECT, "nonsense")]),
            Ok(InjectionMode::Disabled)
        );
        let subscriptions = InjectionRequest {
            subscriptions: vec!["a".to_owned()],
            ..InjectionRequest::default()
        };
        assert_eq!(
            read(&[(SUBSCRIPTIONS, "a")]),
            Ok(InjectionMode::Inject(Box::new(subscriptions)))
        );
        let append = InjectionRequest {
            append: vec!["a".to_owned()],
            ..InjectionRequest::default()
        };
        assert_eq!(
            read(&[(APPEND, "a")]),
            Ok(InjectionMode::Inject(Box::new(append)))
        );
    }

    #[test]
    fn empty_annotations_are_refused() {
        for annotations in [
            &[(SUBSCRIPTIONS, "")][..],
            &[(APPEND, " ")],
            &[(SUBSCRIPTIONS, " \t"), (APPEND, "")],
        ] {
            assert_eq!(
                read(annotations),
                Err(InjectionRefusal::EmptyAnnotations),
                "{annotations:?}"
            );
        }
        assert!(matches!(
            read(&[(SUBSCRIPTIONS, ""), (APPEND, "a")]),
            Ok(InjectionMode::Inject(_))
        ));
    }

    #[test]
    fn only_false_opts_out() {
        let inject = |value| read(&[(SUBSCRIPTIONS, "a"), (INJECT, value)]);
        assert_eq!(inject("false"), Ok(InjectionMode::OptOut));
        assert!(matches!(inject("true"), Ok(InjectionMode::Inject(_))));
        for value in ["", "no", "False", "0"] {
            let hint = "use \"false\" to opt out, or remove the annotation";
            assert_eq!(inject(value), invalid_value(INJECT, value, hint));
        }
    }

    #[test]
    fn names_must_be_valid_object_names() {
        let longest = "a".repeat(NAME_LEN_MAX);
        for name in ["a", "0", "a-b", "a.b-c.d", "9z", &longest] {
            assert_eq!(subscriptions(name), Ok(vec![name.to_owned()]));
            assert_eq!(append(name), Ok(vec![name.to_owned()]));
            let full = format!("shop/{name}");
            assert_eq!(append(&full), Ok(vec![full]));
        }
        for (name, problem) in [
            ("A", BAD_CHARACTERS),
            ("a_b", BAD_CHARACTERS),
            ("ä", BAD_CHARACTERS),
            ("a b", BAD_CHARACTERS),
            ("a=1", BAD_CHARACTERS),
            ("-a", BAD_BOUNDARY),
            ("a-", BAD_BOUNDARY),
            ("a..b", BAD_BOUNDARY),
            (".a", BAD_BOUNDARY),
            ("a.", BAD_BOUNDARY),
            ("a-.b", BAD_BOUNDARY),
        ] {
            assert_eq!(
                subscriptions(name),
                invalid_name(SUBSCRIPTIONS, name, problem, SUBSCRIPTION_NAMES)
            );
            assert_eq!(
                append(name),
                invalid_name(APPEND, name, problem, STREAM_NAMES)
            );
        }
        let too_long = format!("{longest}a");
        let cut = format!("{}…", "a".repeat(QUOTED_CHARS_MAX));
        let long = |name| {
            invalid_name(
                SUBSCRIPTIONS,
                name,
                "is longer than 63 characters",
                SUBSCRIPTION_NAMES,
            )
        };
        assert_eq!(subscriptions(&too_long), long(&too_long));
        assert_eq!(subscriptions(&format!("{too_long}a")), long(&cut));
        assert_eq!(
            subscriptions("shop/a"),
            invalid_name(SUBSCRIPTIONS, "shop/a", BAD_CHARACTERS, SUBSCRIPTION_NAMES)
        );
        for (name, problem) in [
            ("/a", BAD_BOUNDARY),
            ("shop/", BAD_BOUNDARY),
            ("a/b/c", BAD_CHARACTERS),
            ("a.b/c", "has a dot in its namespace"),
            ("*/a", BAD_CHARACTERS),
            ("a/*", BAD_CHARACTERS),
        ] {
            assert_eq!(
                append(name),
                invalid_name(APPEND, name, problem, STREAM_NAMES)
            );
        }
    }

    #[test]
    fn lists_are_trimmed_and_keep_their_order() {
        let expected = Ok(vec!["b".to_owned(), "a".to_owned()]);
        assert_eq!(subscriptions(" b ,\ta\n"), expected);
        assert_eq!(append("b,  a"), expected);
    }

    #[test]
    fn empty_and_duplicate_elements_are_refused() {
        for text in ["a,", ",a", "a,,b"] {
            let hint = SUBSCRIPTION_NAMES;
            let empty = InjectionRefusal::EmptyName {
                annotation: SUBSCRIPTIONS,
                hint,
            };
            assert_eq!(subscriptions(text), Err(empty));
            let empty = InjectionRefusal::EmptyName {
                annotation: APPEND,
                hint: STREAM_NAMES,
            };
            assert_eq!(append(text), Err(empty));
        }
        assert_eq!(
            subscriptions("a,b,a"),
            invalid_value(SUBSCRIPTIONS, "a", "remove the duplicate")
        );
        assert_eq!(
            append("a,b,b"),
            invalid_value(APPEND, "b", "remove the duplicate")
        );
    }

    #[test]
    fn wildcard_cannot_be_combined_with_names() {
        assert_eq!(append("*"), Ok(vec!["*".to_owned()]));
        assert_eq!(
            append("a,*"),
            invalid_name(APPEND, "*", BAD_CHARACTERS, STREAM_NAMES)
        );
    }

    #[test]
    fn at_most_16_subscriptions_and_64_streams() {
        let names = |count: usize| {
            (0..count)
                .map(|n| n.to_string())
                .collect::<Vec<_>>()
                .join(",")
        };
        assert_eq!(subscriptions(&names(16)).unwrap().len(), 16);
        assert_eq!(
            subscriptions(&names(17)),
            Err(InjectionRefusal::TooManySubscriptions { count: 17 })
        );
        assert_eq!(append(&names(64)).unwrap().len(), 64);
        assert_eq!(
            append(&names(65)),
            Err(InjectionRefusal::TooManyAppends { count: 65 })
        );
    }

    #[test]
    fn readiness_is_parsed_by_name() {
        assert_eq!(
            parse_with(INJECT, "true").unwrap().readiness,
            Readiness::Handler
        );
        for readiness in [
            Readiness::Local,
            Readiness::Handler,
            Readiness::Connected,
            Readiness::CaughtUp,
        ] {
            assert_eq!(
                parse_with(READINESS, readiness.name()).unwrap().readiness,
                readiness
            );
        }
        for text in ["", "local", "Ready"] {
            let hint = "use Local, Handler, Connected or CaughtUp";
            assert_eq!(
                parse_with(READINESS, text),
                invalid_value(READINESS, text, hint)
            );
        }
    }

    #[test]
    fn resources_must_be_positive_quantities() {
        let amount = |text: &str| Some(text.to_owned());
        let none = ResourceOverride::default();
        let requested =
            |name, text| parse_with(name, text).map(|requested| (requested.cpu, requested.memory));
        let request = |text| ResourceOverride {
            request: amount(text),
            limit: None,
        };
        let limit = |text| ResourceOverride {
            request: None,
            limit: amount(text),
        };
        assert_eq!(
            requested(CPU_REQUEST, "50m"),
            Ok((request("50m"), none.clone()))
        );
        assert_eq!(
            requested(CPU_LIMIT, "0.5"),
            Ok((limit("0.5"), none.clone()))
        );
        assert_eq!(
            requested(MEMORY_REQUEST, "64Mi"),
            Ok((none.clone(), request("64Mi")))
        );
        assert_eq!(requested(MEMORY_LIMIT, "64M"), Ok((none, limit("64M"))));
        for text in ["", "0", "-1", "much"] {
            let cpu = "use a CPU quantity such as 100m or 0.5";
            let memory = "use a memory quantity in whole bytes such as 128Mi";
            assert_eq!(
                requested(CPU_REQUEST, text),
                invalid_value(CPU_REQUEST, text, cpu)
            );
            assert_eq!(
                requested(CPU_LIMIT, text),
                invalid_value(CPU_LIMIT, text, cpu)
            );
            assert_eq!(
                requested(MEMORY_REQUEST, text),
                invalid_value(MEMORY_REQUEST, text, memory)
            );
            assert_eq!(
                requested(MEMORY_LIMIT, text),
                invalid_value(MEMORY_LIMIT, text, memory)
            );
        }
        // This catches a common mistake: `128m` means 0.128 bytes.
        let memory = "use a memory quantity in whole bytes such as 128Mi";
        assert_eq!(
            requested(MEMORY_LIMIT, "128m"),
            invalid_value(MEMORY_LIMIT, "128m", memory)
        );
    }

    #[test]
    fn memory_limit_must_be_at_least_16_mib() {
        for text in ["16Mi", "16777216", "17M"] {
            assert_eq!(
                parse_with(MEMORY_LIMIT, text)
                    .unwrap()
                    .memory
                    .limit
                    .as_deref(),
                Some(text)
            );
        }
        for text in ["16777215", "16M", "1Mi"] {
            let hint = "the pusher needs at least 16Mi to start";
            assert_eq!(
                parse_with(MEMORY_LIMIT, text),
                invalid_value(MEMORY_LIMIT, text, hint)
            );
        }
        // The minimum does not apply to the request.
        assert!(parse_with(MEMORY_REQUEST, "1Mi").is_ok());
    }

    #[test]
    fn only_pyramid_annotations_are_reported_unknown() {
        let requested = parse_with("pyramid.dev/subscription", "a").unwrap();
        assert_eq!(requested.unknown_annotations, ["pyramid.dev/subscription"]);
        assert_eq!(
            parse_with("example.org/subscription", "a")
                .unwrap()
                .unknown_annotations,
            [""; 0]
        );
        for known in KNOWN_ANNOTATIONS.into_iter().chain([INJECTED_BY]) {
            assert!(known.starts_with(PREFIX));
            assert_eq!(
                parse_with(INJECTED_BY, known).unwrap().unknown_annotations,
                [""; 0]
            );
        }
    }

    #[test]
    fn at_most_eight_unknown_annotations_are_reported() {
        let unknown = |count: usize| {
            let names: Vec<String> = (0..count).map(|n| format!("pyramid.dev/a{n}")).collect();
            let names = names.iter().map(|name| (name.as_str(), ""));
            expect_request(InjectionRequest::read(&names.chain([(APPEND, "*")]).collect()).unwrap())
                .unknown_annotations
                .len()
        };
        assert_eq!([unknown(7), unknown(8), unknown(9)], [7, 8, 8]);
    }

    #[test]
    fn warning_suggests_the_closest_annotation() {
        for (typo, suggested) in [
            ("subscription", "subscriptions"),
            ("appendxyz", "append"),
            ("readyness", "readiness"),
            ("pusher-memory-limits", "pusher-memory-limit"),
        ] {
            let expected = format!(
                "annotation pyramid.dev/{typo} is unknown and ignored; did you mean \
                 pyramid.dev/{suggested}?"
            );
            assert_eq!(
                unknown_annotation_warning(&format!("pyramid.dev/{typo}")),
                expected
            );
        }
        let all = "annotation pyramid.dev/appendwxyz is unknown and ignored; valid names: \
             subscriptions, append, kafka, outbox, outbox-secret, outbox-url, inject, readiness, \
             headers-secret, pusher-cpu-request, pusher-cpu-limit, pusher-memory-request, \
             pusher-memory-limit";
        assert_eq!(unknown_annotation_warning("pyramid.dev/appendwxyz"), all);
    }
}
