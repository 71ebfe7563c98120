//! The pure function that computes the next step and the status of a Stream.

use std::sync::Arc;

use kube::ResourceExt;
use pyramid_crds::condition::ConditionStatus::{False, True, Unknown};
use pyramid_crds::condition::{reasons, types};
use pyramid_crds::writer::DeletionPolicy;
use pyramid_crds::{Stream, Writer, annotation, finalizer};
use pyramid_protocol::pb::{RECOVERED_UID, UNKNOWN_UID, v1 as pb};

use super::bind::{WriterSelection, missing_writer_message, select_writer};
use super::declaration::{permissions, settings};
use super::search::{SearchResults, StreamPresence, writers_with};
use crate::controllers::bootstrap::missing_entry_condition;
use crate::controllers::cache::declarations::{Declaration, DesiredState};
use crate::controllers::cache::writers::{
    WriterAvailability, WriterName, WriterTarget, allows_namespace, approves_namespace,
    purged_streams,
};
use crate::controllers::reconcile_loop::{
    DeclarationLookup, failure_condition, summarize_conditions,
};
use crate::status::DesiredCondition;

/// The inputs of [`decide`].
pub(super) struct StreamObservation<'a> {
    pub(super) stream: &'a Stream,
    /// The UID of the Stream's namespace, if this reconciliation has read it.
    pub(super) namespace_uid: Option<&'a str>,
    pub(super) writers: &'a [Arc<Writer>],
    /// Whether the bound Writer exists, but is not in `writers` because it cannot be decoded.
    pub(super) is_writer_undecodable: bool,
    /// The availability of the bound Writer.
    pub(super) availability: &'a WriterAvailability,
    pub(super) operator_namespace: &'a str,
    pub(super) trust_domain: &'a str,
    pub(super) lookup: &'a DeclarationLookup,
    /// The Writers with a stream of this name, if this reconciliation has searched for them.
    pub(super) search_results: Option<&'a SearchResults>,
    /// Whether a `DeleteStream` call of this reconciliation has succeeded.
    pub(super) is_purged: bool,
    /// Whether this process has found the records of a previous Stream with this name.
    pub(super) is_reattached: bool,
    /// Whether the namespace's `pyramid-bootstrap` maps the Stream to its Writer.
    pub(super) is_in_bootstrap: bool,
    /// Whether `pyramid-bootstrap` had to omit entries.
    pub(super) is_bootstrap_full: bool,
}

/// The next action of the controller.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "only one value exists at a time")]
pub(super) enum StreamAction {
    /// Wait for a change.
    Idle,
    /// Reconcile again soon.
    Requeue,
    /// Retry with backoff.
    Retry,
    /// Write `spec.writerRef`.
    Bind {
        writer: WriterName,
        ignored: Vec<String>,
    },
    /// Add the purge finalizer.
    AddFinalizer,
    /// Remove the purge finalizer.
    RemoveFinalizer,
    /// Remove the finalizer if the API server confirms that this Writer is deleted.
    ReleaseIfWriterDeleted(WriterName),
    /// Look up the Writer's current declaration.
    LookUp(WriterTarget),
    /// Search all Writers for the records of a previous Stream.
    Search,
    /// Read the UID of the namespace.
    ReadNamespace,
    /// Declare the stream in the Writer.
    Put {
        writer: WriterTarget,
        put: pb::PutStream,
        is_drift: bool,
    },
    /// Reopen the stream for appends.
    Open {
        writer: WriterTarget,
        stream_id: u64,
    },
    /// Revoke access to a stream from a deleted namespace, or one that its Writer no longer allows.
    Close {
        writer: WriterTarget,
        stream_id: u64,
    },
    /// Delete the stream's records.
    Purge {
        writer: WriterTarget,
        stream_id: u64,
    },
}

/// A step and the corresponding status.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StreamDecision {
    pub(super) step: StreamAction,
    pub(super) stream_id: Option<u64>,
    pub(super) desired: Vec<DesiredCondition>,
}

