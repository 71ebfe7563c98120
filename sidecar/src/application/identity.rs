//! [`HandlerIdentity`]: what stays the same when a subscription is renamed. This module performs no I/O.

use std::sync::Arc;

use pyramid_protocol::checksum::crc32c;
use pyramid_sql::ticket::Checks;

use super::Target;

/// The room in a ticket for the names of a Pod's other subscriptions.
const SIBLINGS_BYTES_MAX: usize = 1000;

/// The characters of the suffixes that Kubernetes generates, and their minimum number.
const GENERATED_CHARACTERS: &str = "bcdfghjklmnpqrstvwxz2456789";
const GENERATED_LEN_MIN: usize = 5;

/// Identifies the code that handles a subscription's pushes.
#[derive(Clone, Debug)]
pub(crate) struct HandlerIdentity {
    name: String,
    /// The Pod's other subscriptions. One handler may serve several on purpose.
    siblings: Vec<String>,
}

impl HandlerIdentity {
    /// `workload` is empty outside Kubernetes. The target is hashed, because its query may have a secret.
    pub(crate) fn new(workload: &str, target: &Target, own: &str, all: &[Arc<str>]) -> Self {
        let mut bytes = 0;
        let siblings = all.iter().filter(|it| ***it != *own).take_while(|it| {
            bytes += it.len() + "\"\",".len();
            bytes <= SIBLINGS_BYTES_MAX
        });
        Self {
            name: format!("{workload}/{:08x}", crc32c(target.to_string().as_bytes())),
            siblings: siblings.map(ToString::to_string).collect(),
        }
    }

    /// Returns the checks that store the identity with a position.
    pub(crate) fn checks(&self) -> Checks {
        Checks {
            handler: Some(self.name.clone()),
            ..Checks::default()
        }
    }

    /// Returns the checks that also look for a position under a former name.
    pub(crate) fn checks_for_start(&self) -> Checks {
        Checks {
            siblings: self.siblings.clone(),
            ..self.checks()
        }
    }
}

/// Returns a Pod's name without the suffixes that differ between the Pods of one workload. A service
/// account would not do, because unrelated workloads often share `default`.
pub(crate) fn workload_of(pod: &str) -> &str {
    let is_generated = |suffix: &str| {
        let is_random = suffix.chars().all(|it| GENERATED_CHARACTERS.contains(it));
        suffix.bytes().all(|it| it.is_ascii_digit())
            || (is_random && suffix.len() >= GENERATED_LEN_MIN)
    };
    let mut workload = pod;
    // A Deployment and a CronJob add two suffixes, and the other controllers one.
    for _ in 0..2 {
        match workload.rsplit_once('-') {
            Some((rest, suffix)) if is_generated(suffix) => workload = rest,
            Some(_) | None => break,
        }
    }
    workload
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_of_one_controller_have_one_workload() {
        for (pod, workload) in [
            ("billing-7d9f8c6b54-x2k9p", "billing"),
            ("billing-v2-7d9f8c6b54-x2k9p", "billing-v2"),
            ("billing-2-7d9f8c6b54-x2k9p", "billing-2"),
            ("billing-mailer-12", "billing-mailer"),
            ("billing-x2k9p", "billing"),
            ("billing-29310480-x2k9p", "billing"),
            ("billing-mailer", "billing-mailer"),
        ] {
            assert_eq!(workload_of(pod), workload);
        }
    }

    #[test]
    fn workload_port_and_path_each_make_another_handler() {
        let name = |workload, target: &str| {
            HandlerIdentity::new(workload, &target.parse().unwrap(), "s", &[]).name
        };
        let names = [
            name("a", "http://127.0.0.1:1/"),
            name("b", "http://127.0.0.1:1/"),
            name("a", "http://127.0.0.1:2/"),
            name("a", "http://127.0.0.1:1/v2"),
        ];
        assert_eq!(std::collections::BTreeSet::from(names).len(), 4);
    }

    #[test]
    fn siblings_are_the_other_subscriptions_that_fit() {
        let long = "l".repeat(SIBLINGS_BYTES_MAX - 7);
        let all = ["a", "own", &long, "b"].map(Arc::from);
        let identity = HandlerIdentity::new("", &Target::grpc("a:1".to_owned()), "own", &all);
        assert_eq!(identity.siblings, ["a", &long]);
    }
}
