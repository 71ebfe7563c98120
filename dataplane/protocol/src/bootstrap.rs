//! [`Bootstrap`]: the configuration that the operator publishes for the pushers of a namespace, in
//! the ConfigMap `pyramid-bootstrap`.
//!
//! It contains only what a pusher needs to reach a Writer and to probe its application: the
//! addresses of the issuer and the Writers, and which Writer serves which stream or subscription.
//! The Writer provides the rest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The name of the ConfigMap, which exists in every namespace that uses Pyramid.
pub const CONFIG_MAP: &str = "pyramid-bootstrap";
/// The ConfigMap key that holds the PEM-encoded trust bundle.
pub const TRUST_BUNDLE_KEY: &str = "ca.crt";
/// The ConfigMap key that holds the [`Bootstrap`] as JSON.
pub const BOOTSTRAP_KEY: &str = "bootstrap.json";
/// The token audience that the issuer accepts.
pub const ISSUER_AUDIENCE: &str = "pyramid-issuer";

/// The configuration for one namespace. Writers and streams are named `namespace/name`;
/// subscriptions have their bare name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bootstrap {
    /// The trust domain of all certificates.
    pub trust_domain: String,
    /// The issuer's `host:port`.
    pub issuer: String,
    /// The Writers that serve this namespace.
    #[serde(default)]
    pub writers: BTreeMap<String, WriterAddress>,
    /// The subscriptions in this namespace.
    #[serde(default)]
    pub subscriptions: BTreeMap<String, SubscriptionRoute>,
    /// Maps the streams that this namespace's service accounts may append to or read to their
    /// Writers. The entry `shop/*` covers all streams in the namespace `shop` without an entry of
    /// their own, so the map does not grow with the number of streams.
    #[serde(default)]
    pub streams: BTreeMap<String, String>,
    /// The number of subscriptions and streams that did not fit into the ConfigMap.
    #[serde(default)]
    pub omitted: usize,
}

/// Returns the wildcard key for a namespace in [`Bootstrap::streams`].
#[must_use]
pub fn other_streams(namespace: &str) -> String {
    format!("{namespace}/*")
}

/// Looks up the stream `namespace/name` in a map that is keyed like [`Bootstrap::streams`].
#[must_use]
pub fn find_stream<'a, T>(streams: &'a BTreeMap<String, T>, name: &str) -> Option<&'a T> {
    streams.get(name).or_else(|| {
        let (namespace, _) = name.split_once('/')?;
        streams.get(&other_streams(namespace))
    })
}

/// The connection details of a Writer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WriterAddress {
    /// The `host:port` of each replica's client port.
    pub replicas: Vec<String>,
    /// The PEM-encoded CAs for the object store. If absent, the image's CAs are used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_store_ca: Option<String>,
    /// Whether the object store uses plain HTTP.
    #[serde(default)]
    pub object_store_http: bool,
}

/// What a pusher needs to attach to a subscription, and to probe its handler without a Writer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SubscriptionRoute {
    /// The subscription's Writer, as a key of [`Bootstrap::writers`]. It has none while its streams
    /// are missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<String>,
    /// The port on which the application receives pushes.
    pub port: u16,
    /// The path of the application's HTTP handler, or `None` for gRPC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_path: Option<String>,
    /// Whether the handler is an endpoint for at-least-once delivery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub at_least_once: bool,
    /// Whether that endpoint gets many records in one request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub batch: bool,
    /// The path on which that endpoint is probed, or `None` for a [`ContainerProbe`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_path: Option<String>,
    /// The first stream that the subscription lists, which a probe names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_stream: Option<String>,
    /// The limits of the pushes.
    #[serde(flatten)]
    pub limits: PushLimits,
}

/// The `httpGet` probe of a container. The webhook passes a JSON list of them to the pusher, because
/// the port of a Subscription can change after the Pod was admitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerProbe {
    /// The ports that the container declares. `None` stands for all, in the Pod's only container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_ports: Option<Vec<u16>>,
    /// The port of the probe.
    pub port: u16,
    /// The path and query, with a leading slash.
    pub path: String,
    /// The names and values of the request's headers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
}

