//! `pyramid replica`, `drain` and `keys` on Kubernetes, where only the operator may call the Admin
//! service. The commands read the status of the Writer object, and leave requests in its annotations.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use pyramid_crds::condition::{find, reasons, types};
use pyramid_crds::writer::{DEFAULT_NAME, KeyStatus, Member, Role, WriterStatus};
use pyramid_crds::{Writer, annotation};
use pyramid_protocol::pb::v1 as pb;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::print_transfer;
use super::report::ReplicaStatus;
use super::report::{TenantShare, WriterReport};
use crate::cluster::streams::format_condition;
use crate::cluster::{ChartRole, Cluster, SYSTEM_NAMESPACE, explain_api_error};
use crate::commands::drain::{DelayNotices, loss_error};
use crate::output::{Output, format_table};

/// How long the operator gets to carry out a transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the status may lag behind the removal of the request.
const STATUS_DELAY_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const NO_LEADER: &str = "the Writer has no leader; see `pyramid replica list`";
/// The type, status and title of the conditions that can need attention while a Writer is ready.
const WARNINGS: [(&str, &str, &str); 8] = [
    (types::STALLED, "True", "The Writer is stalled"),
    (types::KEY_BACKED_UP, "False", "The key is not backed up"),
    (types::STORAGE_READY, "False", "A volume needs attention"),
    (
        types::REPLICAS_SPREAD,
        "False",
        "The replicas are not spread",
    ),
    (
        types::NEAR_POD_LIMIT,
        "True",
        "The Writer is near its limit of Pods",
    ),
    (types::DRAINED, "False", "The drain has not finished"),
    (types::PAUSED, "True", "The Writer is paused"),
    (types::DELETING, "False", "The Writer waits to be deleted"),
];

impl Cluster {
    pub(super) async fn list_replicas(
        &self,
        name: Option<&str>,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let writer = self.select_writer(name).await?;
        let status = writer.status.clone().unwrap_or_default();
        let report = to_report(&writer);
        let notes = report.lines();
        ensure!(
            !status.members.is_empty(),
            "Writer {} has no members yet; {}",
            full_name(&writer),
            notes.join("; ")
        );
        let rows = status.members.iter().map(|member| {
            let Member {
                name,
                id,
                node_name,
                image,
                lag_entries,
                ..
            } = member.clone();
            let cells = [
                Some(id),
                Some(name),
                Some(role(member).to_owned()),
                lag_entries.map(|it| it.to_string()),
                node_name,
                image,
            ];
            cells
                .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
                .to_vec()
        });
        let heading = ["ID", "POD", "ROLE", "LAG", "NODE", "IMAGE"];
        let table = format_table(heading.len(), &heading, &rows.collect::<Vec<_>>());
        output.advise(table.into_iter().chain(notes), &report.replicas)
    }

    pub(crate) async fn replica_report(&self, name: Option<&str>) -> anyhow::Result<WriterReport> {
        Ok(to_report(&self.select_writer(name).await?))
    }

