//! The parts of a Subscription that get past a rejected record: skips, retries and parking.
//!
//! A Writer refuses a declaration as a whole. Settings that cannot take effect are therefore left
//! out, so that they never block a change of the other ones.

use kube::ResourceExt;
use pyramid_crds::condition::ConditionStatus::{False, True};
use pyramid_crds::condition::{reasons, types};
use pyramid_crds::{Subscription, annotation};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{StreamName, key};

use crate::controllers::resolve::{StreamResolution, parking_target};
use crate::status::DesiredCondition;

/// Returns the skips of the declared `streams`, which have the form `namespace/name`.
pub(super) fn skips(
    subscription: &Subscription,
    streams: &[String],
) -> Result<Vec<pb::Skip>, String> {
    let own = subscription.namespace().unwrap_or_default();
    let mut skips = Vec::new();
    for skip in &subscription.spec.skips {
        let stream = format!("{}/{}", skip.namespace_or(&own), skip.stream);
        if streams.contains(&stream) {
            let resume_at = skip
                .resume_at
                .map(|it| position(it.stream_id, it.epoch, it.offset));
            skips.push(pb::Skip {
                stream,
                at: Some(position(skip.stream_id, skip.epoch, skip.offset)?),
                resume_at: resume_at.transpose()?,
                reason: skip.reason.clone(),
                to_offset: skip
                    .to_offset
                    .map_or(0, |offset| offset.try_into().unwrap_or(0)),
                key: key::parse(&skip.key).map_err(|error| format!("spec.skips: {error}"))?,
                park: skip.park,
            });
        }
    }
    Ok(skips)
}

fn position(stream_id: i64, epoch: i64, offset: i64) -> Result<pb::Position, String> {
    match (stream_id.try_into(), epoch.try_into(), offset.try_into()) {
        (Ok(stream_id), Ok(epoch), Ok(offset)) => Ok(pb::Position {
            stream_id,
            epoch,
            offset,
        }),
        _ => Err(format!(
            "spec.skips has an invalid position {stream_id}:{epoch}:{offset}"
        )),
    }
}

/// Returns the retry token of a cached Subscription, whose annotation is already a hash.
pub(super) fn retry_token(subscription: &Subscription) -> String {
    subscription
        .annotations()
        .get(annotation::RETRY)
        .cloned()
        .unwrap_or_default()
}

/// Returns the parking settings. A target that is missing or not allowed is declared too, because
/// the Writer checks it for each source, and its refusal explains the halt.
pub(super) fn parking(subscription: &Subscription, streams: &[String]) -> Option<pb::Parking> {
    let (namespace, name) = parking_target(subscription)?;
    let stream = format!("{namespace}/{name}");
    let on_reject = subscription.spec.on_reject.as_ref()?;
    let max_in_a_row = on_reject.max_in_a_row.try_into().ok()?;
    let after_seconds = on_reject.after_seconds.map_or(0, i32::unsigned_abs);
    let is_valid = stream.parse::<StreamName>().is_ok() && !streams.contains(&stream);
    is_valid.then_some(pb::Parking {
        stream,
        max_in_a_row,
        after_ms: after_seconds.saturating_mul(1_000),
    })
}

