//! [`Asked`]: what a pod asks for, read from its annotations once.

use std::collections::{BTreeMap, BTreeSet};

use pyramid_crds::annotation::{
    APP_PORT, APPEND, FALSE, INJECT, INJECTED_BY, PUSHER_CPU_LIMIT as CPU_LIMIT,
    PUSHER_CPU_REQUEST as CPU_REQUEST, PUSHER_MEMORY_LIMIT as MEMORY_LIMIT,
    PUSHER_MEMORY_REQUEST as MEMORY_REQUEST, READINESS, SUBSCRIPTIONS, TRUE,
};
use strsim::levenshtein;

use super::container::PORTS;
use super::refusal::Refusal;
use crate::kubernetes::quantity::Quantity;

/// In front of all annotations.
pub(super) const PREFIX: &str = "pyramid.dev/";
/// Those that a user gives.
pub(super) const GIVEN: [&str; 9] = [
    SUBSCRIPTIONS,
    APPEND,
    INJECT,
    APP_PORT,
    READINESS,
    CPU_REQUEST,
    CPU_LIMIT,
    MEMORY_REQUEST,
    MEMORY_LIMIT,
];

/// Subscriptions of one pod.
pub(super) const SUBSCRIPTIONS_MAX: usize = 16;
/// Streams that one pod names for appending; more are reached with `*`.
pub(super) const APPENDS_MAX: usize = 64;
/// Length of the name of a Stream, a Subscription or a namespace. Unit: bytes.
const NAME_LEN_MAX: usize = 63;
/// Memory below which the container's runtime cannot start the pusher.
const MEMORY_LIMIT_MIN: &str = "16Mi";
/// Unknown annotations that are warned of.
const UNKNOWN_MAX: usize = 8;
/// Of a wrong value this much is repeated. Unit: characters.
const SHOWN_MAX: usize = 64;

/// What the annotations mean together.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Wish {
    /// None of those that ask is there.
    Nothing,
    /// They ask and opt out.
    OptOut,
    /// They ask.
    Inject(Asked),
}

/// Valid, and not empty: there is a Subscription or a Stream.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Asked {
    /// Names in the pod's namespace, in the pod's order, each once.
    pub(super) subscriptions: Vec<String>,
    /// `name`, `namespace/name` or only `*`, in the pod's order, each once.
    pub(super) append: Vec<String>,
    /// Where all of the pod's subscriptions are pushed to; `None`: each says it itself.
    pub(super) app_port: Option<u16>,
    /// When the pod is ready.
    pub(super) readiness: Readiness,
    pub(super) cpu: Amounts,
    pub(super) memory: Amounts,
    /// Annotations of ours that nobody knows, or the first [`UNKNOWN_MAX`] of them.
    pub(super) unknown: Vec<String>,
}

/// When the pod is ready, as the pusher names it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Readiness {
    /// The pusher works.
    #[default]
    Local,
    /// Its subscriptions are connected.
    Connected,
    /// They have caught up once.
    CaughtUp,
}

/// Of one resource, as the annotations write it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Amounts {
    pub(super) request: Option<String>,
    pub(super) limit: Option<String>,
}

impl Readiness {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Local => "Local",
            Self::Connected => "Connected",
            Self::CaughtUp => "CaughtUp",
        }
    }
}

