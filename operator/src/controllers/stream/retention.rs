//! How long records are kept: what the spec of a Stream says, in the units of the Writer.

use pyramid_crds::Stream;
use pyramid_protocol::pb::v1 as pb;

use crate::controllers::writer::quantity;

pub(super) fn settings(stream: &Stream) -> pb::StreamSettings {
    let retention = stream.spec.retention.clone().unwrap_or_default();
    let seconds = retention.max_age_seconds.and_then(|seconds| u64::try_from(seconds).ok());
    pb::StreamSettings {
        retention_ms: seconds.unwrap_or_default().saturating_mul(1_000),
        // The schema lets only sizes through; one that no number holds is never reached.
        retention_bytes: retention
            .max_bytes
            .map_or(0, |size| quantity::bytes(&size).unwrap_or(u64::MAX)),
        ..pb::StreamSettings::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_long_records_are_kept_is_told_in_the_units_of_the_writer() {
        let kept = |spec: &str| {
            let stream = format!("metadata: {{name: orders}}\nspec: {{{spec}}}");
            let settings = settings(&serde_saphyr::from_str(&stream).unwrap());
            (settings.retention_ms, settings.retention_bytes)
        };
        assert_eq!(kept(""), (0, 0));
        assert_eq!(kept("retention: {maxAgeSeconds: 604800}"), (604_800_000, 0));
        assert_eq!(kept("retention: {maxBytes: 10Gi}"), (0, 10 << 30));
        assert_eq!(kept("retention: {maxAgeSeconds: 60, maxBytes: 1500k}"), (60_000, 1_500_000));
    }
}
