//! The pure function that computes the next step and the status of a Subscription.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use pyramid_crds::Subscription;
use pyramid_crds::condition::ConditionStatus::{False, True, Unknown};
use pyramid_crds::condition::{find, reasons, types};
use pyramid_crds::stream::ANY_ACCOUNT;
use pyramid_crds::subscription::{DeliveryMode, Guarantee, StartPosition, State};
use pyramid_protocol::pb::v1 as pb;

use super::rejected;
use crate::controllers::bootstrap::missing_entry_condition;
use crate::controllers::cache::declarations::DesiredState;
use crate::controllers::cache::writers::{WriterName, WriterTarget};
use crate::controllers::reconcile_loop::{
    DeclarationLookup, OUTAGE_REASONS, failure_condition, summarize_conditions, true_in_generation,
};
use crate::controllers::resolve::{StreamResolution, resolved_refs, size_error};
use crate::controllers::stream::declaration::identity;
use crate::status::DesiredCondition;

/// The inputs of [`decide`].
pub(super) struct SubscriptionObservation<'a> {
    pub(super) subscription: &'a Subscription,
    /// The UID of the Subscription's namespace, or empty if it is not known yet.
    pub(super) namespace_uid: &'a str,
    pub(super) resolution: &'a StreamResolution,
    /// The result of [`choose_writer`], if that Writer has been bootstrapped.
    pub(super) writer: Option<&'a WriterTarget>,
    /// Other Writers that still hold this Subscription because of Streams that it used to have.
    pub(super) former_writers: &'a [WriterTarget],
    pub(super) trust_domain: &'a str,
    pub(super) lookup: &'a DeclarationLookup,
    /// The streams of the declaration in `writer`, once they have been fetched.
    pub(super) declared_streams: Option<&'a [String]>,
    /// Whether the namespace's `pyramid-bootstrap` has an up-to-date entry for the Subscription.
    pub(super) is_in_bootstrap: bool,
    /// Whether `pyramid-bootstrap` had to omit entries.
    pub(super) is_bootstrap_full: bool,
}

/// The next action of the controller.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum SubscriptionAction {
    /// Wait for a change.
    Idle,
    /// Retry with backoff.
    Retry,
    /// Look up the Writer's current declaration.
    LookUp(WriterTarget),
    /// Fetch the streams of the Writer's current declaration.
    FetchStreams(WriterTarget),
    /// Declare the subscription in the Writer.
    Put {
        writer: WriterTarget,
        put: Box<pb::PutSubscription>,
        is_drift: bool,
    },
    /// Delete the subscription from a Writer that no longer holds any of its Streams.
    Remove(WriterTarget),
}

/// A step and the corresponding status.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SubscriptionDecision {
    pub(super) step: SubscriptionAction,
    pub(super) stream_count: usize,
    /// All conditions except `Delivering` and `CaughtUp`.
    pub(super) desired: Vec<DesiredCondition>,
}

/// Returns the Writer that should hold the Subscription, given the `holders` that do.
///
/// A Subscription that no Writer serves leaves its Writer, unless that Writer stores its starts. It is
/// then declared without streams, because a new declaration would start at the later ends.
pub(super) fn choose_writer<'a>(
    subscription: &Subscription,
    resolution: &'a StreamResolution,
    holders: &[&'a WriterTarget],
) -> Option<&'a WriterName> {
    let holder = holders.first().filter(|_| has_starts(subscription));
    let serving = resolution.serving_writer(holders);
    serving.or(holder.map(|it| &it.name))
}

fn has_starts(subscription: &Subscription) -> bool {
    let spec = &subscription.spec;
    spec.start_from.position == StartPosition::Latest
        && spec.delivery.mode == DeliveryMode::Exclusive
}

