//! What the operator counts. Names, units and meanings stand here.

pub(crate) mod objects;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pyramid_telemetry::metrics::{
    Certificate, Collector, Counter, Counters, Gauge, Histograms, Key, Label, Registry, Scrape,
    Unit, register, register_certificate,
};
use pyramid_tls::{Reason, Status, Tls};
use tokio::sync::watch;

use self::objects::Objects;
use crate::checks::audit::AuditMetrics;
use crate::context::Trust;
use crate::webhook::inject::InjectionMetrics;

/// In front of all names.
const PREFIX: &str = "pyramid";
/// Behind it, for what only an operator has.
const OPERATOR: &str = "operator";

/// Recorded where things happen. Clones share what they count.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    reconciles: Counters<(Controller, Outcome)>,
    reconcile_latency: Histograms<Controller>,
    leader: Gauge,
    admin_calls: Histograms<(AdminCall, Outcome)>,
    /// What was set right in a Writer because it differed from the objects.
    pub(crate) drift_corrected: Counter,
    issues: Counters<Issue>,
    panics: Counter,
    bundle_writes: Counter,
    objects: Objects,
}

impl Metrics {
    /// One reconcile ended.
    pub(crate) fn reconciled(&self, controller: Controller, is_ok: bool, took: Duration) {
        self.reconciles.inc((controller, Outcome::of(is_ok)));
        self.reconcile_latency.observe(controller, took);
    }

    /// A Writer answered, or did not.
    pub(crate) fn admin_called(&self, call: AdminCall, is_ok: bool, took: Duration) {
        self.admin_calls.observe((call, Outcome::of(is_ok)), took);
    }

    /// Somebody asked for a certificate.
    pub(crate) fn issued(&self, issue: Issue) {
        self.issues.inc(issue);
    }

    /// Whether this replica leads.
    pub(crate) fn leads(&self, leads: bool) {
        self.leader.set(i64::from(leads));
        if !leads {
            self.objects.hide();
        }
    }

    /// How the objects stand is shown from these, as long as this replica leads.
    pub(crate) fn show(&self, caches: objects::Caches) {
        self.objects.show(caches);
    }

    /// A request ended in a panic.
    pub(crate) fn panicked(&self) {
        self.panics.inc();
    }

    /// How many requests for certificates ended so.
    #[must_use]
    pub fn issues(&self, issue: Issue) -> u64 {
        self.issues.get(issue)
    }

    /// How many requests ended in a panic.
    #[cfg(test)]
    pub(crate) fn panics(&self) -> u64 {
        self.panics.get()
    }

    /// The trust bundle was written into the webhook's configuration.
    pub(crate) fn bundle_written(&self) {
        self.bundle_writes.inc();
    }

    /// All that the operator has, with what is looked at when somebody asks.
    /// The table of `docs/metrics.md` is made of it.
    pub(crate) fn registry(
        &self,
        (injections, audit): (&InjectionMetrics, &AuditMetrics),
        tls: &Tls,
        trust: watch::Receiver<Arc<Trust>>,
    ) -> Registry {
        let mut registry = Registry::with_prefix(PREFIX);
        self.register_requests(&mut registry);
        register(&mut registry, self.objects.clone());
        injections.register(&mut registry);
        audit.register(&mut registry);
        let registry_of_operator = registry.sub_registry_with_prefix(OPERATOR);
        self.register_controllers(registry_of_operator);
        let watched = tls.clone();
        register_certificate(
            registry_of_operator,
            Arc::new(move || Some(certificate(&watched.status()))),
        );
        register(registry_of_operator, Watched { tls: tls.clone(), trust });
        registry
    }

    fn register_requests(&self, registry: &mut Registry) {
        registry.register(
            "issuer_requests",
            "Requests for certificates, by result and reason",
            self.issues.clone(),
        );
    }

    fn register_controllers(&self, registry: &mut Registry) {
        registry.register(
            "reconcile",
            "Reconciles that ended, by controller and result",
            self.reconciles.clone(),
        );
        registry.register_with_unit(
            "reconcile",
            "Time that a reconcile took, by controller",
            Unit::Seconds,
            self.reconcile_latency.clone(),
        );
        registry.register("leader", "1 in the replica that leads", self.leader.clone());
        registry.register_with_unit(
            "admin_call",
            "Time that calls of Writers took, by rpc and result",
            Unit::Seconds,
            self.admin_calls.clone(),
        );
        registry.register(
            "drift_corrected",
            "Settings of Writers that differed from the objects and were set right",
            self.drift_corrected.clone(),
        );
        registry.register(
            "request_panics",
            "Requests to the webhook or the issuer that ended in a panic: a bug",
            self.panics.clone(),
        );
        registry.register(
            "webhook_bundle_writes",
            "Times that the trust bundle was written into the webhook's configuration",
            self.bundle_writes.clone(),
        );
    }
}

fn certificate(status: &Status) -> Certificate {
    let Status { not_after_ms, reloads, reload_failures, .. } = *status;
    Certificate { not_after_ms, reloads, reload_failures }
}

