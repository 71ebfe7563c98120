//! Decides whether a pusher may copy rejected records to its subscription's parking stream.
//!
//! A copy must not reach a reader whom the source's owner has not allowed. So the target must have
//! the same owner, and each of its readers must be able to read the source.
//!
//! The refusals name no stream and no identity. A pusher may not learn who reads a stream, and an
//! assignment may contain 1,024 of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pyramid_protocol::Grantee;
use pyramid_protocol::pb::stored::v1::Subscription;
use pyramid_state::{State, Stream, namespace};

use crate::permissions::{AccessDecision, Caller, Permission, has_account_in};

/// A set of the target's readers, with one bit for each.
type ReaderSet = u128;

/// The maximum number of identities and wildcards that may read a parking stream. With this limit,
/// one pass over the readers of a source checks it.
const PARKING_READERS_MAX: usize = ReaderSet::BITS as usize;

/// The number of parking streams that an erasure covers.
const COPY_STREAMS_MAX: usize = 100;

/// The reason why the records of a stream must not be parked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ParkingRefusal {
    #[error("the stream does not exist, or the pusher may not read it")]
    SourceNotFound,
    #[error(
        "the parking stream is not in the namespace of the rejected record's stream; choose one \
         that is"
    )]
    OtherNamespace,
    #[error(
        "the parking stream does not exist, or the pusher may not append to it; create it, with \
         the pusher's identity among its appenders"
    )]
    TargetNotFound,
    #[error("the parking stream is closed; reopen it, or choose another one")]
    TargetClosed,
    #[error(
        "the parking stream has more than {PARKING_READERS_MAX} readers; remove some, or grant \
         access to whole namespaces"
    )]
    TooManyReaders,
    #[error(
        "the parking stream has a reader that may not read the rejected record's stream; remove \
         it from the parking stream, or allow it to read both"
    )]
    ExtraReader,
}

/// Returns the refusal, if any, for each source. A source is `None` if it does not exist or the
/// caller may not read it.
pub(crate) fn refusals(
    state: &State,
    caller: &Caller,
    target: &str,
    sources: &[Option<&Stream>],
) -> Vec<Option<ParkingRefusal>> {
    let found = ParkingTarget::find(state, caller, target);
    let check = |source: Option<&Stream>| {
        let source = source.ok_or(ParkingRefusal::SourceNotFound)?;
        if namespace(source.name.as_str()) != namespace(target) {
            return Err(ParkingRefusal::OtherNamespace);
        }
        let found = found.as_ref().map_err(|refusal| *refusal)?;
        // A namespace that was created again has another owner.
        let uid = &source.object.namespace_uid;
        if !uid.is_empty() && *uid != found.stream.object.namespace_uid {
            return Err(ParkingRefusal::OtherNamespace);
        }
        let covered = if source.closed {
            0
        } else {
            found.covered_by(&source.permissions.readers)
        };
        if covered != found.readers {
            return Err(ParkingRefusal::ExtraReader);
        }
        Ok(())
    };
    sources.iter().map(|source| check(*source).err()).collect()
}

/// Returns whether the caller, a pusher of `subscription`, may take the records of `stream` for parked
/// copies.
pub(crate) fn is_parking_stream(
    state: &State,
    caller: &Caller,
    subscription: &str,
    stream: &Stream,
) -> bool {
    // Without TLS, any pusher may append to any stream.
    neighbours(state, subscription, stream.name.as_str())
        .any(|it| matches!(caller, Caller::Local) || can_park_in(it, stream))
}