impl Asked {
    /// Reads a pod's annotations.
    ///
    /// # Errors
    ///
    /// A value that means nothing, or too many names.
    pub(super) fn read(annotations: &BTreeMap<&str, &str>) -> Result<Wish, Refusal> {
        let value = |name| annotations.get(name).map(|value| value.trim());
        let (subscriptions, append) = (value(SUBSCRIPTIONS), value(APPEND));
        if subscriptions.is_none() && append.is_none() {
            return Ok(Wish::Nothing);
        }
        match value(INJECT) {
            None | Some(TRUE) => {}
            Some(FALSE) => return Ok(Wish::OptOut),
            Some(other) => {
                return Err(refusal(INJECT, other, "give \"false\" to opt out, or remove it"));
            }
        }
        let asked = Self {
            subscriptions: read_subscriptions(subscriptions.unwrap_or_default())?,
            append: read_append(append.unwrap_or_default())?,
            app_port: value(APP_PORT).map(read_port).transpose()?,
            readiness: value(READINESS).map_or(Ok(Readiness::default()), read_readiness)?,
            cpu: Amounts {
                request: value(CPU_REQUEST).map(|text| read_cpu(CPU_REQUEST, text)).transpose()?,
                limit: value(CPU_LIMIT).map(|text| read_cpu(CPU_LIMIT, text)).transpose()?,
            },
            memory: Amounts {
                request: value(MEMORY_REQUEST)
                    .map(|text| read_memory(MEMORY_REQUEST, text))
                    .transpose()?,
                limit: value(MEMORY_LIMIT).map(read_memory_limit).transpose()?,
            },
            unknown: annotations
                .keys()
                .filter(|name| is_unknown(name))
                .take(UNKNOWN_MAX)
                .map(|name| (*name).to_owned())
                .collect(),
        };
        if asked.subscriptions.is_empty() && asked.append.is_empty() {
            return Err(Refusal::AsksNothing);
        }
        Ok(Wish::Inject(asked))
    }
}

fn refusal(annotation: &'static str, value: &str, remedy: &'static str) -> Refusal {
    Refusal::Annotation { annotation, value: shown(value), remedy }
}

/// The beginning of a long text.
fn shown(value: &str) -> String {
    let mut shown: String = value.chars().take(SHOWN_MAX).collect();
    if shown.len() < value.len() {
        shown.push('…');
    }
    shown
}

/// Whether it is one of ours that means nothing.
fn is_unknown(annotation: &str) -> bool {
    annotation.starts_with(PREFIX) && annotation != INJECTED_BY && !GIVEN.contains(&annotation)
}

/// The elements of a comma list; an empty text has none.
fn elements(text: &str) -> Vec<&str> {
    if text.is_empty() { Vec::new() } else { text.split(',').map(str::trim).collect() }
}

