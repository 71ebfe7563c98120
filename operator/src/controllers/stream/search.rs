//! Searches all Writers for the records of a previous Stream, so that a recreated Stream does not
//! start empty on another Writer.
//!
//! A tenant can run its own image as a Writer, which then lists any name or never responds. A Stream
//! therefore trusts only the Writers that could be its default: those in its own namespace and in
//! the operator's. See docs/decisions/0029-a-lost-writer-is-never-replaced.md.

use std::collections::BTreeMap;

use futures::future::join_all;
use kube::core::DeserializeGuard;
use kube::{Resource as _, ResourceExt as _};
use pyramid_crds::Writer;

use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::ObjectKey;
use crate::controllers::cache::writers::{WriterName, WriterTarget, allows_namespace};
use crate::controllers::reconcile_loop::DeclarationLookup;

/// The Writers that have, or may have, a stream with the searched name.
pub(super) type SearchResults = BTreeMap<WriterName, StreamPresence>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamPresence {
    /// A trusted Writer has the stream.
    Stored,
    /// Another tenant's Writer lists the stream with the UID of the Stream's namespace.
    Claimed,
    /// A trusted Writer is still sending its first listing.
    Listing,
    /// A trusted Writer is unreachable, undecodable or not founded. A lost Writer that awaits its
    /// recovery is not founded either.
    Unknown,
}

/// Looks `name` up in all Writers. This calls only those that this process has not asked yet.
pub(super) async fn search(cache: &Cache, name: &ObjectKey) -> SearchResults {
    let scope = SearchScope {
        namespace: &name.namespace,
        namespace_uid: cache.namespace_uid(&name.namespace),
        operator_namespace: &cache.context.namespace,
    };
    let writers = cache.stores.writers.state();
    let results = join_all(
        writers
            .iter()
            .map(|writer| search_writer(cache, &scope, writer, name)),
    );
    results.await.into_iter().flatten().collect()
}

async fn search_writer(
    cache: &Cache,
    scope: &SearchScope<'_>,
    writer: &DeserializeGuard<Writer>,
    name: &ObjectKey,
) -> Option<(WriterName, StreamPresence)> {
    let namespace = writer.namespace()?;
    let target = writer.0.as_ref().ok().and_then(WriterTarget::from_writer);
    let lookup = match target {
        Some(target) => {
            let writers = &cache.context.writers;
            Some(
                cache
                    .declarations
                    .lookup_without_retry(writers, &target, name)
                    .await
                    .into(),
            )
        }
        None if cache.context.settings.allows_writers_in(&namespace) => None,
        // The Writer has never run, and will not start.
        None => return None,
    };
    let presence = scope.presence(writer, lookup.as_ref())?;
    Some((
        WriterName {
            namespace,
            name: writer.name_any(),
        },
        presence,
    ))
}

/// Determines which Writers a Stream trusts.
struct SearchScope<'a> {
    namespace: &'a str,
    /// The UID of the Stream's namespace. It is empty if the namespace is too new to be cached.
    namespace_uid: String,
    operator_namespace: &'a str,
}

impl SearchScope<'_> {
    /// Returns `None` if the Writer does not affect the Stream. A Writer that is undecodable or not
    /// founded has no `lookup`.
    fn presence(
        &self,
        writer: &DeserializeGuard<Writer>,
        lookup: Option<&DeclarationLookup>,
    ) -> Option<StreamPresence> {
        let writer_namespace = writer.namespace()?;
        let is_trusted = [self.namespace, self.operator_namespace].contains(&&*writer_namespace);
        match lookup {
            Some(DeclarationLookup::Done(known)) if is_trusted => {
                known.declared.is_some().then_some(StreamPresence::Stored)
            }
            Some(DeclarationLookup::Done(known)) => {
                let uid = &known.declared.as_ref()?.object.namespace_uid;
                (!uid.is_empty() && *uid == self.namespace_uid).then_some(StreamPresence::Claimed)
            }
            // A terminating Writer may never send a listing.
            _ if writer.meta().deletion_timestamp.is_some() => None,
            Some(DeclarationLookup::Pending) => is_trusted.then_some(StreamPresence::Listing),
            Some(DeclarationLookup::Failed(_)) | None => {
                let refuses = writer
                    .0
                    .as_ref()
                    .is_ok_and(|it| !allows_namespace(it, self.namespace));
                (is_trusted && !refuses).then_some(StreamPresence::Unknown)
            }
        }
    }
}