/// Returns a warning if another subscription parks in the same stream as this one.
pub(crate) fn warning(state: &State, subscription: &str) -> Option<String> {
    let own = state.subscription(subscription)?;
    let stream = &own.parking.as_ref()?.stream;
    let neighbour = neighbours(state, subscription, stream).find(|it| it.name != subscription);
    let other = if let Some(neighbour) = neighbour {
        format!("subscription {}", neighbour.name)
    } else {
        // A tenant must not learn anything by naming a stream, nor cause warnings for others that way.
        let target = state.stream_by_name(&stream.parse().ok()?);
        let target = target.filter(|it| can_park_in(own, it))?;
        let mut all = state.subscriptions_parking_in(stream, "");
        all.find(|it| it.name != subscription && can_park_in(it, target))?;
        "a subscription of another namespace".to_owned()
    };
    Some(format!(
        "{other} also parks in {stream}, so delivering that stream repeats records for one of the \
         two; give each subscription its own parking stream"
    ))
}

/// A stream that may have parked copies of another stream's records.
pub(crate) struct CopyStream<'a> {
    pub(crate) stream: &'a Arc<Stream>,
    /// Whether it may also have copies of unrelated streams.
    pub(crate) is_shared: bool,
}

/// Returns the streams in which subscriptions park the records of `source`, and then those in which they
/// park the copies.
pub(crate) fn streams_with_copies<'a>(state: &'a State, source: &Stream) -> Vec<CopyStream<'a>> {
    let own = namespace(source.name.as_str());
    let target_of = |it: &'a Arc<Subscription>| {
        let name = it.parking.as_ref().map(|parking| &parking.stream);
        let name = name.filter(|name| namespace(name) == own)?;
        let target = state.stream_by_name(&name.parse().ok()?)?;
        // Any tenant can name any stream.
        (namespace(&it.name) == own || can_park_in(it, target)).then_some((it, target))
    };
    let parkers: Vec<_> = state.subscriptions("").filter_map(target_of).collect();
    let mut names = vec![source.name.as_str()];
    let mut found: Vec<CopyStream<'a>> = Vec::new();
    let mut index = 0;
    while let Some(name) = names.get(index).copied() {
        index += 1;
        let readers = parkers
            .iter()
            .filter(|it| it.0.stream_index(name).is_some());
        for &(_, stream) in readers {
            if found.len() < COPY_STREAMS_MAX && !names.contains(&stream.name.as_str()) {
                names.push(stream.name.as_str());
                found.push(CopyStream {
                    stream,
                    is_shared: false,
                });
            }
        }
    }
    let mut unshared = BTreeSet::from([source.name.as_str()]);
    for copies in &mut found {
        let stream = copies.stream;
        let own = parkers.iter().filter(|it| it.1.id == stream.id);
        let mut sources = own.flat_map(|it| &it.0.streams);
        copies.is_shared = sources.any(|it| !unshared.contains(it.as_str()));
        if !copies.is_shared {
            unshared.insert(stream.name.as_str());
        }
    }
    found
}

/// Returns the subscriptions in the namespace of `subscription` whose parking stream is `stream`.
fn neighbours<'a>(
    state: &'a State,
    subscription: &'a str,
    stream: &'a str,
) -> impl Iterator<Item = &'a Subscription> {
    let own = namespace(subscription);
    let prefix = own.and_then(|it| subscription.get(..=it.len()));
    let found = state.subscriptions_parking_in(stream, prefix.unwrap_or_default());
    found.filter(move |it| namespace(&it.name) == own)
}

/// Returns whether some pusher of a subscription may append to `target`, and has a source in the
/// namespace of `target`. The state of the sources does not count, because earlier copies must keep their
/// ids after a source is closed or its readers have changed.
fn can_park_in(subscription: &Subscription, target: &Stream) -> bool {
    let own = namespace(target.name.as_str());
    has_account_in(subscription, &target.permissions.appenders)
        && subscription.streams.iter().any(|it| namespace(it) == own)
}

/// An open stream to which the caller may append.
struct ParkingTarget<'a> {
    stream: &'a Stream,
    /// All of its readers.
    readers: ReaderSet,
    /// The readers that each entry of a permission list would cover.
    by_grantee: BTreeMap<String, ReaderSet>,
}