pub(super) fn decide(state: &SubscriptionObservation<'_>) -> SubscriptionDecision {
    let stream_count = state.resolution.streams.len();
    let decision = |step, desired| SubscriptionDecision {
        step,
        stream_count,
        desired,
    };
    let size_error = size_error(state.subscription, state.resolution);
    let resolved = resolved_refs(state.subscription, state.resolution);
    let outcome = |step, status, reason, text: String| {
        let programmed = DesiredCondition::new(types::PROGRAMMED, status, reason, text);
        decision(step, conditions(state, resolved.clone(), programmed))
    };
    let pending = |step, text: &str| outcome(step, Unknown, reasons::PENDING, text.to_owned());
    let not_ready = |text| {
        outcome(
            SubscriptionAction::Idle,
            False,
            reasons::STREAM_NOT_READY,
            text,
        )
    };
    if state.resolution.is_ambiguous() || size_error.is_some() {
        return pending(
            SubscriptionAction::Idle,
            "The Streams could not be resolved",
        );
    }
    if let Some(former) = state.former_writers.first() {
        let text = format!("Removing the Subscription from Writer {}", former.name);
        return match state.lookup {
            DeclarationLookup::Failed(error) => {
                let (status, reason, text) = failure_condition(error);
                outcome(SubscriptionAction::Retry, status, reason, text)
            }
            DeclarationLookup::Pending | DeclarationLookup::Done(_) => {
                pending(SubscriptionAction::Remove(former.clone()), &text)
            }
        };
    }
    let without_streams = || {
        if state.resolution.streams.is_empty() {
            pending(SubscriptionAction::Idle, "The Subscription has no Streams")
        } else {
            let text = "The Streams are not bound to a Writer yet";
            not_ready(text.to_owned())
        }
    };
    let chosen = state.writer.map(|it| &it.name);
    let Some(name) = chosen.or(state.resolution.writer()) else {
        return without_streams();
    };
    let Some(bootstrapped) = state.writer else {
        let text = format!("Writer {name} is not ready yet");
        return not_ready(text);
    };
    let put = match put_request(state, name) {
        Ok(put) => put,
        Err(text) => {
            return outcome(SubscriptionAction::Idle, False, reasons::INVALID_SPEC, text);
        }
    };
    let known = match state.lookup {
        DeclarationLookup::Pending => {
            let text = format!("Querying Writer {name}");
            return pending(SubscriptionAction::LookUp(bootstrapped.clone()), &text);
        }
        DeclarationLookup::Failed(error) => {
            let (status, reason, text) = failure_condition(error);
            return outcome(SubscriptionAction::Retry, status, reason, text);
        }
        DeclarationLookup::Done(known) => known,
    };
    let may_keep_streams = known.declared.is_some() && !state.resolution.unlocated().is_empty();
    if may_keep_streams && state.declared_streams.is_none() {
        let text = format!("Querying Writer {name}");
        return pending(
            SubscriptionAction::FetchStreams(bootstrapped.clone()),
            &text,
        );
    }
    if put.streams.is_empty() && !has_starts(state.subscription) {
        let text = format!("Removing the Subscription from Writer {name}");
        return pending(SubscriptionAction::Remove(bootstrapped.clone()), &text);
    }
    let wanted = DesiredState::subscription(&put);
    if !known
        .declared
        .as_ref()
        .is_some_and(|declared| declared.matches(&wanted))
    {
        let is_drift = known.last_sent.as_ref() == Some(&wanted);
        let text = format!("Configuring Writer {name}");
        return pending(
            SubscriptionAction::Put {
                writer: bootstrapped.clone(),
                put: Box::new(put),
                is_drift,
            },
            &text,
        );
    }
    if put.streams.is_empty() {
        return without_streams();
    }
    let waits = state
        .resolution
        .streams
        .iter()
        .find(|(_, stream)| !stream.is_programmed);
    if let Some(((namespace, name), _)) = waits {
        let text = format!("Stream {namespace}/{name} is not programmed yet");
        return not_ready(text);
    }
    let text = format!("Configured in Writer {name}");
    outcome(SubscriptionAction::Idle, True, reasons::AS_EXPECTED, text)
}

/// Builds the request that declares the subscription with the Streams that are already bound, and
/// with the [unlocated](StreamResolution::unlocated) ones that the Writer already lists.
fn put_request(
    state: &SubscriptionObservation<'_>,
    writer: &WriterName,
) -> Result<pb::PutSubscription, String> {
    let subscription = state.subscription;
    let spec = &subscription.spec;
    let namespace = subscription.namespace().unwrap_or_default();
    let any = [ANY_ACCOUNT.to_owned()];
    let mut service_accounts = Vec::new();
    for account in spec.service_accounts.as_deref().unwrap_or(&any) {
        let identity = identity(state.trust_domain, &namespace, account)
            .ok_or_else(|| format!("spec.serviceAccounts has an invalid name {account:?}"))?;
        service_accounts.push(identity);
    }
    service_accounts.sort_unstable();
    service_accounts.dedup();
    let bound = state
        .resolution
        .streams
        .iter()
        .filter(|(_, stream)| stream.writer.as_ref() == Some(writer));
    let mut streams: Vec<String> = bound
        .map(|((namespace, name), _)| format!("{namespace}/{name}"))
        .collect();
    let mut unlocated = state.resolution.unlocated();
    let declared = state.declared_streams.unwrap_or_default();
    streams.extend(declared.iter().filter_map(|name| unlocated.take(name)));
    streams.sort_unstable();
    let start_from = match spec.start_from.position {
        StartPosition::Earliest => pb::StartFrom::Earliest,
        StartPosition::Latest => pb::StartFrom::Latest,
    };
    let mode = match spec.delivery.mode {
        DeliveryMode::Broadcast => pb::DeliveryMode::Broadcast,
        DeliveryMode::Exclusive => pb::DeliveryMode::Exclusive,
    };
    let generation = subscription
        .metadata
        .generation
        .and_then(|generation| u64::try_from(generation).ok());
    let push_timeout_seconds =
        u32::try_from(spec.delivery.push_timeout_seconds).unwrap_or_default();
    let skips = rejected::skips(subscription, &streams)?;
    let parking = rejected::parking(subscription, &streams);
    Ok(pb::PutSubscription {
        object: Some(pb::ObjectRef {
            uid: subscription.uid().unwrap_or_default(),
            generation: generation.unwrap_or_default(),
            namespace_uid: state.namespace_uid.to_owned(),
        }),
        name: format!("{namespace}/{}", subscription.name_any()),
        streams,
        start_from: start_from.into(),
        paused: is_paused(subscription),
        mode: mode.into(),
        archived_only: spec.delivery.archived_only,
        at_least_once: spec.delivery.guarantee == Guarantee::AtLeastOnce,
        push_timeout_ms: push_timeout_seconds.saturating_mul(1_000),
        service_accounts,
        skips,
        retry_token: rejected::retry_token(subscription),
        parking,
        expected: None,
        shards: u32::try_from(spec.delivery.shards)
            .ok()
            .filter(|it| *it > 1)
            .unwrap_or(0),
    })
}

