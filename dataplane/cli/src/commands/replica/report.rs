//! [`WriterReport`]: the health of a Writer and its problems, for `pyramid replica list` and the console.

use serde::Serialize;

use crate::exit::MissingRoleError;
use crate::problem::Problem;
use crate::problem::Severity::{Error, Warning};

/// The percentage of its share from which a tenant is a problem.
const SHARE_PERCENT_MAX: i64 = 90;

const UNKNOWN_APPENDS: &str = "Appends may be failing";

/// The fields are what the console gets.
#[derive(Debug, Serialize)]
pub(crate) struct WriterReport {
    pub(super) replicas: Vec<ReplicaStatus>,
    /// What is wrong with the replicas.
    #[serde(skip)]
    pub(super) notes: Vec<String>,
    /// Why all appends fail. It is empty if they work, and `None` if that is unknown.
    pub(super) append_error: Option<String>,
    /// The title and text of each other condition that needs attention, on Kubernetes.
    #[serde(skip)]
    pub(super) warnings: Vec<(&'static str, String)>,
    pub(super) store: Option<String>,
    /// Why the object store fails. It is empty if it works, and `None` if that is unknown.
    pub(super) store_error: Option<String>,
    /// The shares that are closest to their limits.
    pub(super) tenants: Vec<TenantShare>,
}

/// One line of `pyramid replica list`. Scripts depend on the field names, which are the same for
/// every target. `None` means that a value is unknown there.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct ReplicaStatus {
    pub(super) id: u64,
    /// The address of its Writer service.
    pub(super) address: Option<String>,
    pub(super) role: &'static str,
    pub(super) term: Option<u64>,
    pub(super) matched_index: Option<u64>,
    /// The number of committed entries after the matched index. It is 0 only for a replica that can
    /// acknowledge.
    pub(super) lag_entries: Option<u64>,
    /// The age of its last message to the leader.
    pub(super) contact_age_ms: Option<u64>,
    /// Whether it votes, if that is known.
    pub(super) voter: Option<bool>,
    /// The WAL budget of the whole Writer, if this replica limits it.
    pub(super) smallest_wal_budget_bytes: Option<u64>,
    /// What keeps it from acknowledging or leading, and how it differs from the leader.
    pub(super) problems: Vec<String>,
    pub(super) pid: Option<u32>,
    /// Its Pod on Kubernetes, and the node and image of that Pod.
    pub(super) pod: Option<String>,
    pub(super) node: Option<String>,
    pub(super) image: Option<String>,
}

/// How much of its share of a pool a tenant uses.
#[derive(Debug, Serialize)]
pub(super) struct TenantShare {
    pub(super) tenant: String,
    pub(super) pool: String,
    pub(super) used_percent: i64,
}

impl WriterReport {
    /// Returns the problems, starting with what they mean for producers.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut problems: Vec<_> = self.impact().into_iter().collect();
        match self.store_error.as_deref() {
            Some("") => {}
            Some(error) => {
                let advice = format!("{error}; appends stop when the log is full");
                let title = "Records are not reaching the object store";
                problems.push(Problem::new(Error, title, advice));
            }
            None if problems.is_empty() => {
                let title = "The state of the object store is unknown";
                problems.push(Problem::new(Warning, title, ""));
            }
            None => {}
        }
        let warnings = self.warnings.iter();
        problems.extend(warnings.map(|(title, text)| Problem::new(Warning, *title, text)));
        problems.extend(self.tenants.iter().filter_map(TenantShare::problem));
        problems
    }

    /// Returns the lines that follow the table of `pyramid replica list`.
    pub(super) fn lines(&self) -> Vec<String> {
        let is_new = |it: &Problem| !it.advice.is_empty() && !self.has_note_on(&it.advice);
        let problems = self.problems().into_iter().filter(is_new);
        let problems = problems.map(|it| format!("{}: {}", it.title, it.advice));
        self.notes.iter().cloned().chain(problems).collect()
    }

    fn has_note_on(&self, text: &str) -> bool {
        self.notes.iter().any(|it| it.ends_with(text))
    }

    fn impact(&self) -> Option<Problem> {
        let problem = match self.append_error.as_deref() {
            Some("") if self.notes.is_empty() => return None,
            Some("") => Problem::new(Warning, "Appends work, but a replica needs attention", ""),
            Some(error) => Problem::new(Error, "Appends are failing", error),
            None => Problem::new(Error, UNKNOWN_APPENDS, "the state of the leader is unknown"),
        };
        let advice = problem.advice.clone();
        let is_new = |it: &&String| advice.is_empty() || !it.ends_with(&advice);
        Some(problem.with_causes(self.notes.iter().filter(is_new)))
    }
}

/// Explains why there is no report.
pub(crate) fn failure(error: &anyhow::Error) -> Problem {
    let text = format!("{error:#}");
    // A missing role is not a fault of the Writer.
    if error.is::<MissingRoleError>() {
        Problem::new(Warning, "The replicas cannot be shown", text)
    } else {
        Problem::new(Error, UNKNOWN_APPENDS, text)
    }
}

impl TenantShare {
    fn problem(&self) -> Option<Problem> {
        let Self {
            tenant,
            pool,
            used_percent,
        } = self;
        let effect = match pool.as_str() {
            "rate" => "its appends are refused; have it send less, or raise its quota",
            "metadata" => {
                "it cannot create streams, producers or subscriptions; delete some, or raise its \
                 share or the Writer's memory"
            }
            "wal" => {
                "its appends are refused until more records are shipped; check the object store, or \
                 have it send less"
            }
            "in_flight" => {
                "its appends are refused; have it use fewer sessions, or raise its share or the \
                 Writer's memory"
            }
            _ => {
                "its calls are refused, and its new Pods already from 90%; raise its share or the \
                 Writer's memory"
            }
        };
        (*used_percent >= SHARE_PERCENT_MAX).then(|| {
            let advice = format!(
                "it uses {used_percent}% of its share of the pool {pool}, and at 100% {effect}"
            );
            Problem::new(Warning, format!("Tenant {tenant} is at its limit"), advice)
        })
    }
}
