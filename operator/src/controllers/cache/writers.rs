//! The view of Writers that Streams and Subscriptions need: names, availability and bindings.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use kube::ResourceExt;
use kube::core::DeserializeGuard;
use kube::runtime::reflector::ObjectRef;
use parking_lot::Mutex;
use pyramid_crds::condition::ConditionStatus::{False, True, Unknown};
use pyramid_crds::condition::{find, reasons, types};
use pyramid_crds::stream::WriterRef;
use pyramid_crds::writer::{AllowedFrom, Writer};
use pyramid_crds::{Stream, annotation};
use tokio::sync::Notify;

use crate::status::DesiredCondition;
use crate::writer_client::{AdminError, ReplicaClient, WriterPool};

/// The length of a cluster id in bytes.
const CLUSTER_ID_LEN: usize = 16;
/// The grace period for a Writer restart. Shorter outages are not written to the status of its
/// Streams, of which there may be thousands.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The namespace and name of a Writer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct WriterName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl WriterName {
    pub(crate) fn from_writer(writer: &Writer) -> Self {
        Self {
            namespace: writer.namespace().unwrap_or_default(),
            name: writer.name_any(),
        }
    }

    /// Resolves the `writerRef` of a Stream in the namespace `own`.
    pub(crate) fn from_reference(reference: &WriterRef, own: &str) -> Self {
        let namespace = reference.namespace.as_deref().unwrap_or(own);
        Self {
            namespace: namespace.to_owned(),
            name: reference.name.clone(),
        }
    }

    /// Returns the Writer in the Stream's `spec.writerRef`.
    pub(crate) fn from_stream(stream: &Stream) -> Option<Self> {
        let namespace = stream.metadata.namespace.as_deref().unwrap_or_default();
        Some(Self::from_reference(
            stream.spec.writer_ref.as_ref()?,
            namespace,
        ))
    }
}

impl fmt::Display for WriterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A bootstrapped Writer, to which declarations can be sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WriterTarget {
    pub(crate) name: WriterName,
    pub(crate) cluster_id: [u8; CLUSTER_ID_LEN],
}

impl WriterTarget {
    pub(crate) fn leader(&self, writers: &WriterPool) -> Result<ReplicaClient, AdminError> {
        writers.leader(&self.name.namespace, &self.name.name)
    }

    /// Returns `None` until the Writer has a member, because an earlier declaration could reach a
    /// cluster that is never bootstrapped. A terminating Writer is included, since it outlives its
    /// Streams.
    pub(crate) fn from_writer(writer: &Writer) -> Option<Self> {
        let status = writer.status.as_ref()?;
        if status.members.is_empty() {
            return None;
        }
        let cluster_id = cluster_id(status.cluster_id.as_deref()?)?;
        Some(Self {
            name: WriterName::from_writer(writer),
            cluster_id,
        })
    }
}

/// Whether a Writer accepts appends, according to its status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WriterAvailability {
    /// The Writer accepts appends, or nothing indicates otherwise.
    Up,
    /// The Writer is unavailable but may be restarting. Holds the rest of the grace period.
    Restarting(Duration),
    /// The Writer is down, or refuses appends. The text includes the reason of its `Ready` condition
    /// but not the message, which may change with every Pod restart.
    Down(String),
    /// The operator cannot reach the Writer, although clients may.
    Unreachable(String),
}

impl WriterAvailability {
    pub(crate) fn from_status(writer: &Writer, now: Timestamp) -> Self {
        let Some(reason) = outage_reason(writer) else {
            return Self::Up;
        };
        let conditions = writer
            .status
            .as_ref()
            .map(|status| &*status.conditions)
            .unwrap_or_default();
        let ready = find(conditions, types::READY);
        // This condition stays Unknown while no replica leads, even if `Ready` flips between
        // False and Unknown.
        let bucket = find(conditions, types::OBJECT_STORE_READY);
        let bucket = bucket.filter(|c| c.status == Unknown.as_str());
        let since = ready
            .into_iter()
            .chain(bucket)
            .map(|c| c.last_transition_time.0)
            .min();
        // A time in the future is caused by clock skew.
        let elapsed = Duration::try_from(now.duration_since(since.unwrap_or(now)));
        let remaining = RESTART_GRACE_PERIOD.saturating_sub(elapsed.unwrap_or_default());
        let name = WriterName::from_writer(writer);
        if !remaining.is_zero() {
            Self::Restarting(remaining)
        } else if ready.is_some_and(|ready| ready.status == Unknown.as_str()) {
            let text = format!("The operator cannot reach Writer {name}: {reason}");
            Self::Unreachable(format!("{text}; see its conditions"))
        } else if reason == reasons::APPENDS_REFUSED {
            Self::Down(format!("Writer {name} refuses appends; see its conditions"))
        } else {
            Self::Down(format!(
                "Writer {name} is not ready: {reason}; see its conditions"
            ))
        }
    }