impl ContainerProbe {
    /// Returns the probe of the container that listens on `port`, if that is known.
    #[must_use]
    pub fn find(probes: &[Self], port: u16) -> Option<&Self> {
        let has_port = |it: &&Self| {
            it.container_ports
                .as_ref()
                .is_none_or(|ports| ports.contains(&port))
        };
        let on_port = probes.iter().find(|it| it.port == port);
        on_port.or_else(|| probes.iter().find(has_port))
    }
}

/// The limits that an application sets for its pushes. A push has at least one record regardless.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PushLimits {
    /// The maximum number of records, or `None` for the protocol's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub push_records_max: Option<u32>,
    /// The maximum size of the encoded batches in bytes, or `None` for the protocol's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub push_bytes_max: Option<u32>,
    /// The maximum number of open requests, or `None` for the pusher's own limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrency_max: Option<u32>,
}

impl Bootstrap {
    /// Returns the Writer of the stream `namespace/name`, as a key of [`Bootstrap::writers`]. After
    /// a wildcard match, the stream may not exist on that Writer.
    #[must_use]
    pub fn writer_of(&self, stream: &str) -> Option<&str> {
        find_stream(&self.streams, stream).map(String::as_str)
    }

    /// Parses the JSON from the ConfigMap.
    ///
    /// # Errors
    ///
    /// Fails if the JSON does not match the schema.
    pub fn from_json(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }

    /// Serializes to JSON for the ConfigMap. Equal values produce equal bytes.
    ///
    /// # Panics
    ///
    /// Does not panic, because strings and numbers always serialize.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("strings and numbers always serialize")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_round_trips() {
        let writer = WriterAddress {
            replicas: vec!["default-writer-0.default-writer-peers.pyramid-system.svc:7400".into()],
            object_store_ca: None,
            object_store_http: false,
        };
        let place = SubscriptionRoute {
            writer: Some("pyramid-system/default".into()),
            port: 50051,
            http_path: Some("/push".into()),
            at_least_once: true,
            batch: true,
            health_path: Some("/healthz".into()),
            first_stream: Some("shop/orders".into()),
            limits: PushLimits {
                push_records_max: Some(1),
                push_bytes_max: None,
                concurrency_max: Some(2),
            },
        };
        let bootstrap = Bootstrap {
            trust_domain: "cluster.local".into(),
            issuer: "pyramid-operator.pyramid-system.svc:8443".into(),
            writers: [("pyramid-system/default".into(), writer)].into(),
            subscriptions: [("orders-projector".into(), place)].into(),
            streams: [("shop/orders".into(), "pyramid-system/default".into())].into(),
            omitted: 0,
        };
        assert_eq!(
            Bootstrap::from_json(&bootstrap.to_json()).unwrap(),
            bootstrap
        );
    }

    #[test]
    fn stream_lookup_falls_back_to_the_wildcard() {
        let streams = [
            ("shop/*", "a/w"),
            ("shop/returns", "a/v"),
            ("bank/bills", "a/v"),
        ];
        let streams = streams
            .map(|(stream, writer)| (stream.to_owned(), writer.to_owned()))
            .into();
        let bootstrap = Bootstrap {
            streams,
            ..Bootstrap::default()
        };
        for (stream, writer) in [
            ("shop/orders", Some("a/w")),
            ("shop/returns", Some("a/v")),
            ("bank/bills", Some("a/v")),
            ("bank/orders", None),
            ("orders", None),
        ] {
            assert_eq!(bootstrap.writer_of(stream), writer, "{stream}");
        }
    }

    #[test]
    fn probe_belongs_to_the_container_with_the_port() {
        let probe = |port, container_ports| ContainerProbe {
            container_ports,
            port,
            ..ContainerProbe::default()
        };
        let several = [probe(1, Some(vec![2, 3])), probe(3, Some(Vec::new()))];
        let found = [1, 2, 3, 4].map(|port| Some(ContainerProbe::find(&several, port)?.port));
        assert_eq!(found, [Some(1), Some(1), Some(3), None]);
        let only = [probe(1, None)];
        assert_eq!(ContainerProbe::find(&only, 4), only.first());
    }

    #[test]
    fn unknown_fields_are_ignored() {
        let text = r#"{"trustDomain": "a", "issuer": "b:1", "later": {}}"#;
        let expected = Bootstrap {
            trust_domain: "a".into(),
            issuer: "b:1".into(),
            ..Bootstrap::default()
        };
        assert_eq!(Bootstrap::from_json(text).unwrap(), expected);
    }
}