impl<'a> ParkingTarget<'a> {
    fn find(state: &'a State, caller: &Caller, name: &str) -> Result<Self, ParkingRefusal> {
        let stream = name
            .parse()
            .ok()
            .and_then(|name| state.stream_by_name(&name));
        let stream = stream
            .filter(|it| caller.access(Permission::Append, it) == AccessDecision::Allowed)
            .ok_or(ParkingRefusal::TargetNotFound)?;
        if stream.closed {
            return Err(ParkingRefusal::TargetClosed);
        }
        let readers: BTreeSet<_> = stream.permissions.readers.iter().collect();
        if readers.len() > PARKING_READERS_MAX {
            return Err(ParkingRefusal::TooManyReaders);
        }
        let mut target = Self {
            stream,
            readers: 0,
            by_grantee: BTreeMap::new(),
        };
        for (number, reader) in readers.into_iter().enumerate() {
            let bit: ReaderSet = 1 << number;
            target.readers |= bit;
            // A wildcard is not an identity, so only the same wildcard covers it.
            let wildcard = reader
                .parse()
                .ok()
                .and_then(|it| Grantee::service_accounts_of(&it));
            for grantee in wildcard.into_iter().chain([reader.clone()]) {
                *target.by_grantee.entry(grantee).or_default() |= bit;
            }
        }
        Ok(target)
    }

