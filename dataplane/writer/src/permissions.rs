//! Authorization. Every decision is a pure function of the caller and one stream or subscription.
//!
//! Permissions are part of the replicated state. Only the leader serves, and it applies a change
//! before acknowledging it. Streaming calls recheck their permission when
//! [`View::configuration`](pyramid_state::view::View::configuration) changes, rather than for every
//! record.
//!
//! A caller without any permission on a stream gets the same response as if the stream did not
//! exist. Permissions are therefore checked before anything else about a stream, such as its id,
//! its offsets or whether it is closed.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pyramid_protocol::pb::stored::v1::{ObjectRef, Subscription};
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{MissingPermission, Reason, Refusal};
use pyramid_protocol::{Grantee, OperatorTerm, SpiffeId};
use pyramid_runtime::net::Peer;
use pyramid_state::{Stream, Tenant};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

/// The owner of producers that are created without TLS. It is not a valid SPIFFE id, so it cannot
/// collide with one.
const LOCAL_IDENTITY: &str = "local";

/// The client of a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caller {
    /// A loopback connection without TLS, which has all permissions.
    Local,
    /// A client with a certificate.
    Authenticated {
        /// The identity in the certificate.
        identity: SpiffeId,
        /// The uid of the client's namespace, if the certificate contains one.
        namespace_uid: Option<Arc<str>>,
    },
}

/// An operation that a caller may be allowed to perform on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Allows appending, with or without a producer.
    Append,
    /// Allows reading records, also for a subscription, and conditions on their keys.
    Read,
    /// Allows trimming and sealing, and changing producers and cursors.
    Manage,
    /// Allows erasing, and listing the receipts. It is separate, because only an erasure has no undo.
    Erase,
}

/// The result of a permission check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessDecision {
    /// The caller has the permission.
    Allowed,
    /// The caller lacks the permission but has another one, so it may know that the stream exists.
    Denied,
    /// The caller has no permission on the stream, which must appear not to exist.
    Hidden,
}

const PERMISSIONS: [Permission; 4] = [
    Permission::Append,
    Permission::Read,
    Permission::Manage,
    Permission::Erase,
];

impl Caller {
    /// Returns the caller of a request.
    ///
    /// # Errors
    ///
    /// Fails if the connection has no peer information, so that nothing is allowed.
    pub(crate) fn of<T>(request: &Request<T>) -> Result<Self, Refusal> {
        match request.extensions().get::<Peer>() {
            Some(Peer {
                identity: Some(identity),
                namespace_uid,
                ..
            }) => {
                let identity = identity.clone();
                let namespace_uid = namespace_uid.clone();
                Ok(Self::Authenticated {
                    identity,
                    namespace_uid,
                })
            }
            Some(Peer { identity: None, .. }) => Ok(Self::Local),
            None => Err(Refusal::new(
                Reason::Internal,
                "the connection has no peer information",
            )),
        }
    }

    /// Returns the identity under which this caller's producers are stored.
    #[must_use]
    pub fn identity(&self) -> &str {
        match self {
            Self::Local => LOCAL_IDENTITY,
            Self::Authenticated { identity, .. } => identity.as_str(),
        }
    }

    /// Returns the party whose share of the Writer this caller uses.
    pub(crate) fn tenant(&self) -> Tenant {
        match self {
            Self::Local => Tenant::local(),
            Self::Authenticated { identity, .. } => Tenant::of_identity(Some(identity)),
        }
    }

    /// Checks one permission on a stream.
    #[must_use]
    pub fn access(&self, permission: Permission, stream: &Stream) -> AccessDecision {
        if self.has_permission(permission, stream) {
            AccessDecision::Allowed
        } else if self.can_see(stream) {
            AccessDecision::Denied
        } else {
            AccessDecision::Hidden
        }
    }

    /// Returns whether the caller has any permission on the stream.
    #[must_use]
    pub fn can_see(&self, stream: &Stream) -> bool {
        PERMISSIONS
            .into_iter()
            .any(|permission| self.has_permission(permission, stream))
    }

