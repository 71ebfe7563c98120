//! What is done next for a Subscription, and what its status says: a function of what was seen.

use kube::ResourceExt;
use pyramid_crds::Subscription;
use pyramid_crds::condition::{Truth, find, reasons, types};
use pyramid_crds::stream::ANY_ACCOUNT;
use pyramid_crds::subscription::{DeliveryMode, StartPosition, State};
use pyramid_protocol::limits::SUBSCRIPTION_STREAMS_MAX;
use pyramid_protocol::pb::v1 as pb;

use crate::controllers::bootstrap::no_entry;
use crate::controllers::cache::declarations::Wanted;
use crate::controllers::cache::writers::{Founded, Service, WriterName};
use crate::controllers::resolve::Resolution;
use crate::controllers::shell::{Asked, failure, with_summary};
use crate::controllers::status::Verdict;
use crate::controllers::stream::declaration::identity;

/// All that matters.
pub(super) struct Observed<'a> {
    pub(super) subscription: &'a Subscription,
    /// uid of its namespace. Empty: it is not known yet.
    pub(super) namespace_uid: &'a str,
    pub(super) resolution: &'a Resolution,
    /// The Writer of the Streams, if it takes declarations.
    pub(super) writer: Option<&'a Founded>,
    /// Of the Writer of the Streams.
    pub(super) service: &'a Service,
    /// Other Writers that hold this Subscription, from when it had other Streams.
    pub(super) former: &'a [Founded],
    pub(super) trust_domain: &'a str,
    pub(super) asked: &'a Asked,
    /// `pyramid-bootstrap` of the namespace has it as it shall be.
    pub(super) is_in_bootstrap: bool,
    /// `pyramid-bootstrap` has no room for more.
    pub(super) is_bootstrap_full: bool,
}

/// What is done next.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Nothing, until something changes.
    Rest,
    /// Try again, later each time.
    Retry,
    /// Ask what the Writer holds.
    Ask(Founded),
    /// Declare it.
    Put { writer: Founded, put: pb::PutSubscription, is_drift: bool },
    /// Take it from a Writer that has none of its Streams any more.
    Remove(Founded),
}

/// A step, and the status that goes with it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Decision {
    pub(super) step: Step,
    pub(super) stream_count: usize,
    /// All conditions but `Delivering`.
    pub(super) verdicts: Vec<Verdict>,
}

pub(super) fn decide(seen: &Observed<'_>) -> Decision {
    let decision =
        |step, verdicts| Decision { step, stream_count: seen.resolution.streams.len(), verdicts };
    let resolved = resolved_refs(seen.resolution);
    let said = |step, truth, reason, text: String| {
        let programmed = Verdict::new(types::PROGRAMMED, truth, reason, text);
        decision(step, conditions(seen, resolved.clone(), programmed))
    };
    let pending = |step, text: &str| said(step, Truth::Unknown, reasons::PENDING, text.to_owned());
    let is_too_large = seen.resolution.streams.len() > SUBSCRIPTION_STREAMS_MAX;
    if seen.resolution.is_in_doubt() || is_too_large {
        return pending(Step::Rest, "its Streams are not resolved");
    }
    if let Some(former) = seen.former.first() {
        let text = format!("it leaves Writer {}", former.name);
        return match seen.asked {
            Asked::Failed(error) => {
                let (truth, reason, text) = failure(error);
                said(Step::Retry, truth, reason, text)
            }
            Asked::NotYet | Asked::Known(_) => pending(Step::Remove(former.clone()), &text),
        };
    }
    let Some(name) = seen.resolution.writer() else {
        return if seen.resolution.streams.is_empty() {
            pending(Step::Rest, "it has no Streams")
        } else {
            let text = "its Streams are not bound to a Writer yet";
            said(Step::Rest, Truth::False, reasons::STREAM_NOT_READY, text.to_owned())
        };
    };
    let Some(founded) = seen.writer else {
        let text = format!("Writer {name} does not serve yet");
        return said(Step::Rest, Truth::False, reasons::STREAM_NOT_READY, text);
    };
    let put = match put(seen, name) {
        Ok(put) => put,
        Err(text) => return said(Step::Rest, Truth::False, reasons::INVALID_SPEC, text),
    };
    let known = match seen.asked {
        Asked::NotYet => {
            let text = format!("Writer {name} is being asked");
            return pending(Step::Ask(founded.clone()), &text);
        }
        Asked::Failed(error) => {
            let (truth, reason, text) = failure(error);
            return said(Step::Retry, truth, reason, text);
        }
        Asked::Known(known) => known,
    };
    let wanted = Wanted::subscription(&put);
    if !known.declared.as_ref().is_some_and(|one| one.is(&wanted)) {
        let is_drift = known.put.as_ref() == Some(&wanted);
        let text = format!("it is being declared in Writer {name}");
        return pending(Step::Put { writer: founded.clone(), put, is_drift }, &text);
    }
    let waits = seen.resolution.streams.iter().find(|(_, one)| !one.is_programmed);
    if let Some(((namespace, name), _)) = waits {
        let text = format!("Stream {namespace}/{name} is not programmed yet");
        return said(Step::Rest, Truth::False, reasons::STREAM_NOT_READY, text);
    }
    let text = format!("Writer {name} knows it");
    said(Step::Rest, Truth::True, reasons::PROGRAMMED, text)
}