pub(super) fn decide(state: &StreamObservation<'_>) -> StreamDecision {
    let stream = state.stream;
    if stream.metadata.deletion_timestamp.is_some() {
        return decide_deletion(state);
    }
    let pending = |text: &str| pending_conditions(state, text);
    let decision = |step, desired| StreamDecision {
        step,
        stream_id: known_stream_id(stream),
        desired,
    };
    // Add the finalizer before declaring the stream, or a deletion in between would skip the purge.
    if requires_purge(stream) && !has_finalizer(stream) {
        return decision(StreamAction::AddFinalizer, pending("Adding the finalizer"));
    }
    if !requires_purge(stream) && has_finalizer(stream) {
        return decision(
            StreamAction::RemoveFinalizer,
            pending("Removing the finalizer"),
        );
    }
    let own = stream.metadata.namespace.as_deref().unwrap_or_default();
    let Some(reference) = &stream.spec.writer_ref else {
        return decide_unbound(state, own);
    };
    let name = WriterName::from_reference(reference, own);
    if state.is_writer_undecodable {
        let text = format!("Writer {name} cannot be decoded; see its conditions");
        return rejection(state, StreamAction::Idle, reasons::WRITER_NOT_READY, text);
    }
    let Some(writer) = find_writer(state.writers, &name) else {
        let text = missing_writer_message(&name, state.operator_namespace);
        return rejection(state, StreamAction::Idle, reasons::WRITER_NOT_FOUND, text);
    };
    if !allows_namespace(writer, own) {
        let text = format!(
            "Writer {name} only allows Streams from its own namespace; set its \
             spec.allowedStreams.from to All, or create a Stream with another name on another Writer"
        );
        let step = close_if_open(state, writer);
        return rejection(state, step, reasons::NOT_ALLOWED_BY_WRITER, text);
    }
    let put = match put_request(stream, state.trust_domain) {
        Ok(put) => put,
        Err(error) => {
            return rejection(
                state,
                StreamAction::Idle,
                reasons::INVALID_SPEC,
                error.to_string(),
            );
        }
    };
    let text = format!("Accepted by Writer {name}");
    let accepted = DesiredCondition::new(types::ACCEPTED, True, reasons::AS_EXPECTED, text);
    decide_accepted(state, writer, put, &accepted)
}

/// Binds a Stream to the Writer that has its records, or to the default Writer if none has.
fn decide_unbound(state: &StreamObservation<'_>, namespace: &str) -> StreamDecision {
    let Some(results) = state.search_results else {
        return start_search(state);
    };
    let holders = writers_with(results, &[StreamPresence::Stored, StreamPresence::Claimed]);
    let selection = match *holders.as_slice() {
        [] => select_writer(namespace, state.writers, state.operator_namespace),
        [holder] if results.get(holder) == Some(&StreamPresence::Stored) => {
            WriterSelection::Existing {
                writer: holder.clone(),
                ignored: Vec::new(),
            }
        }
        _ => return records_on_other_writer(state, &holders, "set spec.writerRef"),
    };
    let (writer, ignored) = match selection {
        WriterSelection::Existing { writer, ignored } => (writer, ignored),
        WriterSelection::NoDefault(text) => {
            return rejection(state, StreamAction::Idle, reasons::NO_DEFAULT_WRITER, text);
        }
    };
    let unsearched = writers_with(results, &[StreamPresence::Listing, StreamPresence::Unknown]);
    if let Some(other) = unsearched.into_iter().find(|other| **other != writer) {
        let text = format!(
            "Waiting for Writer {other}, which may have the records of a previous Stream with this \
             name; see its conditions, or set spec.writerRef if this name is new"
        );
        return rejection(
            state,
            StreamAction::Requeue,
            reasons::WRITER_NOT_READY,
            text,
        );
    }
    let desired = pending_conditions(state, &format!("Binding to Writer {writer}"));
    let step = StreamAction::Bind { writer, ignored };
    StreamDecision {
        step,
        stream_id: known_stream_id(state.stream),
        desired,
    }
}

