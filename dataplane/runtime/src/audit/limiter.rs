//! Decides which events of one interval get a line, and counts the others.
//!
//! Each client has its own limit for each action and outcome. A flood therefore hides neither the
//! lines of another client nor the other actions of the same one. A tenant can create any number of
//! identities, so it has limits too, which no single identity reaches.

use std::collections::BTreeMap;
use std::net::IpAddr;

use pyramid_protocol::SpiffeId;

use super::event::{Event, Outcome};
use crate::net::Peer;

/// The lines of one client for one action that succeeds.
pub const OK_LINES_MAX: u32 = 1_000;

/// The lines of one client for one action, and each other outcome.
pub const REFUSED_LINES_MAX: u32 = 100;

/// After this many lines of a tenant, each of its counters gets only its first line.
const TENANT_LINES_MAX: u32 = 20_000;

/// After this many counters of a tenant, its further clients count as one.
const TENANT_COUNTERS_MAX: usize = 1_024;

/// After this many counters in total, all further clients count as one.
const COUNTERS_MAX: usize = 8_192;

/// Streams get counters only while less than this fraction of both limits is used, which keeps the
/// rest for clients.
const STREAM_COUNTERS_DIVISOR: usize = 2;

#[derive(Default)]
pub(super) struct Limiter {
    tenants: BTreeMap<TenantKey, TenantUsage>,
    counter_count: usize,
}

/// A namespace, or an identity outside of one. The default stands for all clients without an identity.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct TenantKey {
    namespace: Option<String>,
    identity: Option<SpiffeId>,
}