/// The declaration, with the Streams that are bound.
fn put(seen: &Observed<'_>, writer: &WriterName) -> Result<pb::PutSubscription, String> {
    let subscription = seen.subscription;
    let spec = &subscription.spec;
    let namespace = subscription.namespace().unwrap_or_default();
    let any = [ANY_ACCOUNT.to_owned()];
    let mut service_accounts = Vec::new();
    for account in spec.service_accounts.as_deref().unwrap_or(&any) {
        let identity = identity(seen.trust_domain, &namespace, account).ok_or_else(|| {
            format!("spec.serviceAccounts has {account:?}, which no service account is called")
        })?;
        service_accounts.push(identity);
    }
    service_accounts.sort_unstable();
    service_accounts.dedup();
    let bound =
        seen.resolution.streams.iter().filter(|(_, one)| one.writer.as_ref() == Some(writer));
    let mut streams: Vec<String> =
        bound.map(|((namespace, name), _)| format!("{namespace}/{name}")).collect();
    streams.sort_unstable();
    let start_from = match spec.start_from.position {
        StartPosition::Earliest => pb::StartFrom::Earliest,
        StartPosition::Latest => pb::StartFrom::Latest,
    };
    let mode = match spec.delivery.mode {
        DeliveryMode::Broadcast => pb::DeliveryMode::Broadcast,
        DeliveryMode::Exclusive => pb::DeliveryMode::Exclusive,
    };
    let generation = subscription.metadata.generation.and_then(|one| u64::try_from(one).ok());
    let ack_timeout_seconds = u32::try_from(spec.delivery.ack_timeout_seconds).unwrap_or_default();
    Ok(pb::PutSubscription {
        object: Some(pb::ObjectRef {
            uid: subscription.uid().unwrap_or_default(),
            generation: generation.unwrap_or_default(),
            namespace_uid: seen.namespace_uid.to_owned(),
        }),
        name: format!("{namespace}/{}", subscription.name_any()),
        streams,
        start_from: start_from.into(),
        paused: is_paused(subscription),
        mode: mode.into(),
        ack_timeout_ms: ack_timeout_seconds.saturating_mul(1_000),
        service_accounts,
    })
}

pub(crate) fn is_paused(subscription: &Subscription) -> bool {
    match subscription.spec.state {
        State::Active => false,
        State::Paused => true,
    }
}

