//! Finds Jobs whose outbox has no lasting sender.
//!
//! A Job's pusher stops with the Job. Rows that it could not send by then wait in the database until
//! another pusher sends the same stream from the same database.

use pyramid_crds::annotation::{OUTBOX, OUTBOX_SECRET, OUTBOX_URL};

use super::CheckFinding;
use super::pushers::outbox_streams;
use super::workloads::{Lifetime, Workload};

pub(super) const CHECK_NAME: &str = "senders";

/// Reports nothing if no Job has an outbox.
pub(super) fn check(namespace: &str, workloads: &[Workload]) -> Vec<CheckFinding> {
    let with_outbox = |lifetime| {
        let selected = workloads
            .iter()
            .filter(move |it| it.lifetime == lifetime && it.requests_pusher());
        selected.filter_map(move |it| Some((it, outbox_streams(namespace, it.annotation(OUTBOX)?))))
    };
    let lasting: Vec<_> = with_outbox(Lifetime::Lasting).collect();
    let mut findings = Vec::new();
    for (job, streams) in with_outbox(Lifetime::Job) {
        let mut unsent = Vec::new();
        for stream in streams {
            let senders = lasting.iter().filter(|it| it.1.contains(&stream));
            let mut senders = senders.map(|it| it.0).peekable();
            let Some(&first) = senders.peek() else {
                unsent.push(stream);
                continue;
            };
            // Two Secrets can hold two roles of one database, so a difference proves no fault.
            if !senders.any(|it| database(it) == database(job)) {
                let message = format!(
                    "{} and its lasting sender of {stream}, {}, have different Secrets or URLs; \
                     make sure that both use the same outbox",
                    job.name, first.name
                );
                findings.push(CheckFinding::info(CHECK_NAME, message));
            }
        }
        if !unsent.is_empty() {
            let message = format!(
                "{} has an outbox for {}, which no lasting workload sends, so rows can stay unsent \
                 after it ends; copy its outbox annotations to the Deployment in \
                 docs/examples/outbox-sender/",
                job.name,
                unsent.join(", ")
            );
            let fix = format!(
                "kubectl get {} --namespace {namespace} --output yaml",
                job.name.to_lowercase()
            );
            findings.push(CheckFinding::failed(CHECK_NAME, message, fix));
        }
    }
    if findings.is_empty() && with_outbox(Lifetime::Job).next().is_some() {
        let message = "each Job's outbox has a lasting sender";
        findings.push(CheckFinding::ok(CHECK_NAME, message));
    }
    findings
}

/// Returns the annotations that select the database of an outbox.
fn database(workload: &Workload) -> [Option<&str>; 2] {
    [OUTBOX_SECRET, OUTBOX_URL].map(|name| workload.annotation(name))
}

#[cfg(test)]
mod tests {
    use pyramid_crds::annotation::INJECT;
    use serde_json::json;

    use super::*;
    use crate::commands::install_check::CheckStatus::{Failed, Info, Ok};

    fn workload(lifetime: Lifetime, streams: &str, secret: &str) -> Workload {
        Workload {
            name: format!("{lifetime:?} a"),
            lifetime,
            metadata: json!({"annotations": {OUTBOX: streams, OUTBOX_SECRET: secret}}),
            spec: None,
        }
    }

    #[test]
    fn each_stream_of_a_job_needs_a_lasting_sender() {
        let lasting = |streams, secret| workload(Lifetime::Lasting, streams, secret);
        let mut opted_out = lasting("orders,bills", "db");
        opted_out.metadata["annotations"][INJECT] = json!("false");
        for (mut workloads, expected) in [
            (vec![], Failed),
            (vec![lasting("orders", "db")], Failed),
            (vec![lasting("orders,web/bills", "db")], Failed),
            (
                vec![workload(Lifetime::Stopped, "orders,bills", "db")],
                Failed,
            ),
            (vec![opted_out], Failed),
            (
                vec![lasting("orders", "db"), lasting("bills", "other")],
                Info,
            ),
            (
                vec![lasting("orders", "db"), lasting("shop/bills", "db")],
                Ok,
            ),
            (
                vec![lasting("bills", "other"), lasting("bills,orders", "db")],
                Ok,
            ),
        ] {
            workloads.push(workload(Lifetime::Job, "orders, bills", "db"));
            let states: Vec<_> = check("shop", &workloads)
                .iter()
                .map(|it| it.state)
                .collect();
            assert_eq!(states, [expected], "{workloads:?}");
        }
        assert_eq!(check("shop", &[lasting("orders", "db")]), []);
    }
}