/// Returns the Writers with one of these results.
pub(super) fn writers_with<'a>(
    results: &'a SearchResults,
    wanted: &[StreamPresence],
) -> Vec<&'a WriterName> {
    results
        .iter()
        .filter(|(_, presence)| wanted.contains(presence))
        .map(|(name, _)| name)
        .collect()
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1 as pb;
    use serde_json::{Value, json};

    use super::StreamPresence::{Claimed, Listing, Stored, Unknown};
    use super::*;
    use crate::controllers::cache::declarations::{DeclarationState, DesiredState};
    use crate::controllers::fixture::writer_object;
    use crate::writer_client::AdminError;

    fn writer(namespace: &str, from: &str) -> Value {
        let mut writer = writer_object(namespace);
        writer["spec"]["allowedStreams"] = json!({"from": from});
        writer
    }

    fn listed(namespace_uid: &str) -> Option<DeclarationLookup> {
        let object = pb::ObjectRef {
            namespace_uid: namespace_uid.into(),
            ..Default::default()
        };
        let put = pb::PutStream {
            object: Some(object),
            ..Default::default()
        };
        let declared = Some(DesiredState::stream(&put).to_declaration(7, None));
        Some(DeclarationLookup::Done(DeclarationState {
            declared,
            last_sent: None,
        }))
    }

    /// Returns the results if the Writer has the stream of this namespace, has one with another
    /// namespace UID, has none, is being listed, is unreachable, and is not founded.
    fn presences(writer: Value) -> [Option<StreamPresence>; 6] {
        let writer = serde_json::from_value(writer).unwrap();
        let scope = SearchScope {
            namespace: "shop",
            namespace_uid: "u".into(),
            operator_namespace: "system",
        };
        let error = AdminError::Unreachable {
            address: "w:1".into(),
            message: "gone".into(),
        };
        let lookups = [
            listed("u"),
            listed("other"),
            Some(DeclarationLookup::Done(DeclarationState::default())),
            Some(DeclarationLookup::Pending),
            Some(DeclarationLookup::Failed(error)),
            None,
        ];
        lookups.map(|lookup| scope.presence(&writer, lookup.as_ref()))
    }

    #[test]
    fn only_a_listing_rules_out_a_trusted_writer() {
        let expected = [
            Some(Stored),
            Some(Stored),
            None,
            Some(Listing),
            Some(Unknown),
            Some(Unknown),
        ];
        for (namespace, from) in [
            ("shop", "Same"),
            ("system", "All"),
            ("system", "Undecodable"),
        ] {
            assert_eq!(presences(writer(namespace, from)), expected, "{from}");
        }
    }

    #[test]
    fn records_are_found_in_a_writer_that_no_longer_allows_them() {
        let expected = [Some(Stored), Some(Stored), None, Some(Listing), None, None];
        assert_eq!(presences(writer("system", "Same")), expected);
    }

    #[test]
    fn writer_of_another_tenant_must_know_the_namespace_uid() {
        assert_eq!(
            presences(writer("evil", "All")),
            [Some(Claimed), None, None, None, None, None]
        );
    }

    #[test]
    fn terminating_writer_is_searched_but_not_awaited() {
        let mut terminating = writer("system", "All");
        terminating["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z");
        assert_eq!(
            presences(terminating),
            [Some(Stored), Some(Stored), None, None, None, None]
        );
    }
}