    pub(super) async fn transfer(
        &self,
        name: Option<&str>,
        to: Option<u64>,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let writer = self.select_writer(name).await?;
        let namespace = writer.namespace().unwrap_or_default();
        let name = writer.name_any();
        let members = writer
            .status
            .clone()
            .map(|status| status.members)
            .unwrap_or_default();
        let (from, successor) = choose_successor(&members, to)?;
        let start = Instant::now();
        self.annotate(
            &writer,
            annotation::TRANSFER_LEADERSHIP,
            Some(&successor.name),
        )
        .await?;
        let mut requested_at = start;
        while start.elapsed() < TRANSFER_TIMEOUT {
            let writer = self.read_writer(&namespace, &name).await?;
            if writer
                .annotations()
                .contains_key(annotation::TRANSFER_LEADERSHIP)
            {
                requested_at = Instant::now();
            } else if writer.status.and_then(|it| it.leader).as_ref() == Some(&successor.name) {
                return print_transfer(node_id(from), node_id(successor), start, output);
            } else if requested_at.elapsed() > STATUS_DELAY_MAX {
                bail!(
                    "{} did not become the leader; the reason is in `kubectl events --for pwr/{name} --namespace {namespace}`",
                    successor.name
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!(
            "the operator has not transferred leadership within {} s, and will do so once it can; check it with `pyramid install-check`",
            TRANSFER_TIMEOUT.as_secs()
        )
    }

    /// Sets or removes the annotation that drains a Writer, and waits for its effect. Returns the token
    /// of the drain, or `None` after an undo.
    pub(crate) async fn set_drained(
        &self,
        name: Option<&str>,
        drained: bool,
    ) -> anyhow::Result<Option<String>> {
        let writer = self.select_writer(name).await?;
        self.annotate(
            &writer,
            annotation::DRAIN,
            drained.then_some(annotation::TRUE),
        )
        .await?;
        let namespace = writer.namespace().unwrap_or_default();
        let mut notices = DelayNotices::new();
        let started = Instant::now();
        loop {
            let status = self
                .read_writer(&namespace, &writer.name_any())
                .await?
                .status
                .unwrap_or_default();
            let found = find(&status.conditions, types::DRAINED);
            if found.map(|it| &*it.status) == drained.then_some("True") {
                return Ok(status.drain_token);
            }
            if let Some(lost) = found.filter(|it| drained && it.reason == reasons::RECORDS_LOST) {
                // The condition may be from before the loss was accepted or restored.
                ensure!(
                    started.elapsed() < STATUS_DELAY_MAX,
                    loss_error(&lost.message)
                );
            }
            notices.print(found.map_or("the operator has not reacted yet", |it| &it.message));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the keys of a Writer as last seen by the operator.
    pub(crate) async fn keys(&self, name: Option<&str>) -> anyhow::Result<Vec<pb::KekInfo>> {
        let keys = self
            .select_writer(name)
            .await?
            .status
            .unwrap_or_default()
            .keys;
        ensure!(!keys.is_empty(), NO_LEADER);
        Ok(keys.into_iter().map(kek_info).collect())
    }

    /// Asks the operator to end the recovery window, and waits until it has ended.
    pub(crate) async fn end_window(&self, name: Option<&str>) -> anyhow::Result<()> {
        let writer = self.select_writer(name).await?;
        let before = writer.status.clone().unwrap_or_default();
        let token = before.recovery_window_token.context(NO_LEADER)?;
        self.annotate(&writer, annotation::END_RECOVERY_WINDOW, Some(&token))
            .await?;
        let namespace = writer.namespace().unwrap_or_default();
        let mut notices = DelayNotices::new();
        loop {
            let current = self.read_writer(&namespace, &writer.name_any()).await?;
            let is_same_object = current.uid() == writer.uid();
            let status = current.status.unwrap_or_default();
            ensure!(
                is_same_object && status.epoch == before.epoch,
                "the Writer was recovered or replaced, which cancels the request"
            );
            if status.recovery_window_token.is_some_and(|it| it != token) {
                return Ok(());
            }
            notices.print("the operator has not reacted yet; Ctrl-C does not cancel the request");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks the operator to discard an epoch, and waits until it has removed the request.
    pub(crate) async fn discard_epoch(&self, name: Option<&str>, epoch: u64) -> anyhow::Result<()> {
        let writer = self.select_writer(name).await?;
        let epoch_of = |writer: &Writer| u64::try_from(writer.status.as_ref()?.epoch?).ok();
        let own = epoch_of(&writer).context(NO_LEADER)?;
        ensure!(
            epoch != own,
            "the Writer is running in that epoch; name one that `pyramid verify` reports"
        );
        let request = format!("{epoch}@{own}");
        self.annotate(&writer, annotation::DISCARD_EPOCH, Some(&request))
            .await?;
        let namespace = writer.namespace().unwrap_or_default();
        let mut notices = DelayNotices::new();
        loop {
            let current = self.read_writer(&namespace, &writer.name_any()).await?;
            ensure!(
                current.uid() == writer.uid() && epoch_of(&current) == Some(own),
                "the Writer was recovered or replaced, which cancels the request"
            );
            let Some(pending) = current.annotations().get(annotation::DISCARD_EPOCH) else {
                return Ok(());
            };
            ensure!(
                *pending == request,
                "the request was refused or replaced, and its annotation now reads {pending:?}"
            );
            notices.print("the operator has not reacted yet; Ctrl-C does not cancel the request");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sets an annotation of a Writer, or removes it.
    async fn annotate(
        &self,
        writer: &Writer,
        key: &str,
        value: Option<&str>,
    ) -> anyhow::Result<()> {
        let namespace = writer.namespace().unwrap_or_default();
        let patch = Patch::Merge(json!({"metadata": {"annotations": {key: value}}}));
        let api = Api::<Writer>::namespaced(self.client.clone(), &namespace);
        match api
            .patch(&writer.name_any(), &PatchParams::default(), &patch)
            .await
        {
            Ok(_) => Ok(()),
            Err(error) => Err(explain_api_error(self, &error, &ChartRole::ADMIN, &namespace).await),
        }
    }

    /// Returns the named Writer, or else the one that the namespace has or uses.
    async fn select_writer(&self, name: Option<&str>) -> anyhow::Result<Writer> {
        let name = match name {
            Some(name) => name.to_owned(),
            None => match &self.nearby_writers().await[..] {
                [] => format!("{SYSTEM_NAMESPACE}/{DEFAULT_NAME}"),
                [only] => only.clone(),
                several => bail!(
                    "there are several Writers; add one of {}",
                    several.join(", ")
                ),
            },
        };
        let (namespace, name) = name.split_once('/').unwrap_or((&self.namespace, &name));
        self.read_writer(namespace, name).await
    }

    /// Returns the Writers in the namespace, or else those of its streams. The caller may lack the
    /// permission for either.
    async fn nearby_writers(&self) -> Vec<String> {
        let api = Api::<Writer>::namespaced(self.client.clone(), &self.namespace);
        let own = api
            .list(&ListParams::default())
            .await
            .map(|list| list.items)
            .unwrap_or_default();
        if !own.is_empty() {
            return own.iter().map(full_name).collect();
        }
        let discovery = self.discovery().await.ok().flatten();
        discovery
            .into_iter()
            .flat_map(|it| it.bootstrap.writers.into_keys())
            .collect()
    }

    async fn read_writer(&self, namespace: &str, name: &str) -> anyhow::Result<Writer> {
        match Api::<Writer>::namespaced(self.client.clone(), namespace)
            .get_opt(name)
            .await
        {
            Ok(writer) => writer.with_context(|| {
                format!(
                    "Writer {namespace}/{name} does not exist; list them with `kubectl get pwr -A`"
                )
            }),
            Err(error) => {
                Err(explain_api_error(self, &error, &ChartRole::VIEW_WRITERS, namespace).await)
            }
        }
    }
}

/// Returns why a condition is false. The text is empty if it is true, and `None` if it is unknown.
fn condition_error(status: &WriterStatus, kind: &str) -> Option<String> {
    let condition = find(&status.conditions, kind).filter(|it| it.status != "Unknown")?;
    Some(if condition.status == "True" {
        String::new()
    } else {
        format_condition(condition)
    })
}

fn problems(status: &WriterStatus) -> Vec<String> {
    let mut notes: Vec<_> = status
        .members
        .iter()
        .filter_map(|member| {
            Some(format!(
                "replica {}: {}",
                member.id,
                member.message.as_ref()?
            ))
        })
        .collect();
    let ready = find(&status.conditions, types::READY).filter(|it| it.status != "True");
    notes.extend(ready.map(|it| format!("the Writer is not ready: {}", format_condition(it))));
    let degraded = find(&status.conditions, types::DEGRADED).filter(|it| it.status == "True");
    notes.extend(
        degraded
            .filter(|_| ready.is_none())
            .map(|it| it.message.clone()),
    );
    notes
}

fn to_report(writer: &Writer) -> WriterReport {
    let status = writer.status.clone().unwrap_or_default();
    let mut notes = problems(&status);
    let drained = find(&status.conditions, types::DRAINED).filter(|it| it.status == "True");
    notes.extend(drained.map(format_condition));
    let tenants = status.tenants.iter().map(|it| TenantShare {
        tenant: it.name.clone(),
        pool: it.pool.clone(),
        used_percent: it.used_percent,
    });
    WriterReport {
        replicas: status.members.iter().map(replica_status).collect(),
        notes,
        append_error: condition_error(&status, types::READY),
        warnings: warnings(&status),
        store: Some(format!("bucket {}", writer.spec.object_store.bucket)),
        store_error: condition_error(&status, types::OBJECT_STORE_READY),
        tenants: tenants.collect(),
    }
}

/// Returns the title and text of each warning, unless the `Ready` condition already has that text.
fn warnings(status: &WriterStatus) -> Vec<(&'static str, String)> {
    let ready = find(&status.conditions, types::READY).map(format_condition);
    let found = WARNINGS.into_iter().filter_map(|(kind, value, title)| {
        let condition = find(&status.conditions, kind).filter(|it| it.status == value)?;
        Some((title, format_condition(condition)))
    });
    found
        .filter(|(_, text)| ready.as_ref() != Some(text))
        .collect()
}

fn kek_info(key: KeyStatus) -> pb::KekInfo {
    pb::KekInfo {
        id: key.id,
        stream_count: u64::try_from(key.stream_count).unwrap_or_default(),
        unused: key.unused,
        active: key.active,
        waiting: key.message.unwrap_or_default(),
        needed_until_ms: key
            .needed_until_time
            .and_then(|it| u64::try_from(it.0.as_millisecond()).ok()),
        ..pb::KekInfo::default()
    }
}

fn replica_status(member: &Member) -> ReplicaStatus {
    let voter = match member.role {
        Role::Leader | Role::Follower => Some(true),
        Role::Learner => Some(false),
        Role::Unknown => None,
    };
    ReplicaStatus {
        id: node_id(member),
        role: role(member),
        lag_entries: member.lag_entries.and_then(|lag| u64::try_from(lag).ok()),
        voter,
        problems: member.message.iter().cloned().collect(),
        pod: Some(member.name.clone()),
        node: member.node_name.clone(),
        image: member.image.clone(),
        ..ReplicaStatus::default()
    }
}

fn full_name(writer: &Writer) -> String {
    format!(
        "{}/{}",
        writer.namespace().unwrap_or_default(),
        writer.name_any()
    )
}

fn node_id(member: &Member) -> u64 {
    member.id.parse().unwrap_or_default()
}

fn role(member: &Member) -> &'static str {
    match member.role {
        Role::Leader => "leader",
        Role::Learner => "learner",
        Role::Follower if member.message.is_some() => "unhealthy",
        Role::Follower => "follower",
        Role::Unknown => "unknown",
    }
}

/// Returns the leader, and the member with the id `to` or else a healthy follower.
fn choose_successor(members: &[Member], to: Option<u64>) -> anyhow::Result<(&Member, &Member)> {
    let leader = members.iter().find(|member| member.role == Role::Leader);
    let leader = leader.context(NO_LEADER)?;
    ensure!(members.len() > 1, "this Writer has a single replica");
    let Some(id) = to else {
        let followers = members.iter().filter(|member| role(member) == "follower");
        let successor = followers.min_by_key(|member| member.lag_entries.unwrap_or(i64::MAX));
        return Ok((
            leader,
            successor.context("no follower is healthy; see `pyramid replica list`")?,
        ));
    };
    let successor = members.iter().find(|member| node_id(member) == id);
    let successor = successor
        .with_context(|| format!("there is no replica {id}; see `pyramid replica list`"))?;
    if let Some(problem) = &successor.message {
        bail!("replica {id} cannot lead: {problem}");
    }
    Ok((leader, successor))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a status whose conditions have these types, statuses and reasons.
    fn status_with(conditions: &[[&str; 3]]) -> WriterStatus {
        let conditions = conditions.iter().map(|[kind, status, reason]| {
            let condition = json!({
                "type": kind, "status": status, "reason": reason, "message": "",
                "lastTransitionTime": "2030-01-01T00:00:00Z",
            });
            serde_json::from_value(condition).unwrap()
        });
        WriterStatus {
            conditions: conditions.collect(),
            ..WriterStatus::default()
        }
    }

    #[test]
    fn unknown_condition_is_neither_healthy_nor_failing() {
        let error =
            |status| condition_error(&status_with(&[["Ready", status, "Why"]]), types::READY);
        let expected = [Some(String::new()), Some("Why".to_owned()), None];
        assert_eq!(["True", "False", "Unknown"].map(error), expected);
        assert_eq!(condition_error(&status_with(&[]), types::READY), None);
    }

    #[test]
    fn each_condition_that_needs_attention_is_reported_once() {
        let report = |conditions: &[[&str; 3]]| {
            let status = status_with(conditions);
            json!([problems(&status), warnings(&status)])
        };
        let ready = ["Ready", "True", "Ready"];
        let stalled = ["Stalled", "True", "KeyLost"];
        assert_eq!(
            report(&[ready, ["KeyBackedUp", "True", "AsExpected"]]),
            json!([[], []])
        );
        assert_eq!(
            report(&[ready, ["KeyBackedUp", "False", "BackupUnconfirmed"]]),
            json!([[], [["The key is not backed up", "BackupUnconfirmed"]]])
        );
        assert_eq!(
            report(&[ready, stalled]),
            json!([[], [["The Writer is stalled", "KeyLost"]]])
        );
        assert_eq!(
            report(&[["Ready", "False", "KeyLost"], stalled]),
            json!([["the Writer is not ready: KeyLost"], []])
        );
        assert_eq!(
            report(&[["Ready", "False", "AppendsRefused"]]),
            json!([["the Writer is not ready: AppendsRefused"], []])
        );
    }

    #[test]
    fn successor_is_a_healthy_voter() {
        let members: Vec<Member> = serde_json::from_value(json!([
            {"name": "w-0", "id": "1", "role": "Follower", "lagEntries": 0,
                "message": "it is starting"},
            {"name": "w-1", "id": "2", "role": "Leader", "lagEntries": 0},
            {"name": "w-2", "id": "7", "role": "Follower", "lagEntries": 20},
        ]))
        .unwrap();
        let choose = |members: &[Member], to| match choose_successor(members, to) {
            Ok((leader, successor)) => format!("{} to {}", leader.name, successor.name),
            Err(error) => error.to_string(),
        };
        assert_eq!(choose(&members, None), "w-1 to w-2");
        assert_eq!(choose(&members, Some(7)), "w-1 to w-2");
        assert_eq!(
            choose(&members, Some(1)),
            "replica 1 cannot lead: it is starting"
        );
        assert!(choose(&members, Some(3)).starts_with("there is no replica 3"));
        assert!(choose(&members[..2], None).starts_with("no follower is healthy"));
        assert_eq!(
            choose(&members[1..2], None),
            "this Writer has a single replica"
        );
    }
}