/// Returns `ParkingReady`, or `None` without `onReject`. It never affects `Ready`.
pub(super) fn parking_condition(
    subscription: &Subscription,
    resolution: &StreamResolution,
) -> Option<DesiredCondition> {
    let key = parking_target(subscription)?;
    let target = format!("{}/{}", key.0, key.1);
    let no = |reason, problem: String| {
        let text = format!("A rejected record halts its Stream, because {target} {problem}");
        Some(DesiredCondition::new(
            types::PARKING_READY,
            False,
            reason,
            text,
        ))
    };
    if resolution.streams.contains_key(&key) {
        let problem = "is one of spec.streams; park in a separate Stream";
        return no(reasons::PARKING_TARGET_INVALID, problem.to_owned());
    }
    if let Some((namespace, name)) = resolution.streams.keys().find(|source| source.0 != key.0) {
        let problem = format!(
            "is not in the namespace of {namespace}/{name}; park in that namespace, with one \
             Subscription per namespace"
        );
        return no(reasons::PARKING_TARGET_INVALID, problem);
    }
    let Some(found) = &resolution.parking_target else {
        let problem = if subscription.metadata.namespace.as_ref() == Some(&key.0) {
            "does not exist; create this Stream"
        } else {
            "does not exist, or does not let this namespace append; add the Subscription's accounts \
             to its spec.appenders. A new list replaces the default, so start it with \
             {serviceAccount: \"*\"} to keep the access of the Stream's own namespace"
        };
        return no(reasons::PARKING_TARGET_INVALID, problem.to_owned());
    };
    match (found.writer.as_ref(), resolution.writer()) {
        (Some(other), Some(writer)) if other != writer => {
            let problem = format!("is bound to another Writer; park in a Stream of {writer}");
            no(reasons::PARKING_TARGET_INVALID, problem)
        }
        (Some(_), Some(_)) if found.is_programmed => {
            let text =
                format!("Rejected records are parked in {target} if its permissions allow it");
            Some(DesiredCondition::new(
                types::PARKING_READY,
                True,
                reasons::AS_EXPECTED,
                text,
            ))
        }
        _ => no(
            reasons::STREAM_NOT_READY,
            "or a source is not ready yet".to_owned(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use pyramid_crds::subscription as crd;
    use pyramid_protocol::{StreamId, limits};

    use super::*;
    use crate::controllers::resolve::resolve;
    use crate::controllers::resolve::tests::{StreamList, stream, subscription};
    use crate::kubernetes::strip_subscription;

    #[test]
    fn crd_has_the_limits_of_the_protocol() {
        assert_eq!(crd::SKIPS_MAX, limits::SKIPS_MAX);
        assert_eq!(crd::SKIP_REASON_BYTES_MAX, limits::SKIP_REASON_BYTES_MAX);
        assert_eq!(crd::KEY_BYTES_MAX, limits::KEY_BYTES_MAX);
        assert_eq!(crd::STREAMS_MAX, limits::SUBSCRIPTION_STREAMS_MAX);
        assert_eq!(
            crd::PARKED_IN_A_ROW_MAX.try_into(),
            Ok(limits::PARKED_IN_A_ROW_MAX)
        );
        let largest = u64::try_from(crd::ID_MAX).unwrap();
        assert!(StreamId::new(largest).is_some() && StreamId::new(largest + 1).is_none());
    }

    #[test]
    fn only_skips_of_declared_streams_are_passed() {
        let subscription = subscription(
            "{skips: [{stream: a, streamID: 7, epoch: 0, offset: 3, toOffset: 6, key: k%00,
               park: true, reason: bad},
              {stream: gone, streamID: 8, epoch: 0, offset: 3, reason: bad},
              {stream: a, namespace: web, streamID: 9, epoch: 1, offset: 4, toOffset: 8, reason: lost,
               resumeAt: {streamID: 9, epoch: 2, offset: 1}}]}",
        );
        let at = |stream_id, epoch, offset| {
            Some(pb::Position {
                stream_id,
                epoch,
                offset,
            })
        };
        let skip = |stream: &str, at, resume_at, reason: &str| pb::Skip {
            stream: stream.into(),
            at,
            resume_at,
            reason: reason.into(),
            ..pb::Skip::default()
        };
        let expected = vec![
            pb::Skip {
                to_offset: 6,
                key: "k\0".into(),
                park: true,
                ..skip("shop/a", at(7, 0, 3), None, "bad")
            },
            pb::Skip {
                to_offset: 8,
                ..skip("web/a", at(9, 1, 4), at(9, 2, 1), "lost")
            },
        ];
        assert_eq!(
            skips(&subscription, &["shop/a".into(), "web/a".into()]),
            Ok(expected)
        );
    }

    #[test]
    fn retry_token_is_short_and_follows_the_whole_annotation() {
        let token = |value: Option<String>| {
            let mut subscription = subscription("{}");
            subscription
                .annotations_mut()
                .extend(value.map(|it| (annotation::RETRY.into(), it)));
            strip_subscription(&mut subscription);
            retry_token(&subscription)
        };
        let [a, again, b] = ["a", "a", "b"].map(|end| token(Some("x".repeat(100_000) + end)));
        assert!(a == again && a != b);
        assert_eq!(
            (a.len(), token(None).len()),
            (limits::RETRY_TOKEN_BYTES_MAX, 0)
        );
    }

    #[test]
    fn source_is_never_declared_as_the_target() {
        let parks = subscription(
            "{onReject: {parkTo: {name: a, namespace: shop}, maxInARow: 3, afterSeconds: 2}}",
        );
        assert_eq!(parking(&parks, &["shop/a".into()]), None);
        let expected = pb::Parking {
            stream: "shop/a".into(),
            max_in_a_row: 3,
            after_ms: 2_000,
        };
        assert_eq!(parking(&parks, &["shop/b".into()]), Some(expected));
    }

    #[test]
    fn condition_explains_an_unusable_target() {
        let bound = |namespace, name, writer: &str| {
            let spec = format!("{{writerRef: {{name: {writer}, namespace: a}}}}");
            let mut stream = stream(namespace, name, &spec);
            let status = "conditions: [{type: Programmed, status: 'True', reason: AsExpected,
                message: '', lastTransitionTime: '2030-01-01T00:00:00Z'}]";
            stream.status = Some(serde_saphyr::from_str(status).unwrap());
            stream
        };
        let streams = StreamList(vec![
            bound("shop", "orders", "w"),
            bound("shop", "parked", "w"),
            bound("shop", "remote", "v"),
            bound("web", "parked", "w"),
            stream("shop", "new", "{}"),
        ]);
        let invalid = "ParkingTargetInvalid";
        for (target, status, reason, words) in [
            ("name: parked", True, "AsExpected", "parked in shop/parked"),
            ("name: none", False, invalid, "shop/none does not exist"),
            ("name: new", False, "StreamNotReady", "not ready"),
            ("name: remote", False, invalid, "park in a Stream of a/w"),
            (
                "name: parked, namespace: web",
                False,
                invalid,
                "namespace of shop/orders",
            ),
            (
                "name: orders, namespace: shop",
                False,
                invalid,
                "one of spec.streams",
            ),
        ] {
            let spec =
                format!("{{streams: [{{name: orders}}], onReject: {{parkTo: {{{target}}}}}}}");
            let parks = subscription(&spec);
            let found = parking_condition(&parks, &resolve(&parks, &streams)).unwrap();
            assert_eq!((found.status, found.reason), (status, reason), "{target}");
            assert!(found.message.contains(words), "{found:?}");
        }
        let halts = subscription("{streams: [{name: orders}]}");
        assert_eq!(parking_condition(&halts, &resolve(&halts, &streams)), None);
    }
}