    /// Returns the condition `Available` of a Stream. The Stream's own errors come first, and a Writer
    /// outage takes precedence over the failed calls that it causes.
    pub(crate) fn condition(
        &self,
        accepted: &DesiredCondition,
        programmed: &DesiredCondition,
        ready: &DesiredCondition,
    ) -> DesiredCondition {
        let is_own = accepted.status != True || programmed.status == False;
        let (status, reason, text) = match self {
            Self::Down(text) if !is_own => (False, reasons::WRITER_NOT_READY, &**text),
            Self::Unreachable(text) if !is_own => (Unknown, reasons::ADMIN_UNREACHABLE, &**text),
            Self::Up | Self::Restarting(_) | Self::Down(_) | Self::Unreachable(_) => {
                let mut steps = [accepted, programmed, ready].into_iter();
                match steps.find(|it| it.status != True) {
                    Some(failing) => (failing.status, failing.reason, &*failing.message),
                    None => (True, reasons::AS_EXPECTED, "The Stream accepts appends"),
                }
            }
        };
        DesiredCondition::new(types::AVAILABLE, status, reason, text)
    }

    /// Returns when to requeue an idle object. No watch event marks the end of the grace period, so
    /// that needs a timer.
    pub(crate) fn requeue_after(&self, resync: Duration) -> Duration {
        match self {
            Self::Restarting(remaining) => *remaining,
            Self::Up | Self::Down(_) | Self::Unreachable(_) => resync,
        }
    }
}

/// Returns the `Ready` reason of a bootstrapped Writer that has no leader, or refuses appends.
pub(crate) fn outage_reason(writer: &Writer) -> Option<&str> {
    let status = writer
        .status
        .as_ref()
        .filter(|status| !status.members.is_empty())?;
    let ready = find(&status.conditions, types::READY)?;
    let is_stopped = ready.status != True.as_str()
        && (status.leader.is_none() || ready.reason == reasons::APPENDS_REFUSED);
    is_stopped.then_some(ready.reason.as_str())
}

/// Parses 32 hexadecimal digits.
fn cluster_id(text: &str) -> Option<[u8; CLUSTER_ID_LEN]> {
    if text.len() != 2 * CLUSTER_ID_LEN || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    u128::from_str_radix(text, 16).ok().map(u128::to_be_bytes)
}

/// Returns whether Streams in `namespace` may bind to the Writer.
pub(crate) fn allows_namespace(writer: &Writer, namespace: &str) -> bool {
    match writer.spec.allowed_streams.from {
        AllowedFrom::Same => writer.namespace().as_deref() == Some(namespace),
        AllowedFrom::All => true,
    }
}

/// Returns whether Streams in the namespace with this UID may adopt the records of a deleted
/// namespace.
pub(crate) fn approves_namespace(writer: &Writer, namespace_uid: &str) -> bool {
    split_annotation(writer, annotation::APPROVED_NAMESPACES).any(|uid| uid == namespace_uid)
}

/// Returns the ids of the streams that the Writer's owner has marked for purging.
pub(crate) fn purged_streams(writer: &Writer) -> BTreeSet<u64> {
    split_annotation(writer, annotation::ERASE_STREAMS)
        .filter_map(|id| id.parse().ok())
        .collect()
}

/// Splits an annotation at commas and whitespace.
pub(crate) fn split_annotation<'a>(
    writer: &'a Writer,
    annotation: &'static str,
) -> impl Iterator<Item = &'a str> {
    let text = writer
        .annotations()
        .get(annotation)
        .map(String::as_str)
        .unwrap_or_default();
    let is_separator = |c: char| c == ',' || c.is_whitespace();
    text.split(is_separator).filter(|entry| !entry.is_empty())
}

type GuardedStream = DeserializeGuard<Stream>;