    /// Returns whether the caller is one of the stream's readers.
    #[must_use]
    pub fn can_read(&self, stream: &Stream) -> bool {
        self.has_permission(Permission::Read, stream)
    }

    /// Returns whether the caller may report on an outbox of the stream. In the stream's own namespace,
    /// that needs no permission, because a missing permission is what the caller may have to report.
    pub(crate) fn can_report_outbox(&self, stream: &Stream) -> bool {
        self.has_permission(Permission::Append, stream) || self.is_of_namespace(stream)
    }

    /// Returns whether the caller may pause the outboxes of the stream. An appender must not stop those
    /// of the stream's own namespace, or of another guest.
    pub(crate) fn can_pause_outboxes(&self, stream: &Stream) -> bool {
        let tenant = self.tenant();
        let mut appenders = stream.permissions.appenders.iter();
        self.has_permission(Permission::Manage, stream)
            || (self.has_permission(Permission::Append, stream)
                && (self.is_of_namespace(stream)
                    || appenders.all(|it| Tenant::of_grantee(it) == tenant)))
    }

    pub(crate) fn is_of_namespace(&self, stream: &Stream) -> bool {
        let name = stream.name.as_str();
        self.tenant() == Tenant::of_object(name)
            && !stream.closed
            && !self.is_from_deleted_namespace(name, &stream.object)
    }

    /// Returns whether the caller may attach to the subscription. That grants nothing on its streams.
    #[must_use]
    pub fn can_attach(&self, subscription: &Subscription) -> bool {
        match self {
            Self::Local => true,
            Self::Authenticated { identity, .. } => {
                let object = subscription.object.as_ref();
                let is_from_deleted_namespace =
                    object.is_some_and(|it| self.is_from_deleted_namespace(&subscription.name, it));
                let accounts = &subscription.service_accounts;
                !is_from_deleted_namespace
                    && accounts.iter().any(|text| Grantee::covers(text, identity))
            }
        }
    }

    /// Returns whether the caller's namespace was deleted and recreated, as shown by a different
    /// namespace uid in `object`, whose name is `namespace/name`. A certificate outlives its
    /// namespace by up to a day, and must not grant access to the new owner's data.
    fn is_from_deleted_namespace(&self, name: &str, object: &ObjectRef) -> bool {
        let Self::Authenticated {
            identity,
            namespace_uid: Some(uid),
        } = self
        else {
            return false;
        };
        let namespace = name.split_once('/').map(|(namespace, _)| namespace);
        namespace.is_some()
            && namespace == identity.service_account_namespace()
            && !object.namespace_uid.is_empty()
            && object.namespace_uid != **uid
    }

    /// Returns whether the caller may use a producer that belongs to this identity. Local callers
    /// may use any producer.
    #[must_use]
    pub fn owns(&self, owner: &str) -> bool {
        match self {
            Self::Local => true,
            Self::Authenticated { identity, .. } => identity.as_str() == owner,
        }
    }

    fn has_permission(&self, permission: Permission, stream: &Stream) -> bool {
        let identity = match self {
            Self::Local => return true,
            Self::Authenticated { identity, .. } => identity,
        };
        // The object that granted the permissions of a closed stream is gone. The listed identities
        // may now belong to a new namespace with the same name.
        if stream.closed || self.is_from_deleted_namespace(stream.name.as_str(), &stream.object) {
            return false;
        }
        let is_in = |list: &[String]| list.iter().any(|text| Grantee::covers(text, identity));
        match permission {
            Permission::Append => is_in(&stream.permissions.appenders),
            Permission::Read => is_in(&stream.permissions.readers),
            Permission::Manage => is_in(&stream.permissions.managers),
            Permission::Erase => is_in(&stream.permissions.erasers),
        }
    }

    /// Returns the refusal for a stream that does not exist or is hidden from the caller.
    #[must_use]
    pub fn stream_not_found(&self, name: &str) -> Refusal {
        let message = match self {
            Self::Local => format!("stream {name:?} does not exist"),
            Self::Authenticated { identity, .. } => {
                format!("stream {name:?} does not exist, or {identity} has no permission on it")
            }
        };
        Refusal::new(Reason::NotFound, message)
    }