/// Returns a decision unless an empty stream may be created in the Writer `own`. The Stream names
/// that Writer, so it does not wait for one that is unavailable.
fn block_creation(state: &StreamObservation<'_>, own: &WriterName) -> Option<StreamDecision> {
    let Some(results) = state.search_results else {
        return Some(start_search(state));
    };
    let mut holders = writers_with(results, &[StreamPresence::Stored, StreamPresence::Claimed]);
    holders.retain(|holder| *holder != own);
    if !holders.is_empty() {
        let action = "delete this Stream and create it again with spec.writerRef set";
        return Some(records_on_other_writer(state, &holders, action));
    }
    let is_listing = results
        .values()
        .any(|presence| *presence == StreamPresence::Listing);
    is_listing.then(|| StreamDecision {
        step: StreamAction::Requeue,
        ..start_search(state)
    })
}

fn start_search(state: &StreamObservation<'_>) -> StreamDecision {
    let desired = pending_conditions(state, "Searching the Writers for records with this name");
    StreamDecision {
        step: StreamAction::Search,
        stream_id: known_stream_id(state.stream),
        desired,
    }
}

fn records_on_other_writer(
    state: &StreamObservation<'_>,
    holders: &[&WriterName],
    action: &str,
) -> StreamDecision {
    let holders: Vec<_> = holders
        .iter()
        .map(|name| format!("Writer {name}"))
        .collect();
    let text = format!(
        "A previous Stream with this name has left records on {}; {action} to the Writer whose \
         records you want, or use another name; see docs/guides/use-several-writers.md",
        holders.join(" and ")
    );
    rejection(
        state,
        StreamAction::Idle,
        reasons::RECORDS_ON_OTHER_WRITER,
        text,
    )
}

/// Closes a stream that its Writer used to allow and that would otherwise keep accepting appends.
/// The records are retained.
fn close_if_open(state: &StreamObservation<'_>, writer: &Writer) -> StreamAction {
    let Some(bootstrapped) = WriterTarget::from_writer(writer) else {
        return StreamAction::Idle;
    };
    let known = match state.lookup {
        DeclarationLookup::Pending => return StreamAction::LookUp(bootstrapped),
        DeclarationLookup::Failed(_) => return StreamAction::Retry,
        DeclarationLookup::Done(known) => known,
    };
    // Recovered streams have a placeholder owner until the object with their name claims them.
    let owners = [state.stream.metadata.uid.as_deref(), Some(RECOVERED_UID)];
    let is_own = |declared: &&Declaration| owners.contains(&Some(&*declared.object.uid));
    match known.declared.as_ref().filter(is_own) {
        Some(declared) if !declared.is_closed() => StreamAction::Close {
            writer: bootstrapped,
            stream_id: declared.stream_id,
        },
        Some(_) | None => StreamAction::Idle,
    }
}

