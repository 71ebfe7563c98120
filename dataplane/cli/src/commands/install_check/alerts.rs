//! Reports that the chart's alerts are not installed, or that nothing collects their metrics.
//!
//! That fails no check, because a cluster can have another monitoring system.

use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};

use super::{CheckFinding, InstallChecker, upgrade_command};
use crate::cluster::is_missing_crd;

const CHECK_NAME: &str = "alerts";
/// The API group of the Prometheus operator.
const GROUP: &str = "monitoring.coreos.com";
const VERSION: &str = "v1";

/// The kind and the name of an object that the alerts need, and the chart value that creates it.
const OBJECTS: [(&str, &str, &str); 2] = [
    ("PrometheusRule", "pyramid", "monitoring.rules.enabled=true"),
    (
        "PodMonitor",
        "pyramid-writer",
        "monitoring.podMonitor.enabled=true",
    ),
];

impl InstallChecker {
    pub(super) async fn check_alerts(&self) -> CheckFinding {
        let finding = self.find_alerts().await;
        finding.unwrap_or_else(|error| self.skipped_finding(CHECK_NAME, &error))
    }

    async fn find_alerts(&self) -> kube::Result<CheckFinding> {
        let client = &self.cluster.client;
        let system = &self.system_namespace;
        // Discovery needs no permission, so every user learns this much.
        let served = match client
            .list_api_group_resources(&format!("{GROUP}/{VERSION}"))
            .await
        {
            Ok(list) => list.resources,
            Err(error) if is_missing_crd(&error) => Vec::new(),
            Err(error) => return Err(error),
        };
        let mut missing = Vec::new();
        let mut values = Vec::new();
        for (kind, name, value) in OBJECTS {
            if !served.iter().any(|it| it.kind == kind) {
                let message = format!(
                    "Pyramid's alerts are missing, because the cluster has no {kind} CRD; see \
                     docs/guides/monitor.md#set-up-alerts"
                );
                return Ok(CheckFinding::info(CHECK_NAME, message));
            }
            let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, VERSION, kind));
            let api = Api::<DynamicObject>::namespaced_with(client.clone(), system, &resource);
            if api.get_opt(name).await?.is_none() {
                missing.push(format!("{kind} {name}"));
                values.push(value);
            }
        }
        if missing.is_empty() {
            let message = "the alerting rules and PodMonitors exist";
            return Ok(CheckFinding::ok(CHECK_NAME, message));
        }
        let message = format!(
            "Pyramid's alerts are missing: namespace {system} has no {}",
            missing.join(" and no ")
        );
        Ok(CheckFinding {
            fix: Some(upgrade_command(system, &values.join(","))),
            ..CheckFinding::info(CHECK_NAME, message)
        })
    }
}