fn read_subscriptions(text: &str) -> Result<Vec<String>, Refusal> {
    let names = elements(text);
    let remedy = "give names of Subscriptions in the pod's namespace, separated by commas";
    all_named(SUBSCRIPTIONS, &names, flaw, remedy)?;
    once(SUBSCRIPTIONS, &names)?;
    if names.len() > SUBSCRIPTIONS_MAX {
        return Err(Refusal::TooManySubscriptions { given: names.len() });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

fn read_append(text: &str) -> Result<Vec<String>, Refusal> {
    let names = elements(text);
    if names == ["*"] {
        return Ok(vec!["*".to_owned()]);
    }
    let flaw_of_stream = |text: &str| match text.split_once('/') {
        Some((namespace, _)) if namespace.contains('.') => Some("has a point in its namespace"),
        Some((namespace, name)) => flaw(namespace).or_else(|| flaw(name)),
        None => flaw(text),
    };
    let remedy = "give names of Streams, as name or namespace/name, separated by commas, or only \
                  \"*\"";
    all_named(APPEND, &names, flaw_of_stream, remedy)?;
    once(APPEND, &names)?;
    if names.len() > APPENDS_MAX {
        return Err(Refusal::TooManyAppends { given: names.len() });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

fn once(annotation: &'static str, names: &[&str]) -> Result<(), Refusal> {
    let mut seen = BTreeSet::new();
    match names.iter().find(|name| !seen.insert(**name)) {
        Some(twice) => Err(refusal(annotation, twice, "name it once")),
        None => Ok(()),
    }
}

/// All of a list are names.
fn all_named(
    annotation: &'static str,
    names: &[&str],
    flaw: impl Fn(&str) -> Option<&'static str>,
    remedy: &'static str,
) -> Result<(), Refusal> {
    for name in names {
        if name.is_empty() {
            return Err(Refusal::EmptyName { annotation, remedy });
        }
        if let Some(flaw) = flaw(name) {
            return Err(Refusal::Name { annotation, name: shown(name), flaw, remedy });
        }
    }
    Ok(())
}

/// What keeps an object from having that name: labels of DNS with points between them.
fn flaw(name: &str) -> Option<&'static str> {
    let is_known = |byte: u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-' || byte == b'.'
    };
    let is_label = |part: &str| !part.is_empty() && !part.starts_with('-') && !part.ends_with('-');
    if !name.bytes().all(is_known) {
        Some("has characters other than a-z, 0-9, \"-\" and \".\"")
    } else if name.len() > NAME_LEN_MAX {
        Some("is longer than 63 characters")
    } else if !name.split('.').all(is_label) {
        Some("must begin and end with a letter or digit, also beside a point")
    } else {
        None
    }
}

fn read_port(text: &str) -> Result<u16, Refusal> {
    let remedy = "give the port of the application, a number from 1 to 65535";
    // `parse` would take a sign.
    let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
    let port = text.parse().ok().filter(|port| is_number && *port != 0);
    let port: u16 = port.ok_or_else(|| refusal(APP_PORT, text, remedy))?;
    if PORTS.contains(&port.into()) {
        let remedy = "that is a port of the pusher, give the application another one";
        return Err(refusal(APP_PORT, text, remedy));
    }
    Ok(port)
}

fn read_readiness(text: &str) -> Result<Readiness, Refusal> {
    let all = [Readiness::Local, Readiness::Connected, Readiness::CaughtUp];
    let named = all.into_iter().find(|readiness| readiness.name() == text);
    named.ok_or_else(|| refusal(READINESS, text, "give Local, Connected or CaughtUp"))
}

fn read_cpu(annotation: &'static str, text: &str) -> Result<String, Refusal> {
    let is_some = Quantity::parse(text).is_some_and(|quantity| !quantity.is_zero());
    let remedy = "give an amount of CPU such as 100m or 0.5";
    if is_some { Ok(text.to_owned()) } else { Err(refusal(annotation, text, remedy)) }
}

fn read_memory(annotation: &'static str, text: &str) -> Result<String, Refusal> {
    let is_some =
        Quantity::parse(text).is_some_and(|quantity| !quantity.is_zero() && quantity.is_whole());
    let remedy = "give an amount of memory in whole bytes such as 128Mi";
    if is_some { Ok(text.to_owned()) } else { Err(refusal(annotation, text, remedy)) }
}

fn read_memory_limit(text: &str) -> Result<String, Refusal> {
    let limit = read_memory(MEMORY_LIMIT, text)?;
    if Quantity::parse(&limit) < Quantity::parse(MEMORY_LIMIT_MIN) {
        let remedy = "give 16Mi or more, with less the pusher cannot start";
        return Err(refusal(MEMORY_LIMIT, text, remedy));
    }
    Ok(limit)
}

// What is said of an annotation of ours that nobody knows: which one may have been meant.

/// Letters to add, take away or exchange, by which a name may differ from the one that was meant.
const SLIPS_MAX: usize = 3;

/// The warning.
pub(super) fn warning(annotation: &str) -> String {
    let given = annotation.strip_prefix(PREFIX).unwrap_or(annotation);
    let known = || GIVEN.into_iter().map(|name| name.strip_prefix(PREFIX).unwrap_or(name));
    let nearest = known().map(|name| (levenshtein(given, name), name)).min();
    let text = format!("annotation {annotation} is unknown and does nothing");
    match nearest.filter(|(slips, _)| *slips <= SLIPS_MAX) {
        Some((_, name)) => format!("{text}; {PREFIX}{name} is known"),
        None => format!("{text}; known are {}", known().collect::<Vec<_>>().join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(annotations: &[(&'static str, &str)]) -> Result<Wish, Refusal> {
        Asked::read(&annotations.iter().copied().collect())
    }

    /// What a pod that wants something asks for.
    fn asked(wish: Wish) -> Asked {
        let Wish::Inject(asked) = wish else { panic!("{wish:?}") };
        asked
    }

    fn with(name: &'static str, value: &str) -> Result<Asked, Refusal> {
        Ok(asked(read(&[(SUBSCRIPTIONS, "orders"), (name, value)])?))
    }

    fn subscriptions(text: &str) -> Result<Vec<String>, Refusal> {
        Ok(asked(read(&[(SUBSCRIPTIONS, text), (APPEND, "*")])?).subscriptions)
    }

    fn append(text: &str) -> Result<Vec<String>, Refusal> {
        with(APPEND, text).map(|asked| asked.append)
    }

    fn wrong<T>(annotation: &'static str, value: &str, remedy: &'static str) -> Result<T, Refusal> {
        Err(Refusal::Annotation { annotation, value: value.to_owned(), remedy })
    }

    const SUBSCRIPTION_NAMES: &str =
        "give names of Subscriptions in the pod's namespace, separated by commas";
    const STREAM_NAMES: &str =
        "give names of Streams, as name or namespace/name, separated by commas, or only \"*\"";
    const STRANGE: &str = "has characters other than a-z, 0-9, \"-\" and \".\"";
    const ENDS: &str = "must begin and end with a letter or digit, also beside a point";

    fn unfit<T>(
        annotation: &'static str,
        name: &str,
        flaw: &'static str,
        remedy: &'static str,
    ) -> Result<T, Refusal> {
        Err(Refusal::Name { annotation, name: name.to_owned(), flaw, remedy })
    }

    #[test]
    fn a_pod_asks_with_either_of_two_annotations() {
        assert_eq!(read(&[]), Ok(Wish::Nothing));
        assert_eq!(read(&[(APP_PORT, "nonsense"), (INJECT, "nonsense")]), Ok(Wish::Nothing));
        let subscriptions = Asked { subscriptions: vec!["a".to_owned()], ..Asked::default() };
        assert_eq!(read(&[(SUBSCRIPTIONS, "a")]), Ok(Wish::Inject(subscriptions)));
        let append = Asked { append: vec!["a".to_owned()], ..Asked::default() };
        assert_eq!(read(&[(APPEND, "a")]), Ok(Wish::Inject(append)));
    }

    #[test]
    fn empty_annotations_ask_for_nothing() {
        for annotations in
            [&[(SUBSCRIPTIONS, "")][..], &[(APPEND, " ")], &[(SUBSCRIPTIONS, " \t"), (APPEND, "")]]
        {
            assert_eq!(read(annotations), Err(Refusal::AsksNothing), "{annotations:?}");
        }
        assert!(matches!(read(&[(SUBSCRIPTIONS, ""), (APPEND, "a")]), Ok(Wish::Inject(_))));
    }

    #[test]
    fn only_the_word_false_opts_out() {
        let inject = |value| read(&[(SUBSCRIPTIONS, "a"), (INJECT, value)]);
        assert_eq!(inject("false"), Ok(Wish::OptOut));
        assert!(matches!(inject("true"), Ok(Wish::Inject(_))));
        for value in ["", "no", "False", "0"] {
            let remedy = "give \"false\" to opt out, or remove it";
            assert_eq!(inject(value), wrong(INJECT, value, remedy));
        }
    }

    #[test]
    fn names_are_those_of_objects() {
        let longest = "a".repeat(NAME_LEN_MAX);
        for name in ["a", "0", "a-b", "a.b-c.d", "9z", &longest] {
            assert_eq!(subscriptions(name), Ok(vec![name.to_owned()]));
            assert_eq!(append(name), Ok(vec![name.to_owned()]));
            let full = format!("shop/{name}");
            assert_eq!(append(&full), Ok(vec![full]));
        }
        for (name, flaw) in [
            ("A", STRANGE),
            ("a_b", STRANGE),
            ("ä", STRANGE),
            ("a b", STRANGE),
            ("a=1", STRANGE),
            ("-a", ENDS),
            ("a-", ENDS),
            ("a..b", ENDS),
            (".a", ENDS),
            ("a.", ENDS),
            ("a-.b", ENDS),
        ] {
            assert_eq!(subscriptions(name), unfit(SUBSCRIPTIONS, name, flaw, SUBSCRIPTION_NAMES));
            assert_eq!(append(name), unfit(APPEND, name, flaw, STREAM_NAMES));
        }
        let too_long = format!("{longest}a");
        let cut = format!("{}…", "a".repeat(SHOWN_MAX));
        let long =
            |name| unfit(SUBSCRIPTIONS, name, "is longer than 63 characters", SUBSCRIPTION_NAMES);
        assert_eq!(subscriptions(&too_long), long(&too_long));
        assert_eq!(subscriptions(&format!("{too_long}a")), long(&cut));
        assert_eq!(
            subscriptions("shop/a"),
            unfit(SUBSCRIPTIONS, "shop/a", STRANGE, SUBSCRIPTION_NAMES)
        );
        for (name, flaw) in [
            ("/a", ENDS),
            ("shop/", ENDS),
            ("a/b/c", STRANGE),
            ("a.b/c", "has a point in its namespace"),
            ("*/a", STRANGE),
            ("a/*", STRANGE),
        ] {
            assert_eq!(append(name), unfit(APPEND, name, flaw, STREAM_NAMES));
        }
    }

    #[test]
    fn lists_keep_their_order_and_lose_their_spaces() {
        let expected = Ok(vec!["b".to_owned(), "a".to_owned()]);
        assert_eq!(subscriptions(" b ,\ta\n"), expected);
        assert_eq!(append("b,  a"), expected);
    }

    #[test]
    fn an_element_is_neither_empty_nor_there_twice() {
        for text in ["a,", ",a", "a,,b"] {
            let remedy = SUBSCRIPTION_NAMES;
            let empty = Refusal::EmptyName { annotation: SUBSCRIPTIONS, remedy };
            assert_eq!(subscriptions(text), Err(empty));
            let empty = Refusal::EmptyName { annotation: APPEND, remedy: STREAM_NAMES };
            assert_eq!(append(text), Err(empty));
        }
        assert_eq!(subscriptions("a,b,a"), wrong(SUBSCRIPTIONS, "a", "name it once"));
        assert_eq!(append("a,b,b"), wrong(APPEND, "b", "name it once"));
    }

    #[test]
    fn all_streams_stands_alone() {
        assert_eq!(append("*"), Ok(vec!["*".to_owned()]));
        assert_eq!(append("a,*"), unfit(APPEND, "*", STRANGE, STREAM_NAMES));
    }

    #[test]
    fn a_pod_names_at_most_16_subscriptions_and_64_streams() {
        let names = |count: usize| (0..count).map(|n| n.to_string()).collect::<Vec<_>>().join(",");
        assert_eq!(subscriptions(&names(16)).unwrap().len(), 16);
        assert_eq!(subscriptions(&names(17)), Err(Refusal::TooManySubscriptions { given: 17 }));
        assert_eq!(append(&names(64)).unwrap().len(), 64);
        assert_eq!(append(&names(65)), Err(Refusal::TooManyAppends { given: 65 }));
    }

    #[test]
    fn a_port_is_one_that_the_pusher_does_not_have() {
        for port in [1, 7409, 7412, 65_535] {
            assert_eq!(with(APP_PORT, &port.to_string()).unwrap().app_port, Some(port));
        }
        for text in ["", "0", "65536", "+1", "-1", "1.0", "http"] {
            let remedy = "give the port of the application, a number from 1 to 65535";
            assert_eq!(with(APP_PORT, text), wrong(APP_PORT, text, remedy));
        }
        for text in ["7410", "7411"] {
            let remedy = "that is a port of the pusher, give the application another one";
            assert_eq!(with(APP_PORT, text), wrong(APP_PORT, text, remedy));
        }
    }

    #[test]
    fn readiness_is_chosen_by_its_name() {
        assert_eq!(with(INJECT, "true").unwrap().readiness, Readiness::Local);
        for readiness in [Readiness::Local, Readiness::Connected, Readiness::CaughtUp] {
            assert_eq!(with(READINESS, readiness.name()).unwrap().readiness, readiness);
        }
        for text in ["", "local", "Ready"] {
            let remedy = "give Local, Connected or CaughtUp";
            assert_eq!(with(READINESS, text), wrong(READINESS, text, remedy));
        }
    }

    #[test]
    fn amounts_are_some_cpu_and_whole_bytes() {
        let amount = |text: &str| Some(text.to_owned());
        let none = Amounts::default();
        let asked = |name, text| with(name, text).map(|asked| (asked.cpu, asked.memory));
        let request = |text| Amounts { request: amount(text), limit: None };
        let limit = |text| Amounts { request: None, limit: amount(text) };
        assert_eq!(asked(CPU_REQUEST, "50m"), Ok((request("50m"), none.clone())));
        assert_eq!(asked(CPU_LIMIT, "0.5"), Ok((limit("0.5"), none.clone())));
        assert_eq!(asked(MEMORY_REQUEST, "64Mi"), Ok((none.clone(), request("64Mi"))));
        assert_eq!(asked(MEMORY_LIMIT, "64M"), Ok((none, limit("64M"))));
        for text in ["", "0", "-1", "much"] {
            let cpu = "give an amount of CPU such as 100m or 0.5";
            let memory = "give an amount of memory in whole bytes such as 128Mi";
            assert_eq!(asked(CPU_REQUEST, text), wrong(CPU_REQUEST, text, cpu));
            assert_eq!(asked(CPU_LIMIT, text), wrong(CPU_LIMIT, text, cpu));
            assert_eq!(asked(MEMORY_REQUEST, text), wrong(MEMORY_REQUEST, text, memory));
            assert_eq!(asked(MEMORY_LIMIT, text), wrong(MEMORY_LIMIT, text, memory));
        }
        // The common slip: it means an eighth of a byte.
        let memory = "give an amount of memory in whole bytes such as 128Mi";
        assert_eq!(asked(MEMORY_LIMIT, "128m"), wrong(MEMORY_LIMIT, "128m", memory));
    }

    #[test]
    fn the_pusher_gets_16_mib_of_memory_or_more() {
        for text in ["16Mi", "16777216", "17M"] {
            assert_eq!(with(MEMORY_LIMIT, text).unwrap().memory.limit.as_deref(), Some(text));
        }
        for text in ["16777215", "16M", "1Mi"] {
            let remedy = "give 16Mi or more, with less the pusher cannot start";
            assert_eq!(with(MEMORY_LIMIT, text), wrong(MEMORY_LIMIT, text, remedy));
        }
        // What is asked for is no limit.
        assert!(with(MEMORY_REQUEST, "1Mi").is_ok());
    }

    #[test]
    fn only_annotations_of_ours_are_called_unknown() {
        let asked = with("pyramid.dev/subscription", "a").unwrap();
        assert_eq!(asked.unknown, ["pyramid.dev/subscription"]);
        assert_eq!(with("example.org/subscription", "a").unwrap().unknown, [""; 0]);
        for known in GIVEN.into_iter().chain([INJECTED_BY]) {
            assert!(known.starts_with(PREFIX));
            assert_eq!(with(INJECTED_BY, known).unwrap().unknown, [""; 0]);
        }
    }

    #[test]
    fn eight_unknown_annotations_are_warned_of() {
        let unknown = |count: usize| {
            let names: Vec<String> = (0..count).map(|n| format!("pyramid.dev/a{n}")).collect();
            let names = names.iter().map(|name| (name.as_str(), ""));
            asked(Asked::read(&names.chain([(APPEND, "*")]).collect()).unwrap()).unknown.len()
        };
        assert_eq!([unknown(7), unknown(8), unknown(9)], [7, 8, 8]);
    }

    #[test]
    fn letters_are_added_taken_away_or_exchanged() {
        for (one, other, expected) in [
            ("", "", 0),
            ("append", "append", 0),
            ("", "append", 6),
            ("append", "", 6),
            ("subscription", "subscriptions", 1),
            ("subscribtion", "subscriptions", 2),
            ("kitten", "sitting", 3),
        ] {
            assert_eq!(levenshtein(one, other), expected, "{one} {other}");
        }
    }

    #[test]
    fn the_nearest_name_is_told_or_all_are() {
        for (given, meant) in [
            ("subscription", "subscriptions"),
            ("appendxyz", "append"),
            ("appport", "app-port"),
            ("pusher-memory-limits", "pusher-memory-limit"),
        ] {
            let expected = format!(
                "annotation pyramid.dev/{given} is unknown and does nothing; pyramid.dev/{meant} is \
                 known"
            );
            assert_eq!(warning(&format!("pyramid.dev/{given}")), expected);
        }
        let all = "annotation pyramid.dev/appendwxyz is unknown and does nothing; known are \
                   subscriptions, append, inject, app-port, readiness, pusher-cpu-request, \
                   pusher-cpu-limit, pusher-memory-request, pusher-memory-limit";
        assert_eq!(warning("pyramid.dev/appendwxyz"), all);
    }
}