/// The Writer of each bound Stream, according to the watch on Streams.
///
/// The counts are only displayed in the status of Writers. They never decide whether a volume may
/// be deleted.
#[derive(Debug, Default)]
pub(crate) struct StreamBindings {
    state: Mutex<BindingsState>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct BindingsState {
    is_synced: bool,
    writers: HashMap<ObjectRef<GuardedStream>, WriterName>,
    /// The number of times that each Writer occurs in `writers`.
    counts: HashMap<WriterName, usize>,
}

impl BindingsState {
    /// Sets or removes the Writer of a Stream, and returns whether that changed anything.
    fn set(&mut self, stream: ObjectRef<GuardedStream>, writer: Option<WriterName>) -> bool {
        if self.writers.get(&stream) == writer.as_ref() {
            return false;
        }
        if let Some(before) = self.writers.remove(&stream)
            && let Some(count) = self.counts.remove(&before).filter(|count| *count > 1)
        {
            self.counts.insert(before, count - 1);
        }
        if let Some(writer) = writer {
            *self.counts.entry(writer.clone()).or_default() += 1;
            self.writers.insert(stream, writer);
        }
        true
    }
}

impl StreamBindings {
    /// Returns the number of Streams bound to the Writer, or `None` before the watch has synced.
    pub(crate) fn count(&self, writer: &WriterName) -> Option<usize> {
        let state = self.state.lock();
        state
            .is_synced
            .then(|| state.counts.get(writer).copied().unwrap_or_default())
    }

    /// Waits until the Stream count of any Writer changes. Only one waiter is supported.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Replaces all bindings. A Stream that cannot be decoded keeps its previous Writer.
    pub(crate) fn replace(&self, streams: &[Arc<GuardedStream>]) {
        let mut state = self.state.lock();
        let mut before = std::mem::take(&mut *state).writers;
        for stream in streams {
            let key = ObjectRef::from_obj(&**stream);
            let writer = match &stream.0 {
                Ok(stream) => WriterName::from_stream(stream),
                Err(_) => before.remove(&key),
            };
            state.set(key, writer);
        }
        state.is_synced = true;
        drop(state);
        self.changed.notify_one();
    }

    /// Updates one binding. A Stream that cannot be decoded keeps its previous Writer.
    pub(super) fn set(&self, stream: &GuardedStream) {
        let Ok(readable) = &stream.0 else { return };
        let key = ObjectRef::from_obj(stream);
        let writer = WriterName::from_stream(readable);
        if self.state.lock().set(key, writer) {
            self.changed.notify_one();
        }
    }

    pub(super) fn remove(&self, stream: &ObjectRef<GuardedStream>) {
        if self.state.lock().set(stream.clone(), None) {
            self.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn cluster_id_needs_32_hex_digits() {
        let text = "00112233445566778899aabbccddeeFF";
        let bytes = [
            0, 17, 34, 51, 68, 85, 102, 119, 136, 153, 170, 187, 204, 221, 238, 255,
        ];
        assert_eq!(cluster_id(text), Some(bytes));
        for invalid in [
            "",
            &text[1..],
            "+0112233445566778899aabbccddeeff",
            "x0112233445566778899aabbccddeeff",
        ] {
            assert_eq!(cluster_id(invalid), None, "{invalid}");
        }
    }

    fn writer(yaml: &str) -> Writer {
        serde_saphyr::from_str(yaml).unwrap()
    }

    #[test]
    fn annotation_lists_split_at_commas_and_spaces() {
        let writer = writer(
            "metadata: {name: w, namespace: a, annotations: {
  pyramid.dev/approved-namespaces: 'one two,three', pyramid.dev/erase-streams: '7, 8 x 7'}}
spec: {objectStore: {bucket: abc}}",
        );
        let approved = ["one", "two", "three", "", "one two", "thre"]
            .map(|uid| approves_namespace(&writer, uid));
        assert_eq!(approved, [true, true, true, false, false, false]);
        assert_eq!(purged_streams(&writer), [7, 8].into());
    }

    #[test]
    fn writer_is_a_target_once_it_has_a_member() {
        let with = |members: &str| {
            writer(&format!(
                "metadata: {{name: w, namespace: a}}
spec: {{objectStore: {{bucket: abc}}}}
status: {{clusterID: 00112233445566778899aabbccddeeff, leader: w-writer-2, members: {members}}}"
            ))
        };
        let bootstrapped =
            WriterTarget::from_writer(&with("[{name: w-writer-2, id: '1'}]")).unwrap();
        assert_eq!(bootstrapped.name.to_string(), "a/w");
        assert_eq!(WriterTarget::from_writer(&with("[]")), None);
    }