/// What only has to be looked at.
struct Watched {
    tls: Tls,
    trust: watch::Receiver<Arc<Trust>>,
}

impl Collector for Watched {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        scrape.info("build", "The version", &[("version", env!("CARGO_PKG_VERSION"))])?;
        let Status { handshakes, refused, .. } = self.tls.status();
        scrape.counter(
            "handshakes",
            None,
            "Connections to webhook and issuer whose TLS handshake was completed",
            handshakes,
        )?;
        let refused = refused.into_iter();
        scrape.counters(
            "handshakes_refused",
            None,
            "Connections that were refused in their TLS handshake, by reason",
            refused.map(|(reason, count): (Reason, u64)| ([("reason", reason.as_str())], count)),
        )?;
        let root_ends_ms = self.trust.borrow().authority.not_after_ms();
        scrape.gauge(
            "authority_not_after_timestamp",
            Some(Unit::Seconds),
            "When the root of the authority ends, in seconds since 1970",
            Duration::from_millis(root_ends_ms).as_secs_f64(),
        )
    }
}

// By what counts are told apart.

/// Makes an enum a [`Label`]: each value with its text, once.
macro_rules! label {
    ($type:ty, $name:literal, $($value:ident => $text:literal),+ $(,)?) => {
        impl Label for $type {
            const NAME: &'static str = $name;
            const ALL: &'static [Self] = &[$(Self::$value),+];

            fn text(self) -> &'static str {
                match self {
                    $(Self::$value => $text),+
                }
            }
        }
    };
}

/// Who reconciles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Controller {
    Writer,
    Stream,
    Subscription,
    Bootstrap,
    Stats,
    WebhookBundle,
}

label!(
    Controller, "controller",
    Writer => "writer",
    Stream => "stream",
    Subscription => "subscription",
    Bootstrap => "bootstrap",
    Stats => "stats",
    WebhookBundle => "webhook_bundle",
);

/// How something ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Ok,
    Error,
}

impl Outcome {
    pub(crate) fn of(is_ok: bool) -> Self {
        if is_ok { Self::Ok } else { Self::Error }
    }
}

label!(Outcome, "result", Ok => "ok", Error => "error");

/// A call of a Writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdminCall {
    GetInfo,
    Bootstrap,
    Recover,
    PutStreams,
    DeleteStream,
    SetClosed,
    PutSubscriptions,
    DeleteSubscription,
    ListConfig,
    WatchStats,
    Adopt,
    AddLearner,
    ChangeMembership,
    TransferLeadership,
}

label!(
    AdminCall, "rpc",
    GetInfo => "GetInfo",
    Bootstrap => "Bootstrap",
    Recover => "Recover",
    PutStreams => "PutStreams",
    DeleteStream => "DeleteStream",
    SetClosed => "SetClosed",
    PutSubscriptions => "PutSubscriptions",
    DeleteSubscription => "DeleteSubscription",
    ListConfig => "ListConfig",
    WatchStats => "WatchStats",
    Adopt => "Adopt",
    AddLearner => "AddLearner",
    ChangeMembership => "ChangeMembership",
    TransferLeadership => "TransferLeadership",
);

/// What became of a request for a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Issue {
    /// A pod has it.
    Pod,
    /// Somebody without a pod has it.
    Unbound,
    /// The token is for somebody else than the issuer.
    OtherAudience,
    /// The token was good once.
    ExpiredToken,
    /// The token's pod or account was deleted, says the API server.
    InvalidatedToken,
    /// The API server does not know the token, or it is not of a service account.
    BadToken,
    /// The token's pod does not exist.
    PodGone,
    /// The token's pod does not exist, and another one has its name.
    PodReplaced,
    /// The token's pod has ended.
    PodFinished,
    /// No access list names the account.
    NotAuthorized,
    /// The request for a certificate cannot be used.
    BadRequest,
    /// Too many requests.
    Limited,
    /// The API server did not answer.
    ApiServer,
    /// The access lists are not read yet.
    NotReady,
    /// The authority cannot issue.
    Authority,
    /// A bug.
    Internal,
}

impl Issue {
    const ALL: [(Self, &'static str, &'static str); 16] = [
        (Self::Pod, "pod", ""),
        (Self::Unbound, "unbound", ""),
        (Self::OtherAudience, "denied", "audience"),
        (Self::ExpiredToken, "denied", "expired"),
        (Self::InvalidatedToken, "denied", "invalidated"),
        (Self::BadToken, "denied", "bad_token"),
        (Self::PodGone, "denied", "pod_gone"),
        (Self::PodReplaced, "denied", "pod_replaced"),
        (Self::PodFinished, "denied", "pod_finished"),
        (Self::NotAuthorized, "denied", "not_authorized"),
        (Self::BadRequest, "invalid", "bad_request"),
        (Self::Limited, "limited", "too_many"),
        (Self::ApiServer, "unavailable", "api_server"),
        (Self::NotReady, "unavailable", "not_ready"),
        (Self::Authority, "unavailable", "authority"),
        (Self::Internal, "internal", "bug"),
    ];
}