/// Computes the decision for a Stream that its Writer has accepted.
fn decide_accepted(
    state: &StreamObservation<'_>,
    writer: &Writer,
    mut put: pb::PutStream,
    accepted: &DesiredCondition,
) -> StreamDecision {
    let name = WriterName::from_writer(writer);
    let known_id = known_stream_id(state.stream);
    let outcome = |step, stream_id, status, reason, text: String| {
        let programmed = DesiredCondition::new(types::PROGRAMMED, status, reason, text);
        StreamDecision {
            step,
            stream_id,
            desired: conditions(state, accepted.clone(), programmed),
        }
    };
    let is_deleting = writer.metadata.deletion_timestamp.is_some();
    let Some(bootstrapped) = WriterTarget::from_writer(writer).filter(|_| !is_deleting) else {
        let text = if is_deleting {
            "is being deleted"
        } else {
            "is not ready yet"
        };
        let text = format!("Writer {name} {text}");
        return outcome(
            StreamAction::Idle,
            known_id,
            False,
            reasons::WRITER_NOT_READY,
            text,
        );
    };
    let pending = |step| {
        let text = format!("Configuring Writer {name}");
        outcome(step, known_id, Unknown, reasons::PENDING, text)
    };
    let known = match state.lookup {
        DeclarationLookup::Pending => return pending(StreamAction::LookUp(bootstrapped)),
        DeclarationLookup::Failed(error) => {
            let (status, reason, text) = failure_condition(error);
            return outcome(StreamAction::Retry, known_id, status, reason, text);
        }
        DeclarationLookup::Done(known) => known,
    };
    let declared_id = known.declared.as_ref().map(|declared| declared.stream_id);
    if let Some(lost) = known_id.filter(|_| known_id != declared_id) {
        let text = lost_stream_message(&name, lost);
        return outcome(
            StreamAction::Idle,
            known_id,
            False,
            reasons::STREAM_LOST,
            text,
        );
    }
    if known.declared.is_none()
        && let Some(blocked) = block_creation(state, &name)
    {
        return blocked;
    }
    let uid = state.stream.metadata.uid.as_deref().unwrap_or_default();
    let namespace_uid = match (&known.declared, state.namespace_uid) {
        // An object's namespace never changes.
        (Some(own), _) if own.object.uid == uid => own.object.namespace_uid.clone(),
        // A purge may be under way, which would also erase the appends to an adopted stream. The
        // Stream is reconciled again after it.
        (Some(left), _) if left.is_marked_for_purge(&purged_streams(writer)) => {
            return pending(StreamAction::Idle);
        }
        (_, None) => return pending(StreamAction::ReadNamespace),
        (Some(left), Some(read)) if !may_adopt(writer, left, read, known_id) => {
            return decide_unapproved(state, bootstrapped, left, read);
        }
        (_, Some(read)) => read.to_owned(),
    };
    if let Some(object) = &mut put.object {
        object.namespace_uid = namespace_uid;
    }
    let wanted = DesiredState::stream(&put);
    let Some(declared) = known
        .declared
        .as_ref()
        .filter(|declared| declared.matches(&wanted))
    else {
        let is_drift = known.last_sent.as_ref() == Some(&wanted);
        return pending(StreamAction::Put {
            writer: bootstrapped,
            put,
            is_drift,
        });
    };
    let stream_id = declared.stream_id;
    if declared.is_closed() {
        return pending(StreamAction::Open {
            writer: bootstrapped,
            stream_id,
        });
    }
    let (reason, text) = if state.is_reattached || was_reattached(state.stream) {
        let text = "adopted the records of a previous Stream";
        (
            reasons::REATTACHED,
            format!("Stored as stream {stream_id} in Writer {name}; {text}"),
        )
    } else {
        (
            reasons::AS_EXPECTED,
            format!("Stored as stream {stream_id} in Writer {name}"),
        )
    };
    outcome(StreamAction::Idle, Some(stream_id), True, reason, text)
}

/// Returns the message for a Stream whose id would change. Declaring it again would make it ready at
/// offset 0, or with other records.
fn lost_stream_message(writer: &WriterName, stream_id: u64) -> String {
    format!(
        "Writer {writer} does not have stream {stream_id}, which held the records of this Stream; \
         recover the Writer that had it, or delete this Stream and create it again to continue \
         without those records"
    )
}

/// Returns whether a Stream may adopt the records that it has not declared itself.
fn may_adopt(
    writer: &Writer,
    left: &Declaration,
    namespace_uid: &str,
    known_id: Option<u64>,
) -> bool {
    let is_entitled = match &*left.object.uid {
        // Recovering the Writer counts as its owner's approval for the released streams.
        RECOVERED_UID => true,
        // Only the operator writes the status, so the id proves that the records are this Stream's.
        UNKNOWN_UID => known_id == Some(left.stream_id),
        _ => left.object.namespace_uid == namespace_uid,
    };
    is_entitled || approves_namespace(writer, namespace_uid)
}