    /// Returns the refusal for a subscription that does not exist or is hidden from the caller.
    #[must_use]
    pub fn subscription_not_found(&self, name: &str) -> Refusal {
        let message = match self {
            Self::Local => format!("there is no subscription {name:?}; declare it first"),
            Self::Authenticated { identity, .. } => format!(
                "there is no subscription {name:?} that {identity} may attach to; declare it with \
                 this identity in its service accounts"
            ),
        };
        Refusal::new(Reason::NotFound, message)
    }

    /// Requires a permission on a stream.
    ///
    /// # Errors
    ///
    /// Returns the refusal for the client if the permission is missing.
    pub fn check(&self, permission: Permission, stream: &Stream) -> Result<(), Refusal> {
        match self.access(permission, stream) {
            AccessDecision::Allowed => Ok(()),
            AccessDecision::Denied => {
                let identity = self.identity();
                let name = stream.name.as_str();
                let message =
                    format!("{identity} lacks the {permission} permission on stream {name:?}");
                let missing = Detail::MissingPermission(Box::new(MissingPermission {
                    identity: identity.to_string(),
                    permission: permission.to_string(),
                }));
                Err(Refusal::new(Reason::Denied, message).with_detail(missing))
            }
            AccessDecision::Hidden => Err(self.stream_not_found(stream.name.as_str())),
        }
    }
}

/// Returns whether the subscription's owner may see the stream's offsets: it owns the stream too, or
/// one of the subscription's identities may read it. Only an administrator can declare a
/// subscription without a namespace.
pub(crate) fn subscription_may_see(subscription: &Subscription, stream: &Stream) -> bool {
    let Some((namespace, _)) = subscription.name.split_once('/') else {
        return true;
    };
    if stream.closed {
        return false;
    }
    if stream
        .name
        .as_str()
        .split_once('/')
        .is_some_and(|(own, _)| own == namespace)
    {
        let uid = subscription
            .object
            .as_ref()
            .map_or("", |object| &object.namespace_uid);
        let stream_uid = &stream.object.namespace_uid;
        return uid.is_empty() || stream_uid.is_empty() || uid == stream_uid;
    }
    has_account_in(subscription, &stream.permissions.readers)
}

/// Returns whether a permission list covers one of the identities that may attach to a subscription.
pub(crate) fn has_account_in(subscription: &Subscription, grantees: &[String]) -> bool {
    // The accounts are sorted, and a wildcard only stands for the last segment.
    let accounts = &subscription.service_accounts;
    grantees
        .iter()
        .any(|grantee| match grantee.rsplit_once('/') {
            Some((parent, "*")) => {
                let prefix = format!("{parent}/");
                let first = accounts.get(accounts.partition_point(|it| *it < prefix));
                first.is_some_and(|it| it.starts_with(&prefix))
            }
            Some((parent, _)) => [grantee, &format!("{parent}/*")]
                .into_iter()
                .any(|it| accounts.binary_search(it).is_ok()),
            None => false,
        })
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Append => "append",
            Self::Read => "read",
            Self::Manage => "manage",
            Self::Erase => "erase",
        })
    }
}

/// An interceptor that admits only the operator and local callers.
pub(crate) fn operator_only(request: Request<()>) -> Result<Request<()>, Status> {
    match Caller::of(&request)? {
        Caller::Local => Ok(request),
        Caller::Authenticated { identity, .. } if identity.is_operator() => Ok(request),
        Caller::Authenticated { identity, .. } => {
            Err(Refusal::new(Reason::Denied, format!("{identity} may not call Admin")).into())
        }
    }
}

/// Fences off deposed operators by remembering the highest operator term seen. Clones share the
/// term.
///
/// The term is not persisted. After a restart the first call sets it, and object generations still
/// protect against stale updates.
#[derive(Clone, Debug, Default)]
pub(crate) struct OperatorFence(Arc<AtomicU64>);