impl Key for Issue {
    fn all() -> Vec<Self> {
        Self::ALL.iter().map(|(issue, ..)| *issue).collect()
    }

    fn index(self) -> Option<usize> {
        Self::ALL.iter().position(|(issue, ..)| *issue == self)
    }

    fn labels(self) -> Vec<(&'static str, &'static str)> {
        let found = Self::ALL.iter().find(|(issue, ..)| *issue == self);
        let (result, reason) = found.map_or(("", ""), |(_, result, reason)| (*result, *reason));
        vec![("result", result), ("reason", reason)]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pyramid_protocol::SystemClock;
    use pyramid_telemetry::metrics;
    use pyramid_tls::Authority;

    use super::*;
    use crate::pki::identity;
    use crate::settings::Settings;

    const DAY: Duration = Duration::from_secs(86_400);

    fn text(metrics: &Metrics) -> String {
        let directory = tempfile::TempDir::new().unwrap();
        let authority = Authority::generate("test.local", 30 * DAY, &SystemClock).unwrap();
        let trust = Arc::new(Trust::of(authority));
        let settings = Settings::for_tests();
        let place = identity::Place { directory: directory.path(), namespace: "pyramid-system" };
        let tls = identity::open(place, &trust, &settings, Arc::new(SystemClock)).unwrap();
        let (_sender, trust) = watch::channel(trust);
        metrics::text(&metrics.registry(
            (&InjectionMetrics::default(), &AuditMetrics::default()),
            &tls,
            trust,
        ))
    }

    fn line<'a>(text: &'a str, series: &str) -> &'a str {
        text.lines().find(|line| line.starts_with(series)).unwrap_or_default()
    }

    #[test]
    fn what_happens_is_counted_under_its_name() {
        let metrics = Metrics::default();
        metrics.reconciled(Controller::Stream, true, Duration::from_millis(3));
        metrics.reconciled(Controller::Stream, false, Duration::from_millis(3));
        metrics.admin_called(AdminCall::PutStreams, false, Duration::from_millis(3));
        metrics.issued(Issue::Pod);
        metrics.leads(true);
        metrics.panicked();
        metrics.bundle_written();
        metrics.drift_corrected.inc();
        let text = text(&metrics);
        for expected in [
            "pyramid_operator_reconcile_total{controller=\"stream\",result=\"ok\"} 1",
            "pyramid_operator_reconcile_total{controller=\"stream\",result=\"error\"} 1",
            "pyramid_operator_reconcile_total{controller=\"writer\",result=\"ok\"} 0",
            "pyramid_operator_reconcile_seconds_count{controller=\"stream\"} 2",
            "pyramid_operator_admin_call_seconds_count{rpc=\"PutStreams\",result=\"error\"} 1",
            "pyramid_operator_leader 1",
            "pyramid_operator_drift_corrected_total 1",
            "pyramid_operator_request_panics_total 1",
            "pyramid_operator_webhook_bundle_writes_total 1",
            "pyramid_operator_handshakes_total 0",
            "pyramid_operator_handshakes_refused_total{reason=\"timeout\"} 0",
            "pyramid_issuer_requests_total{result=\"pod\",reason=\"\"} 1",
            "pyramid_issuer_requests_total{result=\"denied\",reason=\"audience\"} 0",
        ] {
            let series = expected.rsplit_once(' ').unwrap().0;
            assert_eq!(line(&text, series), expected);
        }
        for shown in [
            "pyramid_operator_certificate_not_after_timestamp_seconds ",
            "pyramid_operator_authority_not_after_timestamp_seconds ",
        ] {
            assert!(!line(&text, shown).is_empty(), "{shown} in {text}");
        }
    }

    #[test]
    fn metrics_reference_is_current() {
        let text = text(&Metrics::default());
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md");
        let written = std::fs::read_to_string(path).unwrap();
        let current = metrics::reference(&written, "Operator", &text);
        if std::env::var_os("PYRAMID_WRITE_DOCS").is_some() {
            std::fs::write(path, current).unwrap();
        } else {
            assert!(written == current, "docs/metrics.md is out of date: make metrics");
        }
    }

    #[test]
    fn a_replica_that_leads_no_more_says_so() {
        let metrics = Metrics::default();
        for (leads, expected) in [(true, "1"), (false, "0")] {
            metrics.leads(leads);
            let text = text(&metrics);
            assert_eq!(
                line(&text, "pyramid_operator_leader"),
                format!("pyramid_operator_leader {expected}")
            );
        }
    }

    #[test]
    fn each_end_of_a_request_for_a_certificate_has_labels_of_its_own() {
        let labels: BTreeSet<_> = Issue::all().into_iter().map(Key::labels).collect();
        assert_eq!(labels.len(), Issue::all().len());
        assert_eq!(Issue::Pod.labels(), [("result", "pod"), ("reason", "")]);
        assert_eq!(Issue::PodGone.labels(), [("result", "denied"), ("reason", "pod_gone")]);
    }
}