/// Computes the decision for a Stream whose name refers to records that are, or may be, from a deleted
/// namespace. It may adopt them only with the approval of the Writer's owner.
fn decide_unapproved(
    state: &StreamObservation<'_>,
    bootstrapped: WriterTarget,
    left: &Declaration,
    namespace_uid: &str,
) -> StreamDecision {
    let WriterName { namespace, name } = &bootstrapped.name;
    let stream_id = left.stream_id;
    let annotate =
        format!("kubectl annotate writers.pyramid.dev {name} -n {namespace} --overwrite");
    let approve = format!(
        "the Writer's owner can approve adopting the records: {annotate} {}={namespace_uid}",
        annotation::APPROVED_NAMESPACES
    );
    let text = if left.object.uid == UNKNOWN_UID {
        // These records have just been rescued, and may be the only copy.
        format!(
            "Writer {namespace}/{name} has recovered records with this name from their chunks, \
             which do not show their owner; {approve}"
        )
    } else {
        format!(
            "Writer {namespace}/{name} holds records from a deleted namespace with the same name; \
             {approve}, or erase them: {annotate} {}={stream_id}",
            annotation::ERASE_STREAMS
        )
    };
    let desired = rejected_conditions(state, reasons::NAMESPACE_NOT_APPROVED, text);
    let step = match left.is_closed() {
        true => StreamAction::Idle,
        false => StreamAction::Close {
            writer: bootstrapped,
            stream_id,
        },
    };
    StreamDecision {
        step,
        stream_id: None,
        desired,
    }
}

/// Computes the decision for a Stream that is being deleted.
fn decide_deletion(state: &StreamObservation<'_>) -> StreamDecision {
    let stream = state.stream;
    let outcome = |step, stream_id: Option<u64>, reason, text: String| {
        let deleting = DesiredCondition::new(types::DELETING, True, reason, text);
        let others = [
            types::READY,
            types::ACCEPTED,
            types::PROGRAMMED,
            types::AVAILABLE,
        ]
        .map(|r#type| DesiredCondition {
            status: False,
            ..deleting.with_type(r#type)
        });
        let desired = others.into_iter().chain([deleting]).collect();
        StreamDecision {
            step,
            stream_id,
            desired,
        }
    };
    let known_id = known_stream_id(stream);
    let purging = |step, stream_id, text: String| outcome(step, stream_id, reasons::DELETING, text);
    let unreachable = |step, text| outcome(step, known_id, reasons::ADMIN_UNREACHABLE, text);
    let release = |text: &str| purging(StreamAction::RemoveFinalizer, known_id, text.to_owned());
    if !has_finalizer(stream) {
        return purging(
            StreamAction::Idle,
            known_id,
            "The Stream is being deleted".to_owned(),
        );
    }
    let forced = stream.annotations().get(annotation::FORCE_DELETE);
    if forced.is_some_and(|value| value == annotation::TRUE) || !requires_purge(stream) {
        return release("Deleting the Stream without erasing its records");
    }
    if state.is_purged {
        // The deletion is in the Writer's log, so the Writer finishes it without the Stream.
        return release("The Writer deletes the objects after the recovery window");
    }
    let Some(name) = WriterName::from_stream(stream) else {
        return release("The Stream was never bound to a Writer");
    };
    let Some(writer) = find_writer(state.writers, &name) else {
        let text = format!("Writer {name} no longer exists");
        return unreachable(StreamAction::ReleaseIfWriterDeleted(name), text);
    };
    let Some(bootstrapped) = WriterTarget::from_writer(writer) else {
        if known_id.is_none() {
            return release("The Stream has no records to erase");
        }
        let text = format!("Writer {name} is not ready yet");
        return unreachable(StreamAction::Requeue, text);
    };
    let known = match state.lookup {
        DeclarationLookup::Pending => {
            let text = format!("Querying Writer {name}");
            return purging(StreamAction::LookUp(bootstrapped), known_id, text);
        }
        DeclarationLookup::Failed(error) => {
            let text = error.to_string();
            return unreachable(StreamAction::Retry, text);
        }
        DeclarationLookup::Done(known) => known,
    };
    let uid = stream.metadata.uid.as_deref().unwrap_or_default();
    let stream_id = match &known.declared {
        // The records under this name belong to a previous or a later object.
        Some(Declaration { object, .. }) if object.uid != uid => {
            return release("The records belong to another Stream");
        }
        Some(declared) => Some(declared.stream_id),
        None => known_id,
    };
    let Some(stream_id) = stream_id else {
        return release("The Stream has no records to erase");
    };
    let step = StreamAction::Purge {
        writer: bootstrapped,
        stream_id,
    };
    purging(
        step,
        Some(stream_id),
        format!("Writer {name} is erasing the records"),
    )
}