fn resolved_refs(resolution: &Resolution) -> Verdict {
    let no = |reason, text: String| Verdict::new(types::RESOLVED_REFS, Truth::False, reason, text);
    let names = |names: &std::collections::BTreeSet<String>| {
        names.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
    };
    let count = resolution.streams.len();
    if let Some(text) = &resolution.bad_selector {
        no(reasons::INVALID_SPEC, format!("spec.selector: {text}"))
    } else if count > SUBSCRIPTION_STREAMS_MAX {
        let text = format!(
            "it has {count} Streams, and {SUBSCRIPTION_STREAMS_MAX} is the most; make several Subscriptions"
        );
        no(reasons::INVALID_SPEC, text)
    } else if !resolution.forbidden.is_empty() {
        let text = format!(
            "not open to all service accounts of this Subscription: {}; add them to subscribers of the Stream",
            names(&resolution.forbidden)
        );
        no(reasons::REF_NOT_PERMITTED, text)
    } else if resolution.writers().len() > 1 {
        let writers = resolution.writers().into_iter().map(ToString::to_string);
        let text = format!(
            "its Streams lie in several Writers, {}; make one Subscription for each",
            writers.collect::<Vec<_>>().join(", ")
        );
        no(reasons::SEVERAL_WRITERS, text)
    } else if !resolution.missing.is_empty() {
        no(reasons::STREAM_NOT_FOUND, format!("not there: {}", names(&resolution.missing)))
    } else if count == 0 {
        no(reasons::STREAM_NOT_FOUND, "no Stream has the labels of spec.selector".to_owned())
    } else {
        let text = format!("it has {count} Streams");
        Verdict::new(types::RESOLVED_REFS, Truth::True, reasons::RESOLVED_REFS, text)
    }
}

fn conditions(seen: &Observed<'_>, resolved: Verdict, programmed: Verdict) -> Vec<Verdict> {
    let ready = if seen.is_in_bootstrap {
        let ready = Verdict::new(types::READY, Truth::True, reasons::READY, "pushers can attach");
        halted(seen.subscription).unwrap_or(ready)
    } else {
        no_entry(seen.is_bootstrap_full)
    };
    with_summary(seen.service, resolved, programmed, ready)
}

