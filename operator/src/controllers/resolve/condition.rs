//! Describes the resolution of a Subscription's Streams as the condition `ResolvedRefs`.
//!
//! The messages are built from the Subscription alone. Another namespace must not learn the readers
//! of a Stream, or whether the Stream exists.

use std::collections::BTreeSet;

use kube::ResourceExt;
use pyramid_crds::Subscription;
use pyramid_crds::condition::ConditionStatus::{False, True};
use pyramid_crds::condition::{reasons, types};
use pyramid_crds::stream::ANY_ACCOUNT;
use pyramid_protocol::limits::SUBSCRIPTION_STREAMS_MAX;

use super::StreamResolution;
use crate::status::DesiredCondition;

/// Returns the condition `ResolvedRefs`.
pub(crate) fn resolved_refs(
    subscription: &Subscription,
    resolution: &StreamResolution,
) -> DesiredCondition {
    let no =
        |reason, text: String| DesiredCondition::new(types::RESOLVED_REFS, False, reason, text);
    let count = resolution.streams.len();
    let missing = (!resolution.missing.is_empty())
        .then(|| format!("Streams not found: {}", join(&resolution.missing)));
    if let Some(text) = &resolution.bad_selector {
        no(
            reasons::INVALID_SPEC,
            format!("spec.streamSelector: {text}"),
        )
    } else if let Some(text) = size_error(subscription, resolution) {
        no(reasons::INVALID_SPEC, text)
    } else if let Some(first) = resolution.forbidden.first() {
        // The other names come last, because a long message is truncated.
        let others = (resolution.forbidden.len() > 1).then(|| {
            let names = join(resolution.forbidden.iter().skip(1));
            format!("Also not permitted: {names}")
        });
        let sentences = [Some(grant_advice(subscription, first)), others, missing];
        let sentences: Vec<_> = sentences.into_iter().flatten().collect();
        no(reasons::REF_NOT_PERMITTED, sentences.join(". "))
    } else if resolution.writers().len() > 1 {
        let writers: BTreeSet<_> = resolution
            .writers()
            .iter()
            .map(ToString::to_string)
            .collect();
        let text = format!(
            "The Streams are bound to multiple Writers ({}); create one Subscription per Writer",
            join(&writers)
        );
        no(reasons::INVALID_SPEC, text)
    } else if let Some(text) = missing {
        no(reasons::STREAM_NOT_FOUND, text)
    } else if count == 0 {
        let text = "No Stream matches spec.streamSelector";
        no(reasons::STREAM_NOT_FOUND, text.to_owned())
    } else {
        let text = format!("Resolved {count} Streams");
        DesiredCondition::new(types::RESOLVED_REFS, True, reasons::AS_EXPECTED, text)
    }
}

/// Explains why the Streams are too many, if they are. A selector can match more at any time.
pub(crate) fn size_error(
    subscription: &Subscription,
    resolution: &StreamResolution,
) -> Option<String> {
    let count = resolution.streams.len();
    let shards = subscription.spec.delivery.shards;
    let limit = SUBSCRIPTION_STREAMS_MAX / usize::try_from(shards).unwrap_or(1).max(1);
    let with = if shards > 1 {
        format!(" for {shards} shards")
    } else {
        String::new()
    };
    (count > limit).then(|| {
        format!(
            "The Subscription has {count} Streams, which exceeds the limit of {limit}{with}; split \
             them across several Subscriptions"
        )
    })
}

/// Explains how to let the Subscription read `stream`, without taking access from another reader.
fn grant_advice(subscription: &Subscription, stream: &str) -> String {
    let namespace = subscription.namespace().unwrap_or_default();
    let is_own = stream
        .split_once('/')
        .is_some_and(|(it, _)| it == namespace);
    let any = [ANY_ACCOUNT.to_owned()];
    let accounts = subscription.spec.service_accounts.as_deref();
    // Without quotes, YAML would read a name such as 123 as a number.
    let entry = |account: &String| {
        if is_own {
            format!("{{serviceAccount: \"{account}\"}}")
        } else {
            format!("{{namespace: \"{namespace}\", serviceAccount: \"{account}\"}}")
        }
    };
    let entries: Vec<_> = accounts.unwrap_or(&any).iter().map(entry).collect();
    let entries = entries.join(", ");
    // A Stream that refuses its own namespace has a list, which has already replaced the default.
    let grant = if is_own {
        format!(". Keep the entries of that Stream's spec.readers, and add {entries}")
    } else {
        format!(
            ", or that Stream does not exist. If the Stream has no spec.readers, set readers: \
             [{{serviceAccount: \"{ANY_ACCOUNT}\"}}, {entries}]. A list replaces the default, so \
             the first entry keeps the access of the Stream's own namespace. If the Stream has a \
             list, keep its entries, and add {entries}"
        )
    };
    format!(
        "Not every service account of the Subscription may read {stream}{grant}. To grant less, \
         list only the accounts that need the records in the Subscription's spec.serviceAccounts"
    )
}

fn join<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let names: Vec<_> = names.into_iter().map(String::as_str).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controllers::resolve::resolve;
    use crate::controllers::resolve::tests::{StreamList, stream, subscription};

    #[test]
    fn advised_list_admits_the_guest_and_the_owner() {
        let owner = {
            let mut owner = subscription("{streams: [{name: clicks}]}");
            owner.metadata.namespace = Some("web".into());
            owner
        };
        let with = |spec: &str| StreamList(vec![stream("web", "clicks", spec)]);
        for accounts in ["", ", serviceAccounts: ['123', 'true']"] {
            let spec = format!("{{streams: [{{name: clicks, namespace: web}}]{accounts}}}");
            let guest = subscription(&spec);
            let message = resolved_refs(&guest, &resolve(&guest, &with("{}"))).message;
            let list = &message[message.find("readers: [").unwrap()..=message.find(']').unwrap()];
            let shared = with(&format!("{{{list}}}"));
            for reader in [&guest, &owner] {
                let condition = resolved_refs(reader, &resolve(reader, &shared));
                assert_eq!(condition.status, True, "{list}");
            }
        }
    }

    #[test]
    fn advice_for_an_own_stream_extends_its_list() {
        let streams = ["a", "b"].map(|name| stream("shop", name, "{readers: []}"));
        let own =
            subscription("{streams: [{name: a}, {name: b}, {name: c}], serviceAccounts: [x]}");
        assert_eq!(
            resolved_refs(&own, &resolve(&own, &StreamList(streams.into()))).message,
            "Not every service account of the Subscription may read shop/a. Keep the entries of \
             that Stream's spec.readers, and add {serviceAccount: \"x\"}. To grant less, list only \
             the accounts that need the records in the Subscription's spec.serviceAccounts. Also \
             not permitted: shop/b. Streams not found: shop/c"
        );
    }
}