fn is_paused(subscription: &Subscription) -> bool {
    match subscription.spec.state {
        State::Active => false,
        State::Paused => true,
    }
}

/// Deployment tools wait for `Ready`, so a change of another object must not withdraw it. A
/// generation that was ready therefore stays ready, whatever happens to its Streams.
fn conditions(
    state: &SubscriptionObservation<'_>,
    resolved: DesiredCondition,
    programmed: DesiredCondition,
) -> Vec<DesiredCondition> {
    let subscription = state.subscription;
    let status = subscription.status.as_ref();
    let previous = status.map(|it| &*it.conditions).unwrap_or_default();
    let was_ready = true_in_generation(subscription, previous, types::READY).is_some();
    let ready = if state.is_in_bootstrap || (was_ready && !state.is_bootstrap_full) {
        let text = if resolved.status == True {
            "The Writer and the pushers have this spec"
        } else {
            "This spec was applied, but its Streams have changed; see the condition ResolvedRefs"
        };
        DesiredCondition::new(types::READY, True, reasons::READY, text)
    } else {
        missing_entry_condition(state.is_bootstrap_full)
    };
    let is_tolerated = |it: &DesiredCondition| {
        if it.r#type == types::RESOLVED_REFS {
            was_ready || is_inherited(state.resolution, it, previous)
        } else {
            was_ready && OUTAGE_REASONS.contains(&it.reason)
        }
    };
    let mut all = summarize_conditions(
        subscription,
        previous,
        resolved,
        programmed,
        ready,
        is_tolerated,
    );
    all.extend(rejected::parking_condition(subscription, state.resolution));
    all
}