#[derive(Default)]
struct TenantUsage {
    lines: u32,
    counters: BTreeMap<CounterKey, Counter>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CounterKey {
    client: Client,
    action: &'static str,
    outcome: Outcome,
    stream: Option<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Client {
    Identity(SpiffeId),
    Address(IpAddr),
    /// The clients for which no counter was left.
    Others,
}

#[derive(Default)]
struct Counter {
    lines: u32,
    suppressed: u64,
}

impl TenantKey {
    fn of(peer: &Peer, event: &Event) -> Self {
        let Some(identity) = &peer.identity else {
            return Self::default();
        };
        if let Some(namespace) = identity.service_account_namespace() {
            return Self {
                namespace: Some(namespace.to_owned()),
                identity: None,
            };
        }
        // The operator acts for all namespaces, and the edits of one must not hide those of another.
        let object = event.stream.as_deref().or(event.subscription.as_deref());
        let parts = object
            .filter(|_| identity.is_operator())
            .and_then(|name| name.split_once('/'));
        Self {
            namespace: parts.map(|(namespace, _)| namespace.to_owned()),
            identity: Some(identity.clone()),
        }
    }
}

impl Limiter {
    /// Returns whether the event gets a line. Otherwise, it is counted.
    pub(super) fn admit(&mut self, peer: &Peer, event: &Event) -> bool {
        let (tenant, key) = self.keys(peer, event);
        let usage = self.tenants.entry(tenant).or_default();
        let count_before = usage.counters.len();
        let has_space = self.counter_count < COUNTERS_MAX / STREAM_COUNTERS_DIVISOR
            && count_before < TENANT_COUNTERS_MAX / STREAM_COUNTERS_DIVISOR;
        let is_admitted = usage.take_line(key.clone());
        if !is_admitted {
            usage.count(key, event, has_space);
        }
        self.counter_count += usage.counters.len() - count_before;
        is_admitted
    }

    /// Returns the client's own counter if it exists or fits, and otherwise a shared one.
    fn keys(&self, peer: &Peer, event: &Event) -> (TenantKey, CounterKey) {
        let mut tenant = TenantKey::of(peer, event);
        let mut key = CounterKey {
            client: match &peer.identity {
                Some(identity) => Client::Identity(identity.clone()),
                None => Client::Address(peer.source()),
            },
            action: event.action,
            outcome: event.outcome,
            stream: None,
        };
        let counters = self.tenants.get(&tenant).map(|usage| &usage.counters);
        if counters.is_none_or(|it| !it.contains_key(&key)) {
            if self.counter_count >= COUNTERS_MAX {
                tenant = TenantKey::default();
                key.client = Client::Others;
            } else if counters.is_some_and(|it| it.len() >= TENANT_COUNTERS_MAX) {
                key.client = Client::Others;
            }
        }
        (tenant, key)
    }

    /// Returns a line for each counter that has suppressed events.
    pub(super) fn into_counts(self) -> impl Iterator<Item = (Peer, Event)> {
        self.tenants.into_iter().flat_map(|(tenant, usage)| {
            let counters = usage.counters.into_iter();
            counters
                .filter(|(_, counter)| counter.suppressed > 0)
                .map(move |(key, counter)| count_line(&tenant, key, counter.suppressed))
        })
    }
}

impl TenantUsage {
    fn take_line(&mut self, key: CounterKey) -> bool {
        let lines_max = if self.lines >= TENANT_LINES_MAX {
            1
        } else if key.outcome == Outcome::Ok {
            OK_LINES_MAX
        } else {
            REFUSED_LINES_MAX
        };
        let counter = self.counters.entry(key).or_default();
        if counter.lines >= lines_max {
            return false;
        }
        counter.lines += 1;
        self.lines += 1;
        true
    }

    /// Counts an event that may have had an effect by stream, so that a flood on one stream does not
    /// hide the use of another.
    fn count(&mut self, mut key: CounterKey, event: &Event, has_space: bool) {
        if matches!(event.outcome, Outcome::Ok | Outcome::Unknown) {
            key.stream.clone_from(&event.stream);
            if !has_space && !self.counters.contains_key(&key) {
                key.stream = None;
            }
        }
        self.counters.entry(key).or_default().suppressed += 1;
    }
}

fn count_line(tenant: &TenantKey, key: CounterKey, suppressed: u64) -> (Peer, Event) {
    let mut peer = Peer::default();
    match key.client {
        Client::Identity(identity) => peer.identity = Some(identity),
        Client::Address(address) => peer.address = address.to_string(),
        Client::Others => {}
    }
    let event = Event {
        outcome: key.outcome,
        stream: key.stream,
        suppressed: Some(suppressed),
        ..Event::new(key.action)
    };
    (peer, event.optional("namespace", tenant.namespace.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(path: &str) -> Peer {
        Peer {
            identity: Some(format!("spiffe://td/{path}").parse().unwrap()),
            ..Peer::default()
        }
    }

    fn trim(stream: &str) -> Event {
        Event::new("Trim").stream(stream)
    }

    fn denial() -> Event {
        trim("a/x").denied("DENIED")
    }

    /// Repeats an event until one is counted, and returns the number of lines.
    fn flood(limiter: &mut Limiter, peer: &Peer, event: &Event) -> u32 {
        (0..=OK_LINES_MAX)
            .find(|_| !limiter.admit(peer, event))
            .unwrap()
    }

    #[test]
    fn each_client_action_and_outcome_has_its_own_limit() {
        let at = |address: &str| Peer {
            address: address.to_owned(),
            ..Peer::default()
        };
        let mut limiter = Limiter::default();
        for (client, event, lines) in [
            (peer("ns/a/sa/x"), denial(), REFUSED_LINES_MAX),
            (peer("ns/a/sa/x"), trim("a/x"), OK_LINES_MAX),
            (peer("ns/a/sa/x"), trim("b/x"), 0),
            (peer("ns/a/sa/x"), Event::new("Seal"), OK_LINES_MAX),
            (peer("ns/a/sa/y"), denial(), REFUSED_LINES_MAX),
            (peer("operator"), trim("a/x"), OK_LINES_MAX),
            (peer("operator"), trim("a/y"), 0),
            (peer("operator"), trim("b/x"), OK_LINES_MAX),
            (at("10.0.0.1:1"), denial(), REFUSED_LINES_MAX),
            (at("10.0.0.1:2"), denial(), 0),
            (at("10.0.0.2:1"), denial(), REFUSED_LINES_MAX),
        ] {
            let written = flood(&mut limiter, &client, &event);
            assert_eq!(written, lines, "{client:?} {event:?}");
        }
    }

    #[test]
    fn counts_name_streams_while_there_is_space() {
        let mut limiter = Limiter::default();
        let client = peer("ns/a/sa/x");
        flood(&mut limiter, &client, &trim("0"));
        let counters_max = TENANT_COUNTERS_MAX / STREAM_COUNTERS_DIVISOR;
        for number in 1..=counters_max {
            assert!(!limiter.admit(&client, &trim(&number.to_string())));
        }
        let counts: BTreeMap<_, _> = limiter
            .into_counts()
            .map(|(_, event)| (event.stream, event.suppressed.unwrap()))
            .collect();
        let named = (0..counters_max - 1).map(|number| (Some(number.to_string()), 1));
        assert_eq!(counts, named.chain([(None, 2)]).collect());
    }

    #[test]
    fn many_accounts_do_not_multiply_a_tenants_lines() {
        let mut limiter = Limiter::default();
        let mut lines = |path: &str| flood(&mut limiter, &peer(path), &trim("x"));
        for number in 0..TENANT_LINES_MAX / OK_LINES_MAX {
            assert_eq!(lines(&format!("ns/a/sa/{number}")), OK_LINES_MAX);
        }
        assert_eq!(lines("ns/a/sa/x"), 1);
        assert_eq!(lines("ns/b/sa/x"), OK_LINES_MAX);
    }

    #[test]
    fn clients_beyond_the_counters_share_one() {
        let account: fn(usize) -> Peer = |number| peer(&format!("ns/a/sa/{number}"));
        let namespace: fn(usize) -> Peer = |number| peer(&format!("ns/{number}/sa/x"));
        for (client, counters_max, details) in [
            (account, TENANT_COUNTERS_MAX, "namespace=\"a\""),
            (namespace, COUNTERS_MAX, ""),
        ] {
            let mut limiter = Limiter::default();
            let lines = counters_max + REFUSED_LINES_MAX as usize;
            for number in 0..lines + 3 {
                assert_eq!(limiter.admit(&client(number), &denial()), number < lines);
            }
            assert_eq!(limiter.counter_count, counters_max + 1);
            assert!(limiter.admit(&client(0), &denial()));
            let count = Event {
                outcome: Outcome::Denied,
                details: details.to_owned(),
                suppressed: Some(3),
                ..Event::new("Trim")
            };
            let counts: Vec<_> = limiter.into_counts().collect();
            assert_eq!(counts, [(Peer::default(), count)]);
        }
    }
}
