//! The message that `pyramid dev` prints once it is ready.

use std::fmt::Write as _;

use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use pyramid_pusher::outbox;
use pyramid_storage::ClusterId;
use pyramid_telemetry::commands::{Command, complete_command};

use super::plan::{Delivery, Plan};
use crate::dev_dir::{DevDir, DevInfo};

/// The result of provisioning.
pub(super) struct ProvisionResult {
    pub(super) cluster_id: ClusterId,
    /// The node id of the leader.
    pub(super) leader: u64,
    /// The streams that were newly created.
    pub(super) created: Vec<StreamName>,
}

fn join(streams: &[StreamName]) -> String {
    let names: Vec<_> = streams.iter().map(StreamName::as_str).collect();
    names.join(", ")
}

/// Returns the startup message, with the addresses and suggested next commands.
pub(super) fn banner(
    running: &DevInfo,
    console: &str,
    dir: &DevDir,
    plan: &Plan,
    outboxes: &[outbox::Config],
    provisioned: &ProvisionResult,
) -> String {
    let mut text = String::from("Pyramid is ready.\n\n");
    let mut row = |name: &str, value: &str| {
        writeln!(text, "  {name:<8}{value}").expect("writing to a String cannot fail");
    };
    row("Console", console);
    for replica in &running.replicas {
        let pid = replica
            .pid()
            .map_or("not running".to_owned(), |pid| format!("pid {pid}"));
        let role = if u64::from(replica.id) == provisioned.leader {
            ", leader"
        } else {
            ""
        };
        row(
            "Writer",
            &format!("{}  (replica {}, {pid}{role})", replica.writer, replica.id),
        );
    }
    if running.replicas.is_empty() {
        row("Writer", &running.writer.to_string());
    }
    row("Admin", &running.addresses().1.join(","));
    row(
        "Local",
        &format!("{}  (for applications, with gRPC or HTTP)", running.local),
    );
    if let Some(address) = running.kafka {
        row("Kafka", &format!("{address}  (for producers only)"));
    }
    let writer = if running.replicas.is_empty() {
        "Writer"
    } else {
        "same port on each replica"
    };
    for (component, address) in [(writer, running.ops), ("pusher", running.pusher_ops)] {
        if let Some(address) = address {
            row(
                "Metrics",
                &format!("http://{address}/metrics  ({component})"),
            );
        }
    }
    let data = dir.path.display();
    row(
        "Data",
        &format!("{data}  (log, encryption key in kek, certificates in tls/)"),
    );
    row("Chunks", &running.object_store);
    for Delivery {
        subscription,
        target,
        ..
    } in &plan.deliveries
    {
        let pb::PutSubscription {
            name,
            streams,
            parking,
            ..
        } = subscription;
        let parked = parking
            .as_ref()
            .map(|it| format!(", parks in {}", it.stream));
        let streams = streams.join(", ");
        let parked = parked.unwrap_or_default();
        row(
            "Push",
            &format!("{streams} → {target}  (subscription {name}{parked})"),
        );
    }
    for (name, outbox) in outbox::names(outboxes).iter().zip(outboxes) {
        row("Outbox", &format!("{name} → {}", join(&outbox.streams)));
    }
    if !provisioned.created.is_empty() {
        row("Created", &join(&provisioned.created));
    }
    let subscribed = plan
        .deliveries
        .first()
        .and_then(|it| it.subscription.streams.first());
    let declared =
        subscribed
            .map(String::as_str)
            .or(plan.streams.keys().next().map(StreamName::as_str));
    let stream = declared.unwrap_or("orders");
    let command = |subcommand| Command::new(subcommand, stream).line();
    let append = command("stream append");
    let commands = [
        declared.is_none().then(|| command("stream create")),
        Some(format!("echo '{{\"item\":\"tea\"}}' | {append}")),
        Some(command("stream read")),
        subscribed.map(|_| "pyramid sub status".to_owned()),
        (!running.replicas.is_empty()).then(|| "pyramid replica list".to_owned()),
    ];
    text.push_str("\nIn another terminal:\n\n");
    for command in commands.iter().flatten() {
        text.push_str(&format!("  {}\n", complete_command(command)));
    }
    text.push_str("\nPress Ctrl-C to stop.");
    text
}