/// Returns whether a Stream or its grant was already lost before this generation, and did not block
/// readiness then. A pause, a skip or a new setting then blocks no release either. The message names
/// the Streams and the accounts, so a generation that adds a problem of its own has another message.
fn is_inherited(
    resolution: &StreamResolution,
    resolved: &DesiredCondition,
    previous: &[Condition],
) -> bool {
    let is_lost = !resolution.forbidden.is_empty() || !resolution.missing.is_empty();
    is_lost
        && resolved.reason != reasons::INVALID_SPEC
        && find(previous, types::RESOLVED_REFS).is_some_and(|it| it.message == resolved.message)
        && find(previous, types::READY).is_some_and(|it| it.reason != resolved.reason)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pyramid_crds::Writer;
    use serde_json::json;

    use super::*;
    use crate::controllers::cache::declarations::{Declaration, DeclarationState};
    use crate::controllers::resolve::resolve;
    use crate::controllers::resolve::tests::{StreamList, stream, subscription};
    use crate::writer_client::AdminError;

    const BOUND_SPEC: &str = "{writerRef: {name: w, namespace: a}}";
    const PROGRAMMED_STATUS: &str =
        "conditions: [{type: Programmed, status: 'True', reason: AsExpected,
    message: '', lastTransitionTime: '2030-01-01T00:00:00Z'}]";

    fn writer_target(name: &str) -> WriterTarget {
        let yaml = format!(
            "metadata: {{name: {name}, namespace: a}}
spec: {{objectStore: {{bucket: abc}}}}
status: {{clusterID: 00112233445566778899aabbccddeeff, members: [{{name: x, id: '1'}}]}}"
        );
        let writer: Writer = serde_saphyr::from_str(&yaml).unwrap();
        WriterTarget::from_writer(&writer).unwrap()
    }

    fn programmed_stream(name: &str, spec: &str) -> pyramid_crds::Stream {
        let yaml = format!(
            "metadata: {{name: {name}, namespace: shop}}\nspec: {spec}\nstatus: {{{PROGRAMMED_STATUS}}}"
        );
        serde_saphyr::from_str(&yaml).unwrap()
    }

    /// The inputs of `decide` other than the Subscription.
    struct Fixture {
        streams: StreamList,
        writer: Option<WriterTarget>,
        former_writers: Vec<WriterTarget>,
        lookup: DeclarationLookup,
        declared_streams: Option<Vec<String>>,
        is_in_bootstrap: bool,
        is_bootstrap_full: bool,
    }

    impl Fixture {
        fn new(streams: Vec<pyramid_crds::Stream>, lookup: DeclarationLookup) -> Self {
            Self {
                streams: StreamList(streams),
                writer: Some(writer_target("w")),
                former_writers: Vec::new(),
                lookup,
                declared_streams: Some(Vec::new()),
                is_in_bootstrap: true,
                is_bootstrap_full: false,
            }
        }

        fn decide(&self, subscription: &Subscription) -> SubscriptionDecision {
            decide(&SubscriptionObservation {
                subscription,
                namespace_uid: "namespace",
                resolution: &resolve(subscription, &self.streams),
                writer: self.writer.as_ref(),
                former_writers: &self.former_writers,
                trust_domain: "td",
                lookup: &self.lookup,
                declared_streams: self.declared_streams.as_deref(),
                is_in_bootstrap: self.is_in_bootstrap,
                is_bootstrap_full: self.is_bootstrap_full,
            })
        }
    }

    fn object() -> pb::ObjectRef {
        pb::ObjectRef {
            uid: "u".into(),
            generation: 4,
            namespace_uid: "namespace".into(),
        }
    }

    fn declaration() -> pb::PutSubscription {
        pb::PutSubscription {
            object: Some(object()),
            name: "shop/s".into(),
            streams: vec!["shop/bills".into(), "shop/orders".into()],
            start_from: pb::StartFrom::Latest.into(),
            paused: true,
            mode: pb::DeliveryMode::Exclusive.into(),
            push_timeout_ms: 5_000,
            archived_only: true,
            at_least_once: true,
            shards: 4,
            service_accounts: vec![
                "spiffe://td/ns/shop/sa/a".into(),
                "spiffe://td/ns/shop/sa/b".into(),
            ],
            ..pb::PutSubscription::default()
        }
    }

    fn full_subscription() -> Subscription {
        subscription(
        "{streams: [{name: orders}, {name: bills}], startFrom: {position: Latest}, state: Paused,
          delivery: {mode: Exclusive, shards: 4, pushTimeoutSeconds: 5, archivedOnly: true,
                     guarantee: AtLeastOnce},
          target: {protocol: HTTP},
          serviceAccounts: [b, a, b]}",
    )
    }

    fn two_streams() -> Vec<pyramid_crds::Stream> {
        vec![
            programmed_stream("orders", BOUND_SPEC),
            programmed_stream("bills", BOUND_SPEC),
        ]
    }

    fn declared_lookup() -> DeclarationLookup {
        let declared = DesiredState::subscription(&declaration()).to_declaration(0, None);
        DeclarationLookup::Done(DeclarationState {
            declared: Some(declared),
            last_sent: None,
        })
    }

    fn empty_lookup() -> DeclarationLookup {
        DeclarationLookup::Done(DeclarationState::default())
    }

    fn summary(decision: &SubscriptionDecision) -> Vec<(&'static str, &'static str, &'static str)> {
        decision
            .desired
            .iter()
            .map(|c| (c.r#type, c.status.as_str(), c.reason))
            .collect()
    }

    #[test]
    fn new_subscription_is_declared_and_ready() {
        let resolved = ("ResolvedRefs", "True", "AsExpected");
        let looking_up =
            Fixture::new(two_streams(), DeclarationLookup::Pending).decide(&full_subscription());
        assert_eq!(
            looking_up.step,
            SubscriptionAction::LookUp(writer_target("w"))
        );
        assert_eq!(
            summary(&looking_up),
            [
                ("Ready", "Unknown", "Pending"),
                resolved,
                ("Programmed", "Unknown", "Pending")
            ]
        );
        let absent = Fixture::new(two_streams(), empty_lookup()).decide(&full_subscription());
        let put = Box::new(declaration());
        assert_eq!(
            absent.step,
            SubscriptionAction::Put {
                writer: writer_target("w"),
                put,
                is_drift: false
            }
        );
        let mut fixture = Fixture::new(two_streams(), declared_lookup());
        let done = fixture.decide(&full_subscription());
        assert_eq!(
            (done.step, done.stream_count),
            (SubscriptionAction::Idle, 2)
        );
        assert_eq!(
            done.desired,
            [
                DesiredCondition::new(
                    "Ready",
                    True,
                    "Ready",
                    "The Writer and the pushers have this spec"
                ),
                DesiredCondition::new("ResolvedRefs", True, "AsExpected", "Resolved 2 Streams"),
                DesiredCondition::new("Programmed", True, "AsExpected", "Configured in Writer a/w"),
            ]
        );
        fixture.is_in_bootstrap = false;
        assert_eq!(
            summary(&fixture.decide(&full_subscription()))[0],
            ("Ready", "False", "Pending")
        );
        fixture.is_bootstrap_full = true;
        let when_full = fixture.decide(&full_subscription());
        assert_eq!(summary(&when_full)[0], ("Ready", "False", "ConfigMapFull"));
        assert_eq!(summary(&when_full)[3], ("Stalled", "True", "ConfigMapFull"));
    }

    #[test]
    fn programmed_generation_stays_ready_in_halt_and_outage() {
        let ready_with = |lookup, generation_before: i64| {
            let mut subscription = full_subscription();
            let generation = subscription.metadata.generation.unwrap() - generation_before;
            let status = format!(
                "conditions: [{{type: Delivering, status: 'False', reason: Halted, message: halted,
                lastTransitionTime: '2030-01-01T00:00:00Z'}}, {{type: Programmed, status: 'True',
                reason: AsExpected, message: done, observedGeneration: {generation},
                lastTransitionTime: '2030-01-01T00:00:00Z'}}]"
            );
            subscription.status = Some(serde_saphyr::from_str(&status).unwrap());
            summary(&Fixture::new(two_streams(), lookup).decide(&subscription))[0]
        };
        let outage = || {
            DeclarationLookup::Failed(AdminError::Unreachable {
                address: "w".to_owned(),
                message: "refused".to_owned(),
            })
        };
        let ready = ("Ready", "True", "Ready");
        assert_eq!(ready_with(declared_lookup(), 0), ready);
        assert_eq!(ready_with(outage(), 0), ready);
        assert_eq!(
            ready_with(outage(), 1),
            ("Ready", "Unknown", "AdminUnreachable")
        );
    }

    #[test]
    fn service_accounts_default_to_the_namespace() {
        let bare = subscription("{streams: [{name: orders}]}");
        let step = Fixture::new(two_streams(), empty_lookup())
            .decide(&bare)
            .step;
        let SubscriptionAction::Put { put, .. } = step else {
            panic!("{step:?}")
        };
        let expected = pb::PutSubscription {
            object: Some(object()),
            name: "shop/s".into(),
            streams: vec!["shop/orders".into()],
            start_from: pb::StartFrom::Earliest.into(),
            paused: false,
            mode: pb::DeliveryMode::Broadcast.into(),
            push_timeout_ms: 30_000,
            service_accounts: vec!["spiffe://td/ns/shop/sa/*".into()],
            ..pb::PutSubscription::default()
        };
        assert_eq!(*put, expected);
    }

    #[test]
    fn valid_streams_are_declared_despite_bad_refs() {
        let both = subscription("{streams: [{name: orders}, {name: none}]}");
        let missing = Fixture::new(two_streams(), empty_lookup()).decide(&both);
        assert!(matches!(missing.step, SubscriptionAction::Put { .. }));
        assert_eq!(summary(&missing)[0], ("Ready", "False", "StreamNotFound"));

        let elsewhere = stream("web", "clicks", BOUND_SPEC);
        let named = "{streams: [{name: orders}, {name: clicks, namespace: web}]}";
        let streams = [two_streams(), vec![elsewhere]].concat();
        let forbidden = Fixture::new(streams, empty_lookup()).decide(&subscription(named));
        let SubscriptionAction::Put { put, .. } = &forbidden.step else {
            panic!("{forbidden:?}")
        };
        assert_eq!(put.streams, ["shop/orders"]);
        assert!(summary(&forbidden).contains(&("Stalled", "True", "RefNotPermitted")));

        let other = programmed_stream("bills", "{writerRef: {name: v, namespace: a}}");
        let streams = vec![programmed_stream("orders", BOUND_SPEC), other];
        let several = Fixture::new(streams, empty_lookup()).decide(&full_subscription());
        assert_eq!(several.step, SubscriptionAction::Idle);
        assert!(summary(&several).contains(&("Stalled", "True", "InvalidSpec")));
        let text = &several.desired[0].message;
        assert!(text.contains("bound to multiple Writers"), "{text}");
    }

    #[test]
    fn missing_parking_target_does_not_stop_delivery() {
        let mut subscription = subscription(
            "{streams: [{name: orders}], onReject: {parkTo: {name: parked}},
              skips: [{stream: orders, streamID: 7, epoch: 0, offset: 3, reason: bad}]}",
        );
        subscription
            .annotations_mut()
            .insert("pyramid.dev/retry".into(), "token".into());
        let step = Fixture::new(two_streams(), empty_lookup())
            .decide(&subscription)
            .step;
        let SubscriptionAction::Put { put, .. } = step else {
            panic!("{step:?}")
        };
        let parking = pb::Parking {
            stream: "shop/parked".into(),
            max_in_a_row: 10,
            after_ms: 0,
        };
        assert_eq!((put.skips.len(), &*put.retry_token), (1, "token"));
        assert_eq!(put.parking, Some(parking));

        let wanted = DesiredState::subscription(&put);
        let declared = Some(wanted.to_declaration(0, None));
        let known = DeclarationState {
            declared,
            last_sent: Some(wanted),
        };
        let fixture = Fixture::new(two_streams(), DeclarationLookup::Done(known));
        let expected = [
            ("Ready", "True", "Ready"),
            ("ResolvedRefs", "True", "AsExpected"),
            ("Programmed", "True", "AsExpected"),
            ("ParkingReady", "False", "ParkingTargetInvalid"),
        ];
        assert_eq!(summary(&fixture.decide(&subscription)), expected);

        // A retry does not change the generation, but is declared, and is not drift.
        subscription
            .annotations_mut()
            .insert("pyramid.dev/retry".into(), "other".into());
        let put = Box::new(pb::PutSubscription {
            retry_token: "other".into(),
            ..*put
        });
        let expected = SubscriptionAction::Put {
            writer: writer_target("w"),
            put,
            is_drift: false,
        };
        assert_eq!(fixture.decide(&subscription).step, expected);
    }

    #[test]
    fn waits_for_unprogrammed_streams() {
        let unbound = vec![
            programmed_stream("orders", BOUND_SPEC),
            stream("shop", "bills", "{}"),
        ];
        let waiting = Fixture::new(unbound, empty_lookup()).decide(&full_subscription());
        let SubscriptionAction::Put { put, .. } = &waiting.step else {
            panic!("{waiting:?}")
        };
        assert_eq!(put.streams, ["shop/orders"]);
        let new = vec![
            programmed_stream("orders", BOUND_SPEC),
            stream("shop", "bills", BOUND_SPEC),
        ];
        let waiting = Fixture::new(new, declared_lookup()).decide(&full_subscription());
        assert_eq!(waiting.step, SubscriptionAction::Idle);
        assert_eq!(
            summary(&waiting)[2],
            ("Programmed", "False", "StreamNotReady")
        );
        let mut fixture = Fixture::new(two_streams(), DeclarationLookup::Pending);
        fixture.writer = None;
        assert_eq!(
            summary(&fixture.decide(&full_subscription()))[0],
            ("Ready", "False", "StreamNotReady")
        );
    }

    #[test]
    fn subscription_leaves_former_writers_first() {
        let mut fixture = Fixture::new(two_streams(), empty_lookup());
        fixture.former_writers = vec![writer_target("v")];
        assert_eq!(
            fixture.decide(&full_subscription()).step,
            SubscriptionAction::Remove(writer_target("v"))
        );
        let mut none = Fixture::new(Vec::new(), empty_lookup());
        none.writer = None;
        assert_eq!(
            none.decide(&full_subscription()).step,
            SubscriptionAction::Idle
        );
        none.former_writers = vec![writer_target("w")];
        assert_eq!(
            none.decide(&full_subscription()).step,
            SubscriptionAction::Remove(writer_target("w"))
        );
        let unreachable = AdminError::Unreachable {
            address: "v".into(),
            message: String::new(),
        };
        fixture.lookup = DeclarationLookup::Failed(unreachable);
        let no_response = fixture.decide(&full_subscription());
        assert_eq!(no_response.step, SubscriptionAction::Retry);
        assert_eq!(
            summary(&no_response)[0],
            ("Ready", "Unknown", "AdminUnreachable")
        );
    }

    #[test]
    fn subscription_with_starts_stays_without_streams() {
        let holder = writer_target("w");
        let chosen = |spec: &str, streams| {
            let subscription = subscription(&format!("{{streamSelector: {{}}, {spec}}}"));
            let resolution = resolve(&subscription, &StreamList(streams));
            choose_writer(&subscription, &resolution, &[&holder]).map(|it| it.name.clone())
        };
        let latest = "startFrom: {position: Latest}";
        let exclusive = "delivery: {mode: Exclusive}";
        let both = format!("{latest}, {exclusive}");
        assert_eq!(chosen(latest, Vec::new()), None);
        assert_eq!(chosen(exclusive, Vec::new()), None);
        assert_eq!(chosen(&both, Vec::new()).unwrap(), "w");
        let moved = programmed_stream("orders", "{writerRef: {name: v, namespace: a}}");
        assert_eq!(chosen(&both, vec![moved]).unwrap(), "v");

        let put = Box::new(pb::PutSubscription {
            streams: Vec::new(),
            ..declaration()
        });
        let declared = Some(DesiredState::subscription(&put).to_declaration(0, None));
        let mut fixture = Fixture::new(Vec::new(), declared_lookup());
        let expected = SubscriptionAction::Put {
            writer: holder,
            put,
            is_drift: false,
        };
        assert_eq!(fixture.decide(&full_subscription()).step, expected);
        fixture.lookup = DeclarationLookup::Done(DeclarationState {
            declared,
            last_sent: None,
        });
        let done = fixture.decide(&full_subscription());
        assert_eq!(done.step, SubscriptionAction::Idle);
        assert_eq!(
            summary(&done)[..3],
            [
                ("Ready", "False", "StreamNotFound"),
                ("ResolvedRefs", "False", "StreamNotFound"),
                ("Programmed", "Unknown", "Pending")
            ]
        );
    }

    #[test]
    fn changed_content_is_drift_only_after_a_put() {
        let put = Some(DesiredState::subscription(&declaration()));
        let DeclarationLookup::Done(known) = declared_lookup() else {
            panic!("expected a completed lookup")
        };
        let other = known.declared.map(|declared| Declaration {
            content_sha256: Bytes::from_static(b"other"),
            ..declared
        });
        for (put, expected) in [(None, false), (put, true)] {
            let lookup = DeclarationLookup::Done(DeclarationState {
                declared: other.clone(),
                last_sent: put,
            });
            let step = Fixture::new(two_streams(), lookup)
                .decide(&full_subscription())
                .step;
            assert!(
                matches!(step, SubscriptionAction::Put { is_drift, .. } if is_drift == expected),
                "{step:?}"
            );
        }
    }

    #[test]
    fn subscription_has_at_most_1024_streams() {
        let count = |count: usize| {
            let streams = (0..count)
                .map(|n| programmed_stream(&format!("s{n}"), BOUND_SPEC))
                .collect();
            let decision = Fixture::new(streams, empty_lookup())
                .decide(&subscription("{streamSelector: {matchLabels: {}}}"));
            (
                matches!(decision.step, SubscriptionAction::Put { .. }),
                summary(&decision)[1].2,
            )
        };
        assert_eq!(count(1_024), (true, "AsExpected"));
        assert_eq!(count(1_025), (false, "InvalidSpec"));
    }

    #[test]
    fn selector_that_outgrows_its_shards_is_reported() {
        let sharded = subscription("{streamSelector: {matchLabels: {}}, delivery: {shards: 64}}");
        let [fits, outgrown] = [16, 17].map(|count| {
            let streams = (0..count).map(|n| programmed_stream(&format!("s{n}"), BOUND_SPEC));
            Fixture::new(streams.collect(), empty_lookup()).decide(&sharded)
        });
        assert!(
            matches!(fits.step, SubscriptionAction::Put { .. }),
            "{fits:?}"
        );
        assert_eq!(outgrown.step, SubscriptionAction::Idle);
        let text = "The Subscription has 17 Streams, which exceeds the limit of 16 for 64 shards; \
                    split them across several Subscriptions";
        let expected = DesiredCondition::new("ResolvedRefs", False, "InvalidSpec", text);
        assert_eq!(outgrown.desired[1], expected);
    }

    #[test]
    fn missing_readers_stall_with_advice() {
        let spec = "{writerRef: {name: w, namespace: a}, readers: [{serviceAccount: a}]}";
        let streams = ["orders", "bills"].map(|name| programmed_stream(name, spec));
        let decision = Fixture::new(streams.into(), declared_lookup()).decide(&full_subscription());
        let expected = [
            ("Ready", "False", "RefNotPermitted"),
            ("ResolvedRefs", "False", "RefNotPermitted"),
            ("Programmed", "True", "AsExpected"),
            ("Stalled", "True", "RefNotPermitted"),
        ];
        assert_eq!(summary(&decision), expected);
    }

    /// Stores the conditions of a decision in the status, as the controller does.
    fn write_status(subscription: &mut Subscription, decision: &SubscriptionDecision) {
        let conditions = decision.desired.iter().map(|it| {
            json!({"type": it.r#type, "status": it.status.as_str(), "reason": it.reason,
                "message": it.message, "observedGeneration": subscription.metadata.generation,
                "lastTransitionTime": "2030-01-01T00:00:00Z"})
        });
        let status = json!({"conditions": conditions.collect::<Vec<_>>()});
        subscription.status = Some(serde_json::from_value(status).unwrap());
    }

    /// Returns `web/clicks` with these readers.
    fn clicks(readers: &str) -> Vec<pyramid_crds::Stream> {
        let spec = format!("{{writerRef: {{name: w, namespace: a}}, readers: [{readers}]}}");
        let mut stream = programmed_stream("clicks", &spec);
        stream.metadata.namespace = Some("web".into());
        vec![stream]
    }

    impl Fixture {
        /// Takes all steps of a reconciliation against a Writer that accepts them. Returns the reasons of
        /// `Ready` and `ResolvedRefs`, and whether the Subscription is stalled.
        fn reconcile(
            &mut self,
            subscription: &mut Subscription,
        ) -> (&'static str, &'static str, bool) {
            let mut stored = self.declared_streams.take().unwrap_or_default();
            let decision = loop {
                let decision = self.decide(subscription);
                match &decision.step {
                    SubscriptionAction::FetchStreams(_) => {
                        self.declared_streams = Some(stored.clone());
                    }
                    SubscriptionAction::Put { put, .. } => {
                        stored.clone_from(&put.streams);
                        self.lookup = DeclarationLookup::Done(DeclarationState {
                            declared: Some(DesiredState::subscription(put).to_declaration(0, None)),
                            last_sent: None,
                        });
                    }
                    SubscriptionAction::Remove(_) => {
                        stored.clear();
                        self.writer = None;
                    }
                    SubscriptionAction::Idle | SubscriptionAction::Retry => break decision,
                    SubscriptionAction::LookUp(_) => panic!("the lookup is done"),
                }
            };
            self.declared_streams = Some(stored);
            write_status(subscription, &decision);
            let all = summary(&decision);
            (all[0].2, all[1].2, all.iter().any(|it| it.0 == "Stalled"))
        }
    }

    const GUEST_SPEC: &str = "{streams: [{name: clicks, namespace: web}], serviceAccounts: [x]}";
    const GRANT: &str = "{namespace: shop, serviceAccount: x}";
    const HEALTHY: (&str, &str, bool) = ("Ready", "AsExpected", false);

    #[test]
    fn lost_stream_stays_declared_and_ready() {
        let own = || vec![programmed_stream("orders", BOUND_SPEC)];
        let named = "{streams: [{name: orders}]}";
        let unbound = vec![stream("shop", "orders", "{}")];
        for (spec, before, after, reason, is_kept) in [
            (
                GUEST_SPEC,
                clicks(GRANT),
                clicks(""),
                "RefNotPermitted",
                true,
            ),
            (
                GUEST_SPEC,
                clicks(GRANT),
                Vec::new(),
                "RefNotPermitted",
                true,
            ),
            (named, own(), Vec::new(), "StreamNotFound", true),
            (named, own(), unbound, "AsExpected", true),
            (
                "{streamSelector: {}}",
                own(),
                Vec::new(),
                "StreamNotFound",
                false,
            ),
        ] {
            let mut subscription = subscription(spec);
            let mut fixture = Fixture::new(before.clone(), empty_lookup());
            assert_eq!(fixture.reconcile(&mut subscription), HEALTHY);
            let declared = fixture.declared_streams.clone().filter(|_| is_kept);
            fixture.streams = StreamList(after);
            assert_eq!(
                fixture.reconcile(&mut subscription),
                ("Ready", reason, false)
            );
            assert_eq!(fixture.declared_streams, Some(declared.unwrap_or_default()));

            // A new operator does not know the Writer yet.
            let mut restarted = Fixture::new(fixture.streams.0, DeclarationLookup::Pending);
            restarted.writer = None;
            restarted.is_in_bootstrap = false;
            assert_eq!(
                restarted.reconcile(&mut subscription),
                ("Ready", reason, false)
            );
            let mut restored = Fixture::new(before, empty_lookup());
            assert_eq!(restored.reconcile(&mut subscription), HEALTHY);
        }
    }

    #[test]
    fn only_a_spec_with_its_own_problem_is_not_ready() {
        let lost = ("Ready", "RefNotPermitted", false);
        let stalled = ("RefNotPermitted", "RefNotPermitted", true);
        let with = |more: &str| GUEST_SPEC.replace("[x]", more);
        for (spec, expected, streams) in [
            (with("[x], state: Paused"), lost, &["web/clicks"][..]),
            (with("[x, z]"), stalled, &["web/clicks"]),
            (GUEST_SPEC.replace("clicks", "views"), stalled, &[]),
        ] {
            let mut guest = subscription(GUEST_SPEC);
            let mut fixture = Fixture::new(clicks(GRANT), empty_lookup());
            fixture.reconcile(&mut guest);
            fixture.streams = StreamList(clicks(""));
            fixture.reconcile(&mut guest);
            guest.spec = subscription(&spec).spec;
            guest.metadata.generation = Some(5);
            for _ in 0..2 {
                assert_eq!(fixture.reconcile(&mut guest), expected, "{spec}");
            }
            assert_eq!(fixture.declared_streams.unwrap(), streams);
        }
    }
}