    /// Returns the readers that a permission list covers.
    fn covered_by(&self, grantees: &[String]) -> ReaderSet {
        let covered = grantees
            .iter()
            .filter_map(|grantee| self.by_grantee.get(grantee));
        covered.fold(0, |all, readers| all | readers)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1 as stored;
    use pyramid_protocol::pb::stored::v1::command::Command;
    use pyramid_protocol::pb::v1 as pb;
    use pyramid_state::ControlOutcome;
    use pyramid_state::fixture::{TestLog, create, object, set_closed};

    use super::ParkingRefusal::*;
    use super::*;

    const PUSHER: &str = "spiffe://td/ns/a/sa/pusher";
    const X: &str = "spiffe://td/ns/a/sa/x";
    const Y: &str = "spiffe://td/ns/a/sa/y";
    const ALL_OF_A: &str = "spiffe://td/ns/a/sa/*";
    const ALL_OF_B: &str = "spiffe://td/ns/b/sa/*";

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn add_stream(log: &mut TestLog, name: &str, id: u64, appenders: &[&str], readers: &[&str]) {
        let Command::CreateStream(mut command) = create(name, id) else {
            panic!("not a creation")
        };
        let appenders = texts(appenders);
        let readers = texts(readers);
        command.permissions = Some(stored::StreamPermissions {
            appenders,
            readers,
            managers: vec![],
            erasers: vec![],
        });
        assert_eq!(
            log.command(Command::CreateStream(command)),
            ControlOutcome::Created
        );
    }

    fn subscribe(log: &mut TestLog, name: &str, stream: &str, accounts: &[&str]) {
        declare(log, name, stream, accounts, None);
    }

    /// Declares a subscription that parks in `a/out`.
    fn park(log: &mut TestLog, name: &str, stream: &str, account: &str) {
        let parking = pb::Parking {
            stream: "a/out".into(),
            max_in_a_row: 1,
            after_ms: 0,
        };
        declare(log, name, stream, &[account], Some(parking));
    }

    fn declare(
        log: &mut TestLog,
        name: &str,
        stream: &str,
        accounts: &[&str],
        parking: Option<pb::Parking>,
    ) {
        let put = pb::PutSubscription {
            parking,
            name: name.into(),
            streams: texts(&[stream]),
            service_accounts: texts(accounts),
            ..Default::default()
        };
        let subscription = Some(Subscription {
            object: object(1),
            ..put.content()
        });
        let put = stored::PutSubscription {
            archived_ends: Vec::new(),
            subscription,
            expected: None,
        };
        assert_eq!(
            log.command(Command::PutSubscription(put)),
            ControlOutcome::SubscriptionPut
        );
    }

    /// Returns a log with the source `a/in` and the target `a/out`, which have these readers.
    fn with_readers(of_source: &[&str], of_target: &[&str]) -> TestLog {
        let mut log = TestLog::bootstrapped();
        add_stream(&mut log, "a/in", 1, &[], of_source);
        add_stream(&mut log, "a/out", 2, &[PUSHER], of_target);
        log
    }

    fn pusher() -> Caller {
        Caller::Authenticated {
            identity: PUSHER.parse().unwrap(),
            namespace_uid: None,
        }
    }

    fn check(log: &TestLog, caller: &Caller, target: &str) -> Option<ParkingRefusal> {
        let source = log
            .state
            .stream_by_name(&"a/in".parse().unwrap())
            .map(|it| &**it);
        refusals(&log.state, caller, target, &[source])[0]
    }

    /// Every two readers of the target are combined with every two of the source. The result must
    /// agree with the permission check of a read.
    #[test]
    fn parking_is_allowed_only_if_no_identity_gains_access() {
        let grantees = [X, Y, ALL_OF_A, ALL_OF_B];
        let identities = [X, Y, "spiffe://td/ns/a/sa/z", "spiffe://td/ns/b/sa/x"];
        let pairs: Vec<_> = grantees
            .into_iter()
            .flat_map(|first| grantees.map(|second| [first, second]))
            .collect();
        let mut allowed = 0;
        for (of_source, of_target) in pairs.iter().flat_map(|a| pairs.iter().map(move |b| (a, b))) {
            let log = with_readers(of_source, of_target);
            let reads = |identity: &str, stream: &str| {
                let identity = identity.parse().unwrap();
                let caller = Caller::Authenticated {
                    identity,
                    namespace_uid: None,
                };
                let stream = log.state.stream_by_name(&stream.parse().unwrap()).unwrap();
                caller.can_read(stream)
            };
            let leaks = identities
                .iter()
                .any(|it| reads(it, "a/out") && !reads(it, "a/in"));
            let refusal = check(&log, &pusher(), "a/out");
            assert_eq!(
                refusal,
                leaks.then_some(ExtraReader),
                "{of_source:?} {of_target:?}"
            );
            allowed += usize::from(!leaks);
        }
        assert!(allowed > 0 && allowed < pairs.len().pow(2), "{allowed}");
    }

    #[test]
    fn each_source_has_its_own_refusal() {
        let mut log = with_readers(&[X], &[X]);
        add_stream(&mut log, "a/private", 3, &[], &[]);
        add_stream(&mut log, "a/subscribed", 4, &[], &[]);
        add_stream(&mut log, "b/other", 5, &[], &[X]);
        add_stream(&mut log, "a/closed", 6, &[], &[X]);
        log.command(set_closed(6, true));
        subscribe(&mut log, "a/", "a/subscribed", &[X]);
        let sources = [
            "a/in",
            "a/private",
            "a/subscribed",
            "b/other",
            "a/closed",
            "a/none",
        ]
        .map(|name| {
            log.state
                .stream_by_name(&name.parse().unwrap())
                .map(|it| &**it)
        });
        let extra = Some(ExtraReader);
        assert_eq!(
            refusals(&log.state, &Caller::Local, "a/out", &sources),
            [
                None,
                extra,
                extra,
                Some(OtherNamespace),
                extra,
                Some(SourceNotFound)
            ]
        );
    }

    #[test]
    fn streams_without_a_namespace_share_one() {
        for (reader, expected) in [(X, None), (Y, Some(ExtraReader))] {
            let mut log = TestLog::bootstrapped();
            add_stream(&mut log, "in", 1, &[], &[X]);
            add_stream(&mut log, "out", 2, &[PUSHER], &[reader]);
            let source = log
                .state
                .stream_by_name(&"in".parse().unwrap())
                .map(|it| &**it);
            assert_eq!(
                refusals(&log.state, &pusher(), "out", &[source]),
                [expected]
            );
        }
    }

    #[test]
    fn hidden_target_looks_nonexistent() {
        let mut log = with_readers(&[], &[]);
        add_stream(&mut log, "a/hidden", 3, &[X], &[X]);
        add_stream(&mut log, "a/closed", 4, &[PUSHER], &[]);
        add_stream(&mut log, "b/hidden", 5, &[X], &[]);
        log.command(set_closed(4, true));
        let targets = [
            "a/out", "a/none", "a/hidden", "a/closed", "b/none", "b/hidden",
        ];
        let missing = Some(TargetNotFound);
        let other = Some(OtherNamespace);
        assert_eq!(
            targets.map(|target| check(&log, &pusher(), target)),
            [None, missing, missing, missing, other, other]
        );
        assert_eq!(check(&log, &Caller::Local, "a/closed"), Some(TargetClosed));
    }

    #[test]
    fn target_from_a_deleted_namespace_is_refused() {
        for (uid, expected) in [("new", None), ("old", Some(OtherNamespace))] {
            let log = with_readers(&[], &[]).recovered(|image| {
                for (stream, uid) in image.streams.iter_mut().zip(["new", uid]) {
                    stream.object.as_mut().unwrap().namespace_uid = uid.into();
                }
            });
            assert_eq!(check(&log, &pusher(), "a/out"), expected);
        }
    }

    #[test]
    fn naming_a_stream_does_not_make_its_records_copies() {
        for (name, source, account, expected) in [
            ("a/s", "a/in", PUSHER, [true, true]),
            ("a/s", "a/in", ALL_OF_A, [true, true]),
            ("a/s", "a/in", X, [false, true]),
            ("a/s", "b/in", PUSHER, [false, true]),
            ("ab/s", "a/in", PUSHER, [false, false]),
        ] {
            let mut log = with_readers(&[], &[]);
            park(&mut log, name, source, account);
            let target = log.state.stream_by_name(&"a/out".parse().unwrap()).unwrap();
            let found = [pusher(), Caller::Local]
                .map(|caller| is_parking_stream(&log.state, &caller, "a/reader", target));
            assert_eq!(found, expected, "{name} {source} {account}");
        }
    }

    #[test]
    fn other_namespace_is_warned_of_but_not_named() {
        let mut log = TestLog::bootstrapped();
        add_stream(&mut log, "a/out", 2, &[ALL_OF_A, ALL_OF_B], &[]);
        let warnings = |log: &TestLog| {
            let who = |text: String| {
                text.split_once(" also parks in a/out")
                    .unwrap()
                    .0
                    .to_owned()
            };
            ["a/s", "b/s", "c/s"].map(|it| warning(&log.state, it).map(who).unwrap_or_default())
        };
        park(&mut log, "a/s", "a/in", X);
        park(&mut log, "c/s", "a/in", "spiffe://td/ns/c/sa/*");
        assert_eq!(warnings(&log), [""; 3]);
        park(&mut log, "b/s", "a/in", ALL_OF_B);
        let foreign = "a subscription of another namespace";
        assert_eq!(warnings(&log), [foreign, foreign, ""]);
        park(&mut log, "a/t", "a/in", X);
        assert_eq!(warnings(&log), ["subscription a/t", foreign, ""]);
    }

    #[test]
    fn readers_of_the_target_are_limited() {
        let readers: Vec<_> = (0..PARKING_READERS_MAX)
            .map(|it| format!("{X}{it:03}"))
            .collect();
        let readers: Vec<_> = readers.iter().map(String::as_str).collect();
        let but_last = with_readers(&readers[..PARKING_READERS_MAX - 1], &readers);
        assert_eq!(check(&but_last, &pusher(), "a/out"), Some(ExtraReader));
        let mut log = with_readers(&[ALL_OF_A], &readers);
        subscribe(&mut log, "a/s", "a/out", &[Y]);
        assert_eq!(check(&log, &pusher(), "a/out"), None);
        let log = with_readers(&[ALL_OF_A], &[readers, vec![Y]].concat());
        assert_eq!(check(&log, &pusher(), "a/out"), Some(TooManyReaders));
    }
}