impl OperatorFence {
    /// Admits a call that carries the latest term or no term.
    ///
    /// # Errors
    ///
    /// Fails if the term is stale or malformed.
    pub(crate) fn check(&self, metadata: &MetadataMap) -> Result<(), Refusal> {
        let term = OperatorTerm::find(metadata)
            .map_err(|error| Refusal::new(Reason::Invalid, error.to_string()))?;
        let Some(term) = term else { return Ok(()) };
        let latest = self.0.fetch_max(term.get(), Ordering::AcqRel);
        if term.get() >= latest {
            return Ok(());
        }
        let text = format!(
            "another operator is the leader: its term is {latest}, and this call has term {term}; \
             if no other operator runs, the operator's Lease is outdated: restart this Writer"
        );
        Err(Refusal::new(Reason::StaleTerm, text))
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::LogId;
    use pyramid_protocol::pb::stored::v1 as stored;
    use pyramid_protocol::pb::stored::v1::StreamPermissions;
    use pyramid_protocol::pb::stored::v1::command::Command;
    use pyramid_state::State;
    use pyramid_state::entry::{Entry, Stamp};
    use tonic::Code;

    use super::*;

    fn call_with_term(fence: &OperatorFence, number: u64) -> Result<(), Reason> {
        let mut metadata = MetadataMap::new();
        OperatorTerm::new(number).put(&mut metadata);
        fence.check(&metadata).map_err(|refusal| refusal.reason())
    }

    #[test]
    fn stale_term_is_refused_once_a_newer_one_was_seen() {
        let fence = OperatorFence::default();
        assert_eq!(call_with_term(&fence, 5), Ok(()));
        assert_eq!(call_with_term(&fence.clone(), 5), Ok(()));
        assert_eq!(call_with_term(&fence, 6), Ok(()));
        assert_eq!(call_with_term(&fence, 5), Err(Reason::StaleTerm));
        assert_eq!(call_with_term(&fence, 6), Ok(()));
        assert_eq!(
            fence.check(&MetadataMap::new()),
            Ok(()),
            "a call without a term must pass"
        );
    }

    #[test]
    fn malformed_term_is_refused_and_has_no_effect() {
        let fence = OperatorFence::default();
        let mut metadata = MetadataMap::new();
        metadata.insert("pyramid-operator-term", "later".parse().unwrap());
        assert_eq!(
            fence.check(&metadata).map_err(|one| one.reason()),
            Err(Reason::Invalid)
        );
        assert_eq!(call_with_term(&fence, 0), Ok(()));
    }

    const WEB_IDENTITY: &str = "spiffe://td/ns/a/sa/web";

    fn all_permissions() -> StreamPermissions {
        let list = || vec![WEB_IDENTITY.to_owned()];
        StreamPermissions {
            appenders: list(),
            readers: list(),
            managers: list(),
            erasers: list(),
        }
    }

    fn authenticated(identity: &str) -> Caller {
        Caller::Authenticated {
            identity: identity.parse().unwrap(),
            namespace_uid: None,
        }
    }

    /// Returns a state with the streams `a` and `b`, these permissions on `a`, and these
    /// subscriptions.
    fn state(permissions: StreamPermissions, subscriptions: Vec<Subscription>) -> State {
        let object = || {
            Some(ObjectRef {
                uid: "u".into(),
                generation: 1,
                ..Default::default()
            })
        };
        let create = |name: &str, stream_id, permissions| {
            let wrapped = vec![0; pyramid_state::WRAPPED_KEY_LEN].into();
            Command::CreateStream(stored::CreateStream {
                object: object(),
                name: name.into(),
                stream_id,
                permissions: Some(permissions),
                wrapped_key: Some(stored::WrappedKey {
                    wrapped,
                    ..Default::default()
                }),
                ..Default::default()
            })
        };
        let cluster_id = vec![7; 16].into();
        let mut commands = vec![
            Command::Bootstrap(stored::Bootstrap {
                cluster_id,
                feature_level: 0,
            }),
            create("a", 1, permissions),
            create("b", 2, StreamPermissions::default()),
        ];
        commands.extend(subscriptions.into_iter().map(|one| {
            let subscription = Some(Subscription {
                object: object(),
                ..one
            });
            Command::PutSubscription(stored::PutSubscription {
                archived_ends: Vec::new(),
                subscription,
                expected: None,
            })
        }));
        let mut state = State::default();
        for (number, command) in (1..).zip(commands) {
            let stamp = Stamp {
                term: 1,
                number,
                time_ms: 1,
                running_ms: 1,
            };
            let applied = state.apply(
                LogId {
                    term: 1,
                    index: number,
                },
                &Entry::Control { stamp, command },
            );
            let outcome = applied.control.unwrap();
            assert!(
                !matches!(outcome, pyramid_state::ControlOutcome::Refused(_)),
                "{outcome:?}"
            );
        }
        state
    }

    fn subscription(name: &str, streams: &[&str], identities: &[&str]) -> Subscription {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        Subscription {
            name: name.into(),
            streams: texts(streams),
            service_accounts: texts(identities),
            start_from: stored::StartFrom::Earliest.into(),
            mode: stored::DeliveryMode::Broadcast.into(),
            ..Default::default()
        }
    }

    /// Returns the caller's append, read, manage and erase access to a stream.
    fn access(caller: &Caller, state: &State, stream: &str) -> [AccessDecision; 4] {
        let stream = state.stream_by_name(&stream.parse().unwrap()).unwrap();
        PERMISSIONS.map(|permission| caller.access(permission, stream))
    }

    #[test]
    fn permissions_are_independent_and_none_hides_the_stream() {
        use AccessDecision::{Allowed, Denied, Hidden};

        let list = || {
            vec![
                "spiffe://td/ns/other/sa/x".to_owned(),
                WEB_IDENTITY.to_owned(),
            ]
        };
        let permissions = |appends: bool, reads: bool, manages: bool| StreamPermissions {
            appenders: if appends { list() } else { vec![] },
            readers: if reads { list() } else { vec![] },
            managers: if manages { list() } else { vec![] },
            erasers: vec![],
        };
        let with = |permissions| {
            access(
                &authenticated(WEB_IDENTITY),
                &state(permissions, vec![]),
                "a",
            )
        };
        assert_eq!(with(permissions(false, false, false)), [Hidden; 4]);
        assert_eq!(
            with(permissions(true, false, false)),
            [Allowed, Denied, Denied, Denied]
        );
        assert_eq!(
            with(permissions(false, true, false)),
            [Denied, Allowed, Denied, Denied]
        );
        assert_eq!(
            with(permissions(false, false, true)),
            [Denied, Denied, Allowed, Denied]
        );
        let only_erasers = StreamPermissions {
            erasers: list(),
            ..Default::default()
        };
        assert_eq!(with(only_erasers), [Denied, Denied, Denied, Allowed]);
        let all = state(permissions(true, true, true), vec![]);
        assert_eq!(
            access(&authenticated(WEB_IDENTITY), &all, "b"),
            [Hidden; 4],
            "another stream"
        );
        for other in [
            "spiffe://td/ns/a/sa/webb",
            "spiffe://td/ns/a/sa/we",
            "spiffe://td/operator",
        ] {
            assert_eq!(
                access(&authenticated(other), &all, "a"),
                [Hidden; 4],
                "{other}"
            );
        }
        assert_eq!(
            access(
                &Caller::Local,
                &state(permissions(false, false, false), vec![]),
                "a"
            ),
            [Allowed; 4]
        );
    }

    #[test]
    fn subscription_grants_nothing_on_its_streams() {
        use AccessDecision::Hidden;

        let other = "spiffe://td/ns/a/sa/other";
        let subscriptions = vec![
            subscription("s", &["a"], &[WEB_IDENTITY]),
            subscription("t", &["b"], &[other]),
        ];
        let state = state(StreamPermissions::default(), subscriptions);
        assert_eq!(
            access(&authenticated(WEB_IDENTITY), &state, "a"),
            [Hidden; 4]
        );
        assert_eq!(
            access(&authenticated(WEB_IDENTITY), &state, "b"),
            [Hidden; 4]
        );
        let attaches =
            |caller: &Caller, name: &str| caller.can_attach(state.subscription(name).unwrap());
        assert_eq!(
            (
                attaches(&authenticated(WEB_IDENTITY), "s"),
                attaches(&authenticated(WEB_IDENTITY), "t")
            ),
            (true, false)
        );
        assert_eq!(
            (
                attaches(&authenticated(other), "s"),
                attaches(&authenticated(other), "t")
            ),
            (false, true)
        );
        assert!(attaches(&Caller::Local, "s"));
    }

    #[test]
    fn wildcard_covers_all_service_accounts_of_a_namespace() {
        use AccessDecision::{Allowed, Denied, Hidden};

        let every = || vec!["spiffe://td/ns/a/sa/*".to_owned()];
        let permissions = StreamPermissions {
            appenders: every(),
            readers: every(),
            ..Default::default()
        };
        let subscriptions = vec![subscription("s", &["b"], &["spiffe://td/ns/a/sa/*"])];
        let state = state(permissions, subscriptions);
        let can_attach =
            |caller: &str| authenticated(caller).can_attach(state.subscription("s").unwrap());
        for inside in [WEB_IDENTITY, "spiffe://td/ns/a/sa/other"] {
            assert_eq!(
                access(&authenticated(inside), &state, "a"),
                [Allowed, Allowed, Denied, Denied],
                "{inside}"
            );
            assert_eq!(
                access(&authenticated(inside), &state, "b"),
                [Hidden; 4],
                "{inside}"
            );
            assert!(can_attach(inside), "{inside}");
        }
        for outside in [
            "spiffe://td/ns/aa/sa/web",
            "spiffe://te/ns/a/sa/web",
            "spiffe://td/ns/a/sa/web/x",
            "spiffe://td/ns/a/writer/web",
            "spiffe://td/operator",
        ] {
            assert_eq!(
                access(&authenticated(outside), &state, "a"),
                [Hidden; 4],
                "{outside}"
            );
            assert_eq!(
                access(&authenticated(outside), &state, "b"),
                [Hidden; 4],
                "{outside}"
            );
            assert!(!can_attach(outside), "{outside}");
        }
    }

    #[test]
    fn closed_stream_is_hidden_from_every_identity() {
        let permissions = all_permissions();
        let mut state = state(
            permissions,
            vec![subscription("s", &["a"], &[WEB_IDENTITY])],
        );
        assert_eq!(
            access(&authenticated(WEB_IDENTITY), &state, "a"),
            [AccessDecision::Allowed; 4]
        );
        let number = state.last_number(1) + 1;
        let stamp = Stamp {
            term: 1,
            number,
            time_ms: 1,
            running_ms: 1,
        };
        let command = Command::SetClosed(stored::SetClosed {
            stream_id: 1,
            closed: true,
            for_good: false,
        });
        state.apply(
            LogId {
                term: 1,
                index: number,
            },
            &Entry::Control { stamp, command },
        );
        assert_eq!(
            access(&authenticated(WEB_IDENTITY), &state, "a"),
            [AccessDecision::Hidden; 4]
        );
        assert_eq!(
            access(&Caller::Local, &state, "a"),
            [AccessDecision::Allowed; 4]
        );
    }

    #[test]
    fn old_certificate_has_no_access_to_a_recreated_namespace() {
        let permissions = all_permissions();
        let state = state(
            permissions,
            vec![subscription("a/s", &["a"], &[WEB_IDENTITY])],
        );
        let object = |namespace_uid: &str| ObjectRef {
            namespace_uid: namespace_uid.into(),
            ..ObjectRef::default()
        };
        let access = |certificate: Option<&str>, declared: &str, name: &str| {
            let namespace_uid = certificate.map(Arc::from);
            let caller = Caller::Authenticated {
                identity: WEB_IDENTITY.parse().unwrap(),
                namespace_uid,
            };
            let mut stream = Stream::clone(state.stream_by_name(&"a".parse().unwrap()).unwrap());
            stream.name = name.parse().unwrap();
            stream.object = object(declared);
            let mut subscription = Subscription::clone(state.subscription("a/s").unwrap());
            subscription.name = name.into();
            subscription.object = Some(object(declared));
            let access = PERMISSIONS.map(|permission| caller.access(permission, &stream));
            assert!(access.iter().all(|one| *one == access[0]), "{access:?}");
            assert_eq!(
                caller.can_attach(&subscription),
                access[0] == AccessDecision::Allowed
            );
            access[0]
        };
        assert_eq!(
            access(Some("old"), "new", "a/orders"),
            AccessDecision::Hidden
        );
        assert_eq!(
            access(Some("new"), "new", "a/orders"),
            AccessDecision::Allowed
        );
        // Without Kubernetes there are no namespace uids.
        assert_eq!(access(None, "new", "a/orders"), AccessDecision::Allowed);
        assert_eq!(access(Some("old"), "", "a/orders"), AccessDecision::Allowed);
        // A grant from another namespace is by name, so the uid is not compared.
        assert_eq!(
            access(Some("old"), "new", "b/orders"),
            AccessDecision::Allowed
        );
    }

    #[test]
    fn refusal_names_the_caller_and_the_missing_permission() {
        let permissions = StreamPermissions {
            readers: vec![WEB_IDENTITY.into()],
            ..Default::default()
        };
        let state = state(permissions, vec![]);
        let a = state.stream_by_name(&"a".parse().unwrap()).unwrap();
        let denied = authenticated(WEB_IDENTITY)
            .check(Permission::Append, a)
            .unwrap_err();
        let text = "spiffe://td/ns/a/sa/web lacks the append permission on stream \"a\"";
        let missing = Detail::MissingPermission(Box::new(MissingPermission {
            identity: WEB_IDENTITY.to_owned(),
            permission: "append".to_owned(),
        }));
        let expected = Refusal::new(Reason::Denied, text).with_detail(missing);
        assert_eq!(denied, expected);
        let b = state.stream_by_name(&"b".parse().unwrap()).unwrap();
        let hidden = authenticated(WEB_IDENTITY)
            .check(Permission::Append, b)
            .unwrap_err();
        assert_eq!(hidden, authenticated(WEB_IDENTITY).stream_not_found("b"));
        assert!(
            hidden
                .message
                .contains("or spiffe://td/ns/a/sa/web has no permission on it")
        );
        assert_eq!(
            authenticated(WEB_IDENTITY).check(Permission::Read, a),
            Ok(())
        );
    }

    #[test]
    fn admin_admits_only_the_operator_and_local_callers() {
        let call = |peer: Option<Peer>| {
            let mut request = Request::new(());
            peer.map(|peer| request.extensions_mut().insert(peer));
            operator_only(request)
                .map(drop)
                .map_err(|status| status.code())
        };
        let peer = |identity: &str| {
            Some(Peer {
                identity: Some(identity.parse().unwrap()),
                ..Peer::default()
            })
        };
        assert_eq!(call(peer("spiffe://td/operator")), Ok(()));
        assert_eq!(call(Some(Peer::default())), Ok(()));
        for other in [
            WEB_IDENTITY,
            "spiffe://td/ns/a/writer/operator",
            "spiffe://td/operator/x",
            "spiffe://td/x/operator",
        ] {
            assert_eq!(call(peer(other)), Err(Code::PermissionDenied), "{other}");
        }
        assert_eq!(
            call(None),
            Err(Code::Internal),
            "a call without a peer must fail"
        );
    }

    #[test]
    fn producer_belongs_to_its_creator() {
        assert!(authenticated(WEB_IDENTITY).owns(authenticated(WEB_IDENTITY).identity()));
        assert!(!authenticated(WEB_IDENTITY).owns(Caller::Local.identity()));
        assert!(!authenticated(WEB_IDENTITY).owns("spiffe://td/ns/a/sa/web2"));
        assert!(Caller::Local.owns(WEB_IDENTITY));
    }
}