    /// Returns a Writer with the given `Ready` condition and leader field.
    fn writer_with_ready(ready: &str, reason: &str, leader: &str) -> Writer {
        writer(&format!(
            "metadata: {{name: w, namespace: a}}
spec: {{objectStore: {{bucket: abc}}}}
status:
  {leader}
  members: [{{name: w-writer-0, id: '1'}}]
  conditions:
  - {{type: Ready, status: '{ready}', reason: {reason}, message: '',
     lastTransitionTime: '2030-01-01T00:00:00Z'}}"
        ))
    }

    const LEADER_YAML: &str = "leader: w-writer-0";

    #[test]
    fn writer_with_a_leader_is_not_stopped() {
        assert_eq!(
            outage_reason(&writer_with_ready("False", "NoLeader", "")),
            Some("NoLeader")
        );
        assert_eq!(
            outage_reason(&writer_with_ready("True", "Ready", LEADER_YAML)),
            None
        );
        let unreachable = writer_with_ready("Unknown", "AdminUnreachable", "");
        assert_eq!(outage_reason(&unreachable), Some("AdminUnreachable"));
        assert_eq!(
            outage_reason(&writer_with_ready("False", "Starting", LEADER_YAML)),
            None
        );
        let mut unbootstrapped = writer_with_ready("False", "Starting", "");
        unbootstrapped.status.as_mut().unwrap().members.clear();
        assert_eq!(outage_reason(&unbootstrapped), None);
    }

    #[test]
    fn refused_appends_make_a_stream_unavailable() {
        let writer = writer_with_ready("False", "AppendsRefused", LEADER_YAML);
        let availability =
            WriterAvailability::from_status(&writer, "2030-01-01T00:00:30Z".parse().unwrap());
        let good = DesiredCondition::new(types::ACCEPTED, True, reasons::AS_EXPECTED, "");
        let text = "Writer a/w refuses appends; see its conditions";
        assert_eq!(
            availability.condition(&good, &good, &good),
            DesiredCondition::new(types::AVAILABLE, False, reasons::WRITER_NOT_READY, text)
        );
    }

    #[test]
    fn writer_is_down_after_the_grace_period() {
        let at = |time: &str| {
            WriterAvailability::from_status(
                &writer_with_ready("False", "VolumeUnusable", ""),
                time.parse::<Timestamp>().unwrap(),
            )
        };
        assert_eq!(
            at("2030-01-01T00:00:00Z"),
            WriterAvailability::Restarting(Duration::from_secs(30))
        );
        assert_eq!(
            at("2030-01-01T00:00:29.999Z"),
            WriterAvailability::Restarting(Duration::from_millis(1))
        );
        let text = "Writer a/w is not ready: VolumeUnusable; see its conditions";
        assert_eq!(
            at("2030-01-01T00:00:30Z"),
            WriterAvailability::Down(text.to_owned())
        );
        assert_eq!(
            at("2029-12-31T00:00:00Z"),
            WriterAvailability::Restarting(Duration::from_secs(30))
        );
        let later = "2030-01-02T00:00:00Z".parse().unwrap();
        assert_eq!(
            WriterAvailability::from_status(
                &writer_with_ready("True", "Ready", LEADER_YAML),
                later
            ),
            WriterAvailability::Up
        );
    }

    #[test]
    fn unreachable_writer_makes_availability_unknown() {
        let at = |writer: &Writer, time: &str| {
            WriterAvailability::from_status(writer, time.parse().unwrap())
        };
        let mut writer = writer_with_ready("Unknown", "AdminUnreachable", "");
        let restart = WriterAvailability::Restarting(Duration::from_secs(1));
        assert_eq!(at(&writer, "2030-01-01T00:00:29Z"), restart);
        let text =
            "The operator cannot reach Writer a/w: AdminUnreachable; see its conditions".to_owned();
        let unreachable = at(&writer, "2030-01-01T00:00:30Z");
        assert_eq!(unreachable, WriterAvailability::Unreachable(text.clone()));
        let good = |r#type| DesiredCondition::new(r#type, True, reasons::AS_EXPECTED, "");
        let accepted = good(types::ACCEPTED);
        let programmed = good(types::PROGRAMMED);
        assert_eq!(
            unreachable.condition(&accepted, &programmed, &good(types::READY)),
            DesiredCondition::new(types::AVAILABLE, Unknown, reasons::ADMIN_UNREACHABLE, text)
        );

        // The node is later found to be down, which must not restart the grace period.
        let conditions = &mut writer.status.as_mut().unwrap().conditions;
        let mut bucket = conditions[0].clone();
        bucket.type_ = types::OBJECT_STORE_READY.to_owned();
        conditions.push(bucket);
        conditions[0].status = "False".to_owned();
        conditions[0].last_transition_time =
            serde_json::from_str("\"2030-01-01T00:01:00Z\"").unwrap();
        let down = at(&writer, "2030-01-01T00:01:01Z");
        assert!(matches!(down, WriterAvailability::Down(_)), "{down:?}");
    }