/// Builds the request that declares the stream.
fn put_request(
    stream: &Stream,
    trust_domain: &str,
) -> Result<pb::PutStream, super::declaration::InvalidServiceAccount> {
    let metadata = &stream.metadata;
    let generation = metadata
        .generation
        .and_then(|generation| u64::try_from(generation).ok());
    Ok(pb::PutStream {
        object: Some(pb::ObjectRef {
            uid: metadata.uid.clone().unwrap_or_default(),
            generation: generation.unwrap_or_default(),
            ..Default::default()
        }),
        name: format!(
            "{}/{}",
            metadata.namespace.as_deref().unwrap_or_default(),
            metadata.name.as_deref().unwrap_or_default()
        ),
        settings: Some(settings(stream)),
        permissions: Some(permissions(stream, trust_domain)?),
        expected: None,
    })
}

fn pending_conditions(state: &StreamObservation<'_>, text: &str) -> Vec<DesiredCondition> {
    let accepted = DesiredCondition::new(types::ACCEPTED, Unknown, reasons::PENDING, text);
    conditions(state, accepted, not_programmed_condition())
}

fn rejection(
    state: &StreamObservation<'_>,
    step: StreamAction,
    reason: &'static str,
    text: String,
) -> StreamDecision {
    let desired = rejected_conditions(state, reason, text);
    StreamDecision {
        step,
        stream_id: known_stream_id(state.stream),
        desired,
    }
}

fn rejected_conditions(
    state: &StreamObservation<'_>,
    reason: &'static str,
    text: String,
) -> Vec<DesiredCondition> {
    let accepted = DesiredCondition::new(types::ACCEPTED, False, reason, text);
    conditions(state, accepted, not_programmed_condition())
}

fn not_programmed_condition() -> DesiredCondition {
    let text = "The Stream has not been accepted yet";
    DesiredCondition::new(types::PROGRAMMED, Unknown, reasons::PENDING, text)
}

fn conditions(
    state: &StreamObservation<'_>,
    accepted: DesiredCondition,
    programmed: DesiredCondition,
) -> Vec<DesiredCondition> {
    let ready = if state.is_in_bootstrap {
        DesiredCondition::new(
            types::READY,
            True,
            reasons::READY,
            "The Writer and the pushers have this spec",
        )
    } else {
        missing_entry_condition(state.is_bootstrap_full)
    };
    let available = state.availability.condition(&accepted, &programmed, &ready);
    let status = state.stream.status.as_ref();
    let previous = status.map(|it| &*it.conditions).unwrap_or_default();
    let mut all = summarize_conditions(state.stream, previous, accepted, programmed, ready, |_| {
        false
    });
    all.push(available);
    all
}

fn find_writer<'a>(writers: &'a [Arc<Writer>], name: &WriterName) -> Option<&'a Writer> {
    writers
        .iter()
        .map(AsRef::as_ref)
        .find(|writer| WriterName::from_writer(writer) == *name)
}

fn requires_purge(stream: &Stream) -> bool {
    match stream.spec.deletion_policy {
        DeletionPolicy::Retain => false,
        DeletionPolicy::Delete => true,
    }
}

fn has_finalizer(stream: &Stream) -> bool {
    stream
        .finalizers()
        .iter()
        .any(|name| name == finalizer::DELETE_RECORDS)
}

fn known_stream_id(stream: &Stream) -> Option<u64> {
    stream.status.as_ref()?.stream_id?.try_into().ok()
}

fn was_reattached(stream: &Stream) -> bool {
    let conditions = stream
        .status
        .as_ref()
        .map(|status| &*status.conditions)
        .unwrap_or_default();
    let programmed = pyramid_crds::condition::find(conditions, types::PROGRAMMED);
    programmed.is_some_and(|c| c.reason == reasons::REATTACHED)
}

#[cfg(test)]
mod tests;
