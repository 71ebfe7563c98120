//! The operator's metrics. `docs/reference/metrics.md` is generated from this registry.

pub(crate) mod objects;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pyramid_membership::admin::METHODS;
use pyramid_telemetry::metrics::{
    Certificate, Collector, Counter, Counters, Gauge, Histogram, Histograms, Label, Registry,
    Scrape, SeriesKey, Unit, register, register_certificate,
};
use pyramid_tls::{Tls, TlsStatus};

use self::objects::ObjectMetrics;

/// Defines an enum whose variants are the values of one label.
macro_rules! label_enum {
    ($(#[$doc:meta])* $type:ident: $name:literal { $($variant:ident => $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum $type { $($variant),+ }

        impl Label for $type {
            const NAME: &'static str = $name;
            const ALL: &'static [Self] = &[$(Self::$variant),+];

            fn text(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }
        }
    };
}

/// Defines an enum whose variants each map to a `result` and a `reason` label.
macro_rules! outcome_enum {
    ($(#[$doc:meta])* $vis:vis $type:ident {
        $($(#[$variant_doc:meta])* $variant:ident => ($result:literal, $reason:literal),)+
    }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        $vis enum $type { $($(#[$variant_doc])* $variant),+ }

        impl SeriesKey for $type {
            fn all() -> Vec<Self> {
                vec![$(Self::$variant),+]
            }

            fn index(self) -> Option<usize> {
                [$(Self::$variant),+].iter().position(|variant| *variant == self)
            }

            fn labels(self) -> Vec<(&'static str, &'static str)> {
                let (result, reason) = match self { $(Self::$variant => ($result, $reason)),+ };
                vec![("result", result), ("reason", reason)]
            }
        }
    };
}

label_enum! {
    /// The controller that ran a reconcile.
    Controller: "controller" {
        Writer => "writer",
        Stream => "stream",
        Subscription => "subscription",
        Bootstrap => "bootstrap",
        Stats => "stats",
        WebhookBundle => "webhook_bundle",
        Root => "root",
    }
}

label_enum! {
    /// Whether an operation succeeded.
    Outcome: "result" {
        Ok => "ok",
        Error => "error",
    }
}

impl Outcome {
    fn from_success(is_ok: bool) -> Self {
        if is_ok { Self::Ok } else { Self::Error }
    }
}

/// A method of the Writer's Admin service, and how a call of it has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AdminCall(&'static str, Outcome);

impl SeriesKey for AdminCall {
    fn all() -> Vec<Self> {
        let calls =
            |method: &&'static str| [Outcome::Ok, Outcome::Error].map(|it| Self(method, it));
        METHODS.iter().flat_map(calls).collect()
    }

    fn index(self) -> Option<usize> {
        Self::all().iter().position(|call| *call == self)
    }

    fn labels(self) -> Vec<(&'static str, &'static str)> {
        vec![("method", self.0), (Outcome::NAME, self.1.text())]
    }
}

outcome_enum! {
    /// The outcome of a certificate request.
    pub IssueOutcome {
        /// A certificate was issued to a Pod that requests a pusher.
        Pod => ("issued", "pod"),
        /// A short-lived certificate was issued for a token that is not bound to such a Pod, as the
        /// CLI sends, because an access list names its service account.
        Unbound => ("issued", "unbound"),
        /// The token is for another audience.
        OtherAudience => ("denied", "audience"),
        /// The token has expired.
        ExpiredToken => ("denied", "expired"),
        /// The API server reports that the token's Pod or service account was deleted.
        InvalidatedToken => ("denied", "invalidated"),
        /// The token is invalid or does not belong to a service account.
        BadToken => ("denied", "bad_token"),
        /// The token's Pod no longer exists.
        PodGone => ("denied", "pod_gone"),
        /// The token's Pod was replaced by another one with the same name.
        PodReplaced => ("denied", "pod_replaced"),
        /// The token's Pod has finished.
        PodFinished => ("denied", "pod_finished"),
        /// No access list includes the service account.
        NotAuthorized => ("denied", "not_authorized"),
        /// The request or its CSR is invalid.
        BadRequest => ("invalid", "bad_request"),
        /// The request was rate-limited.
        Limited => ("limited", "too_many"),
        /// A request to the API server failed.
        ApiServer => ("unavailable", "api_server"),
        /// The access lists are not synced yet.
        NotReady => ("unavailable", "not_ready"),
        /// The CA cannot issue certificates.
        Authority => ("unavailable", "authority"),
        /// The handler panicked.
        Internal => ("internal", "bug"),
    }
}

outcome_enum! {
    /// The outcome of an admission review.
    pub(crate) ReviewOutcome {
        /// Counts each Pod once, because a second call for the same Pod counts as `Present`.
        Injected => ("injected", ""),
        Present => ("unchanged", "present"),
        OptedOut => ("unchanged", "opted_out"),
        NotRequested => ("unchanged", "not_requested"),
        /// The operation is not a Pod creation.
        NotCreated => ("unchanged", "not_created"),
        /// The request is not a valid Pod review.
        BadRequest => ("failed", "bad_request"),
        /// The request was evicted to free memory for other reviews.
        Overloaded => ("failed", "overloaded"),
        HostNetwork => ("refused", "host_network"),
        Windows => ("refused", "windows"),
        Port => ("refused", "port"),
        Name => ("refused", "name"),
        Mount => ("refused", "mount"),
        Annotation => ("refused", "annotation"),
        TooMany => ("refused", "too_many"),
        EmptyAnnotations => ("refused", "empty_annotations"),
        Resources => ("refused", "resources"),
        Malformed => ("refused", "malformed"),
    }
}

/// The metrics that the operator records as events happen. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    reconciles: Counters<(Controller, Outcome)>,
    reconcile_duration: Histograms<Controller>,
    leader: Gauge,
    admin_calls: Counters<AdminCall>,
    pub(crate) drift_corrected: Counter,
    /// The number of certificate requests, by outcome.
    pub issuer_requests: Counters<IssueOutcome>,
    pub(crate) injections: Counters<ReviewOutcome>,
    pub(crate) injection_duration: Histogram,
    pub(crate) request_panics: Counter,
    pub(crate) bundle_writes: Counter,
    objects: ObjectMetrics,
}

impl Metrics {
    /// Records a completed reconcile.
    pub(crate) fn record_reconcile(&self, controller: Controller, is_ok: bool, latency: Duration) {
        self.reconciles
            .inc((controller, Outcome::from_success(is_ok)));
        self.reconcile_duration.observe(controller, latency);
    }

    /// Records a completed call to a Writer.
    pub(crate) fn record_admin_call(&self, method: &'static str, is_ok: bool) {
        self.admin_calls
            .inc(AdminCall(method, Outcome::from_success(is_ok)));
    }

    /// Records whether this replica is the leader. A follower exports no object metrics.
    pub(crate) fn set_leader(&self, is_leader: bool) {
        self.leader.set(i64::from(is_leader));
        if !is_leader {
            self.objects.set_caches(None);
        }
    }

    /// Exports object metrics from these caches for as long as this replica is the leader.
    pub(crate) fn export_objects(&self, caches: objects::ObjectCaches) {
        self.objects.set_caches(Some(caches));
    }

    /// Builds the registry of all metrics. `ca_not_after_ms` is called on every scrape.
    pub(crate) fn registry(
        &self,
        tls: &Tls,
        ca_not_after_ms: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Registry {
        let mut registry = Registry::with_prefix("pyramid_operator");
        let help = "Certificate requests, by result and reason";
        registry.register("issuer_requests", help, self.issuer_requests.clone());
        register(&mut registry, self.objects.clone());
        let help = "Admission reviews of Pods, by result and reason";
        registry.register("injections", help, self.injections.clone());
        let help = "Time to process an admission review";
        registry.register_with_unit(
            "injection_duration",
            help,
            Unit::Seconds,
            self.injection_duration.clone(),
        );
        let help = "Completed reconciles, by controller and result. Stable";
        registry.register("reconcile", help, self.reconciles.clone());
        let help = "Duration of reconciles, by controller";
        registry.register_with_unit(
            "reconcile_duration",
            help,
            Unit::Seconds,
            self.reconcile_duration.clone(),
        );
        let help = "1 if this replica is the leader and has synced its caches. Stable";
        registry.register("leader", help, self.leader.clone());
        let help = "Admin calls to Writers, by method and result";
        registry.register("admin_calls", help, self.admin_calls.clone());
        let help = "Writer settings that were corrected because they had drifted from the \
                    Kubernetes objects";
        registry.register("drift_corrected", help, self.drift_corrected.clone());
        let help = "Webhook or issuer requests that panicked, which indicates a bug";
        registry.register("request_panics", help, self.request_panics.clone());
        let help = "Updates of the CA bundle in the webhook configuration";
        registry.register("webhook_bundle_writes", help, self.bundle_writes.clone());
        let watched = tls.clone();
        let certificate = move || {
            let TlsStatus {
                not_after_ms,
                reload_failures,
                ..
            } = watched.status();
            Some(Certificate {
                not_after_ms,
                reload_failures,
            })
        };
        register_certificate(&mut registry, Arc::new(certificate));
        register(
            &mut registry,
            TlsCollector {
                tls: tls.clone(),
                ca_not_after_ms,
            },
        );
        registry
    }
}

/// Collects the build information and the TLS state at scrape time.
struct TlsCollector<F> {
    tls: Tls,
    ca_not_after_ms: F,
}

impl<F: Fn() -> u64 + Send + Sync + 'static> Collector for TlsCollector<F> {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        scrape.build_info(env!("CARGO_PKG_VERSION"))?;
        let TlsStatus { refused, .. } = self.tls.status();
        scrape.counters(
            "handshakes_refused",
            None,
            "Refused TLS handshakes, by reason",
            refused
                .into_iter()
                .map(|(reason, count)| ([("reason", reason.as_str())], count)),
        )?;
        scrape.gauge(
            "root_certificate_not_after_timestamp",
            Some(Unit::Seconds),
            "Expiry of the root CA certificate, in seconds since the Unix epoch. Stable",
            Duration::from_millis((self.ca_not_after_ms)()).as_secs_f64(),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pyramid_protocol::SpiffeId;
    use pyramid_runtime::SystemClock;
    use pyramid_telemetry::metrics;
    use pyramid_tls::authority::{LeafUsage, Request};
    use pyramid_tls::{Authority, write_directory};

    use super::*;

    fn scrape(metrics: &Metrics) -> String {
        let lifetime = Duration::from_secs(86_400);
        let authority = Authority::generate("test.local", lifetime, &SystemClock).unwrap();
        let identity = SpiffeId::operator("test.local").unwrap();
        let dns_names = Vec::new();
        let ip_addresses = Vec::new();
        let request = Request {
            identity,
            usage: LeafUsage::Client,
            dns_names,
            ip_addresses,
            lifetime,
        };
        let issued = authority.issue(&request, &SystemClock).unwrap();
        let directory = tempfile::TempDir::new().unwrap();
        write_directory(directory.path(), &issued, authority.bundle_pem()).unwrap();
        let tls = Tls::open(directory.path(), Arc::new(SystemClock)).unwrap();
        metrics::text(&metrics.registry(&tls, move || authority.not_after_ms()))
    }

    #[test]
    fn events_are_exported_under_their_names() {
        let metrics = Metrics::default();
        metrics.record_reconcile(Controller::Stream, true, Duration::from_millis(3));
        metrics.record_reconcile(Controller::Stream, false, Duration::from_millis(3));
        metrics.record_admin_call("PutStreams", false);
        metrics.issuer_requests.inc(IssueOutcome::Pod);
        metrics.injections.inc(ReviewOutcome::Port);
        metrics.injection_duration.observe(Duration::from_millis(2));
        metrics.set_leader(true);
        metrics.request_panics.inc();
        metrics.bundle_writes.inc();
        metrics.drift_corrected.inc();
        let text = scrape(&metrics);
        for expected in [
            r#"pyramid_operator_reconcile_total{controller="stream",result="ok"} 1"#,
            r#"pyramid_operator_reconcile_total{controller="stream",result="error"} 1"#,
            r#"pyramid_operator_reconcile_total{controller="writer",result="ok"} 0"#,
            r#"pyramid_operator_reconcile_duration_seconds_count{controller="stream"} 2"#,
            r#"pyramid_operator_admin_calls_total{method="PutStreams",result="error"} 1"#,
            "pyramid_operator_leader 1",
            "pyramid_operator_drift_corrected_total 1",
            "pyramid_operator_request_panics_total 1",
            "pyramid_operator_webhook_bundle_writes_total 1",
            r#"pyramid_operator_handshakes_refused_total{reason="timeout"} 0"#,
            r#"pyramid_operator_issuer_requests_total{result="issued",reason="pod"} 1"#,
            r#"pyramid_operator_issuer_requests_total{result="denied",reason="audience"} 0"#,
            r#"pyramid_operator_injections_total{result="refused",reason="port"} 1"#,
            r#"pyramid_operator_injections_total{result="injected",reason=""} 0"#,
            r#"pyramid_operator_injection_duration_seconds_bucket{le="0.0025"} 1"#,
            r#"pyramid_operator_injection_duration_seconds_bucket{le="0.001"} 0"#,
        ] {
            assert!(
                text.lines().any(|line| line == expected),
                "{expected} in\n{text}"
            );
        }
        for name in ["certificate", "root_certificate"] {
            let series = format!("\npyramid_operator_{name}_not_after_timestamp_seconds ");
            assert!(text.contains(&series), "{series} in\n{text}");
        }
        metrics.set_leader(false);
        assert!(scrape(&metrics).contains("\npyramid_operator_leader 0\n"));
    }

    #[test]
    fn metrics_reference_is_current() {
        let text = scrape(&Metrics::default());
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
        let written = std::fs::read_to_string(path).unwrap();
        let current = metrics::update_reference(&written, "Operator", &text);
        if std::env::var_os("PYRAMID_WRITE_DOCS").is_some() {
            std::fs::write(path, current).unwrap();
        } else {
            assert!(
                written == current,
                "the metrics page is out of date; run `make reference`"
            );
        }
    }

    #[test]
    fn each_outcome_has_distinct_labels() {
        fn check<K: SeriesKey>() {
            let labels: BTreeSet<_> = K::all().into_iter().map(SeriesKey::labels).collect();
            assert_eq!(labels.len(), K::all().len());
        }
        check::<IssueOutcome>();
        check::<ReviewOutcome>();
    }
}