    #[test]
    fn requeues_at_the_end_of_the_grace_period() {
        let resync = Duration::from_secs(300);
        let remaining = Duration::from_secs(29);
        assert_eq!(
            WriterAvailability::Restarting(remaining).requeue_after(resync),
            remaining
        );
        for availability in [
            WriterAvailability::Up,
            WriterAvailability::Down(String::new()),
        ] {
            assert_eq!(availability.requeue_after(resync), resync);
        }
    }

    fn stream(name: &str, spec: &Value) -> GuardedStream {
        serde_json::from_value(json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Stream",
            "metadata": {"name": name, "namespace": "shop"},
            "spec": spec,
        }))
        .unwrap()
    }

    fn stream_bound_to(name: &str, writer: &str) -> GuardedStream {
        stream(name, &json!({"writerRef": {"name": writer}}))
    }

    /// Returns a Stream whose spec cannot be decoded.
    fn undecodable_stream(name: &str) -> GuardedStream {
        stream(name, &json!({"writerRef": 7}))
    }

    fn count(bound: &StreamBindings, namespace: &str, name: &str) -> Option<usize> {
        bound.count(&WriterName {
            namespace: namespace.into(),
            name: name.into(),
        })
    }

    fn take_change(bound: &StreamBindings) -> bool {
        bound.changed().now_or_never().is_some()
    }

    #[test]
    fn count_is_unknown_before_sync() {
        let bound = StreamBindings::default();
        bound.set(&stream_bound_to("orders", "billing"));
        assert_eq!(count(&bound, "shop", "billing"), None);
        bound.replace(&[]);
        assert_eq!(count(&bound, "shop", "billing"), Some(0));
    }

    #[test]
    fn streams_are_counted_per_namespaced_writer() {
        let bound = StreamBindings::default();
        let elsewhere = json!({"writerRef": {"name": "billing", "namespace": "bank"}});
        let all = [
            stream_bound_to("a", "billing"),
            stream_bound_to("b", "billing"),
            stream("c", &elsewhere),
        ];
        bound.replace(&all.map(Arc::new));
        assert_eq!(count(&bound, "shop", "billing"), Some(2));
        assert_eq!(count(&bound, "bank", "billing"), Some(1));
        assert_eq!(count(&bound, "shop", "other"), Some(0));
    }

    #[test]
    fn only_count_changes_notify() {
        let bound = StreamBindings::default();
        bound.replace(&[Arc::new(stream("orders", &json!({})))]);
        assert!(take_change(&bound) && !take_change(&bound));
        bound.set(&stream_bound_to("orders", "billing"));
        assert!(take_change(&bound));
        bound.set(&stream_bound_to("orders", "billing"));
        assert!(!take_change(&bound));
        let key = ObjectRef::from_obj(&stream_bound_to("orders", "billing"));
        bound.remove(&key);
        assert!(take_change(&bound));
        bound.remove(&key);
        assert!(!take_change(&bound));
        assert_eq!(count(&bound, "shop", "billing"), Some(0));
    }

    #[test]
    fn undecodable_stream_keeps_its_binding() {
        let bound = StreamBindings::default();
        bound.replace(&[Arc::new(stream_bound_to("orders", "billing"))]);
        bound.set(&undecodable_stream("orders"));
        assert_eq!(count(&bound, "shop", "billing"), Some(1));
        bound.replace(&[
            Arc::new(undecodable_stream("orders")),
            Arc::new(undecodable_stream("other")),
        ]);
        assert_eq!(count(&bound, "shop", "billing"), Some(1));
        bound.replace(&[]);
        assert_eq!(count(&bound, "shop", "billing"), Some(0));
    }
}