/// What pushers say that waits for a person. Without pushers it is ready: who installs it waits for
/// that before there are any.
fn halted(subscription: &Subscription) -> Option<Verdict> {
    let conditions = &subscription.status.as_ref()?.conditions;
    let delivering = find(conditions, types::DELIVERING)?;
    let reason = reasons::HALTS.into_iter().find(|one| *one == delivering.reason)?;
    Some(Verdict::new(types::READY, Truth::False, reason, delivering.message.clone()))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pyramid_crds::Writer;

    use super::*;
    use crate::controllers::cache::declarations::{Declared, Known};
    use crate::controllers::resolve::resolve;
    use crate::controllers::resolve::tests::{Listed, stream, subscription};
    use crate::writer_client;

    const BOUND: &str = "{writerRef: {name: w, namespace: a}}";
    const PROGRAMMED: &str = "conditions: [{type: Programmed, status: 'True', reason: Programmed,
    message: '', lastTransitionTime: '2030-01-01T00:00:00Z'}]";

    fn founded(name: &str) -> Founded {
        let yaml = format!(
            "metadata: {{name: {name}, namespace: a}}
spec: {{objectStorage: {{bucket: abc}}}}
status: {{clusterID: 00112233445566778899aabbccddeeff, members: [{{name: x, id: '1'}}]}}"
        );
        let writer: Writer = serde_saphyr::from_str(&yaml).unwrap();
        Founded::of(&writer).unwrap()
    }

    fn programmed(name: &str, spec: &str) -> pyramid_crds::Stream {
        let yaml = format!(
            "metadata: {{name: {name}, namespace: shop}}\nspec: {spec}\nstatus: {{{PROGRAMMED}}}"
        );
        serde_saphyr::from_str(&yaml).unwrap()
    }

    /// What is there, beside the Subscription.
    struct Scene {
        streams: Listed,
        writer: Option<Founded>,
        service: Service,
        former: Vec<Founded>,
        asked: Asked,
        is_in_bootstrap: bool,
        is_bootstrap_full: bool,
    }

    impl Scene {
        fn new(streams: Vec<pyramid_crds::Stream>, asked: Asked) -> Self {
            Self {
                streams: Listed(streams),
                writer: Some(founded("w")),
                service: Service::Up,
                former: Vec::new(),
                asked,
                is_in_bootstrap: true,
                is_bootstrap_full: false,
            }
        }

        fn decide(&self, subscription: &Subscription) -> Decision {
            decide(&Observed {
                subscription,
                namespace_uid: "namespace",
                resolution: &resolve(subscription, &self.streams),
                writer: self.writer.as_ref(),
                service: &self.service,
                former: &self.former,
                trust_domain: "td",
                asked: &self.asked,
                is_in_bootstrap: self.is_in_bootstrap,
                is_bootstrap_full: self.is_bootstrap_full,
            })
        }
    }

    fn object() -> pb::ObjectRef {
        pb::ObjectRef { uid: "u".into(), generation: 4, namespace_uid: "namespace".into() }
    }

    fn declaration() -> pb::PutSubscription {
        pb::PutSubscription {
            object: Some(object()),
            name: "shop/s".into(),
            streams: vec!["shop/bills".into(), "shop/orders".into()],
            start_from: pb::StartFrom::Latest.into(),
            paused: true,
            mode: pb::DeliveryMode::Exclusive.into(),
            ack_timeout_ms: 5_000,
            service_accounts: vec![
                "spiffe://td/ns/shop/sa/a".into(),
                "spiffe://td/ns/shop/sa/b".into(),
            ],
        }
    }

    fn full() -> Subscription {
        subscription(
        "{streams: [{name: orders}, {name: bills}], startFrom: {position: Latest}, state: Paused,
          delivery: {mode: Exclusive, ackTimeoutSeconds: 5}, serviceAccounts: [b, a, b]}",
    )
    }

    fn two() -> Vec<pyramid_crds::Stream> {
        vec![programmed("orders", BOUND), programmed("bills", BOUND)]
    }

    fn declared() -> Asked {
        let declared = Wanted::subscription(&declaration()).declared(0, None);
        Asked::Known(Known { declared: Some(declared), put: None })
    }

    fn nothing() -> Asked {
        Asked::Known(Known::default())
    }

    fn said(decision: &Decision) -> Vec<(&'static str, &'static str, &'static str)> {
        decision.verdicts.iter().map(|one| (one.r#type, one.truth.as_str(), one.reason)).collect()
    }

    #[test]
    fn a_subscription_is_asked_for_declared_and_ready() {
        let resolved = ("ResolvedRefs", "True", "ResolvedRefs");
        let asking = Scene::new(two(), Asked::NotYet).decide(&full());
        assert_eq!(asking.step, Step::Ask(founded("w")));
        assert_eq!(
            said(&asking),
            [("Ready", "Unknown", "Pending"), resolved, ("Programmed", "Unknown", "Pending")]
        );
        let absent = Scene::new(two(), nothing()).decide(&full());
        let put = declaration();
        assert_eq!(absent.step, Step::Put { writer: founded("w"), put, is_drift: false });
        let mut scene = Scene::new(two(), declared());
        let done = scene.decide(&full());
        assert_eq!((done.step, done.stream_count), (Step::Rest, 2));
        assert_eq!(
            done.verdicts,
            [
                Verdict::new("Ready", Truth::True, "Ready", "pushers can attach"),
                Verdict::new("ResolvedRefs", Truth::True, "ResolvedRefs", "it has 2 Streams"),
                Verdict::new("Programmed", Truth::True, "Programmed", "Writer a/w knows it"),
            ]
        );
        scene.is_in_bootstrap = false;
        assert_eq!(said(&scene.decide(&full()))[0], ("Ready", "False", "Pending"));
        scene.is_bootstrap_full = true;
        let without_room = scene.decide(&full());
        assert_eq!(said(&without_room)[0], ("Ready", "False", "BootstrapFull"));
        assert_eq!(said(&without_room)[3], ("Stalled", "True", "BootstrapFull"));
    }

    #[test]
    fn a_writer_that_is_down_makes_its_subscriptions_not_ready_and_leaves_them_programmed() {
        let mut scene = Scene::new(two(), declared());
        let mut ready_with = |service: Service| {
            scene.service = service;
            let mut verdicts = scene.decide(&full()).verdicts;
            assert_eq!(verdicts[2].truth, Truth::True);
            verdicts.swap_remove(0)
        };
        let text = "Writer a/w is away";
        assert_eq!(
            ready_with(Service::Down(text.to_owned())),
            Verdict::new("Ready", Truth::False, "WriterNotReady", text)
        );
        let failing = ready_with(Service::Failing(std::time::Duration::from_secs(1)));
        assert_eq!(failing, Verdict::new("Ready", Truth::True, "Ready", "pushers can attach"));
        let resolved = subscription("{streams: [{name: orders}, {name: none}]}");
        scene.service = Service::Down(text.to_owned());
        assert_eq!(said(&scene.decide(&resolved))[0], ("Ready", "False", "StreamNotFound"));
    }

    /// Whoever installs an application waits for its Subscription before there is a pusher.
    #[test]
    fn a_halt_is_in_the_way_of_ready_and_nothing_else_of_delivering_is() {
        let ready_with = |reason: &str| {
            let mut subscription = full();
            let status = format!(
                "conditions: [{{type: Delivering, status: 'False', reason: {reason}, message: look,
                lastTransitionTime: '2030-01-01T00:00:00Z'}}]"
            );
            subscription.status = Some(serde_saphyr::from_str(&status).unwrap());
            Scene::new(two(), declared()).decide(&subscription).verdicts.swap_remove(0)
        };
        for halt in ["StreamReplaced", "EpochChanged", "Trimmed", "AheadOfStream", "Rejected"] {
            assert_eq!(ready_with(halt), Verdict::new("Ready", Truth::False, halt, "look"));
        }
        for other in ["NoConsumers", "ConsumerUnreachable", "Paused", "Pending"] {
            let ready = Verdict::new("Ready", Truth::True, "Ready", "pushers can attach");
            assert_eq!(ready_with(other), ready, "{other}");
        }
    }

    #[test]
    fn absent_service_accounts_are_those_of_the_namespace() {
        let bare = subscription("{streams: [{name: orders}]}");
        let step = Scene::new(two(), nothing()).decide(&bare).step;
        let Step::Put { put, .. } = step else { panic!("{step:?}") };
        let expected = pb::PutSubscription {
            object: Some(object()),
            name: "shop/s".into(),
            streams: vec!["shop/orders".into()],
            start_from: pb::StartFrom::Earliest.into(),
            paused: false,
            mode: pb::DeliveryMode::Broadcast.into(),
            ack_timeout_ms: 30_000,
            service_accounts: vec!["spiffe://td/ns/shop/sa/*".into()],
        };
        assert_eq!(put, expected);
    }

    #[test]
    fn what_is_wrong_with_the_streams_is_told_and_the_good_ones_are_declared() {
        let both = subscription("{streams: [{name: orders}, {name: none}]}");
        let missing = Scene::new(two(), nothing()).decide(&both);
        assert!(matches!(missing.step, Step::Put { .. }));
        assert_eq!(said(&missing)[0], ("Ready", "False", "StreamNotFound"));

        let elsewhere = stream("web", "clicks", BOUND);
        let named = "{streams: [{name: orders}, {name: clicks, namespace: web}]}";
        let streams = [two(), vec![elsewhere]].concat();
        let forbidden = Scene::new(streams, nothing()).decide(&subscription(named));
        let Step::Put { put, .. } = &forbidden.step else { panic!("{forbidden:?}") };
        assert_eq!(put.streams, ["shop/orders"]);
        assert!(said(&forbidden).contains(&("Stalled", "True", "RefNotPermitted")));

        let other = programmed("bills", "{writerRef: {name: v, namespace: a}}");
        let streams = vec![programmed("orders", BOUND), other];
        let several = Scene::new(streams, nothing()).decide(&full());
        assert_eq!(several.step, Step::Rest);
        assert!(said(&several).contains(&("Stalled", "True", "SeveralWriters")));
    }

    #[test]
    fn it_waits_for_streams_that_are_not_ready() {
        let unbound = vec![programmed("orders", BOUND), stream("shop", "bills", "{}")];
        let waiting = Scene::new(unbound, nothing()).decide(&full());
        let Step::Put { put, .. } = &waiting.step else { panic!("{waiting:?}") };
        assert_eq!(put.streams, ["shop/orders"]);
        let new = vec![programmed("orders", BOUND), stream("shop", "bills", BOUND)];
        let waiting = Scene::new(new, declared()).decide(&full());
        assert_eq!(waiting.step, Step::Rest);
        assert_eq!(said(&waiting)[2], ("Programmed", "False", "StreamNotReady"));
        let mut scene = Scene::new(two(), Asked::NotYet);
        scene.writer = None;
        assert_eq!(said(&scene.decide(&full()))[0], ("Ready", "False", "StreamNotReady"));
    }

    #[test]
    fn a_writer_that_has_none_of_its_streams_any_more_forgets_it_first() {
        let mut scene = Scene::new(two(), nothing());
        scene.former = vec![founded("v")];
        assert_eq!(scene.decide(&full()).step, Step::Remove(founded("v")));
        let mut none = Scene::new(Vec::new(), nothing());
        assert_eq!(none.decide(&full()).step, Step::Rest);
        none.former = vec![founded("w")];
        assert_eq!(none.decide(&full()).step, Step::Remove(founded("w")));
        let unreachable =
            writer_client::Error::Unreachable { address: "v".into(), message: String::new() };
        scene.asked = Asked::Failed(unreachable);
        let silent = scene.decide(&full());
        assert_eq!(silent.step, Step::Retry);
        assert_eq!(said(&silent)[0], ("Ready", "Unknown", "AdminUnreachable"));
    }

    #[test]
    fn another_content_of_the_same_generation_has_drifted_if_we_put_it() {
        let put = Some(Wanted::subscription(&declaration()));
        let Asked::Known(known) = declared() else { panic!("known") };
        let other = known
            .declared
            .map(|one| Declared { content_sha256: Bytes::from_static(b"other"), ..one });
        for (put, expected) in [(None, false), (put, true)] {
            let asked = Asked::Known(Known { declared: other.clone(), put });
            let step = Scene::new(two(), asked).decide(&full()).step;
            assert!(matches!(step, Step::Put { is_drift, .. } if is_drift == expected), "{step:?}");
        }
    }

    #[test]
    fn a_subscription_has_at_most_1024_streams() {
        let count = |count: usize| {
            let streams = (0..count).map(|n| programmed(&format!("s{n}"), BOUND)).collect();
            let decision = Scene::new(streams, nothing())
                .decide(&subscription("{selector: {matchLabels: {}}}"));
            (matches!(decision.step, Step::Put { .. }), said(&decision)[1].2)
        };
        assert_eq!(count(1_024), (true, "ResolvedRefs"));
        assert_eq!(count(1_025), (false, "InvalidSpec"));
    }
}
