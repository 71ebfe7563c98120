//! The end-to-end test of an installation, which `helm test` runs.
//!
//! It first creates a Pod that requests a pusher, as a dry run. This exercises the API server, the
//! webhook and the admission policy. It then creates a Stream and waits until it is ready, which
//! requires a Writer with its volume and bucket. Finally it obtains a certificate from the issuer,
//! as users and pushers do, appends a record and reads it back. A Stream that fails is left in
//! place for inspection, and the next run reuses it.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_ok;
use futures::stream;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{DeleteParams, PostParams};
use kube::{Api, Client};
use pyramid_crds::condition::types;
use pyramid_crds::{Stream, dry_run};
use pyramid_protocol::bootstrap::{BOOTSTRAP_KEY, Bootstrap, CONFIG_MAP, TRUST_BUNDLE_KEY};
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    AppendRequest, AppendResponse, CheckLeaderRequest, ReadRequest, ReadResponse, Record, Refusal,
    append_response, read_request, read_response,
};
use pyramid_protocol::{Batch, Records};
use pyramid_runtime::SystemClock;
use pyramid_runtime::net::{self, TcpConnect};
use pyramid_runtime::text::error_chain;
use pyramid_tls::{Issuer, Tls};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::kubernetes::error_message;
use crate::webhook::inject::PUSHER_CONTAINER;

/// The timeout of the whole test. The chart gives the test Pod one minute.
const TEST_TIMEOUT: Duration = Duration::from_secs(50);
/// The maximum number of polls for the Stream to become ready and then be deleted. The first Stream
/// of an installation has to wait for a Writer.
const POLLS_MAX: u32 = 40;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for appending the record and reading it back.
const RECORD_TIMEOUT: Duration = Duration::from_secs(15);
/// The name of the test Stream and the test Pod.
const TEST_OBJECT_NAME: &str = "pyramid-self-test";

/// The arguments of the `self-test` subcommand.
#[derive(Clone, Debug, clap::Args)]
pub struct SelfTest {
    /// Test injection with a dry-run Pod in this namespace.
    #[arg(long, value_name = "NAMESPACE", required_unless_present = "stream_in")]
    pod_in: Option<String>,
    /// Create a Stream in this namespace, append and read a record, then delete the Stream.
    #[arg(long, value_name = "NAMESPACE")]
    stream_in: Option<String>,
    #[command(flatten)]
    identity: IdentityArgs,
}

/// The reason why the self-test failed.
#[derive(Debug, thiserror::Error)]
pub enum SelfTestError {
    /// The test needs a Pod service account or a kubeconfig.
    #[error("configure the Kubernetes client")]
    Client(#[source] kube::Error),
    /// The API server refused the Pod, often because it cannot reach the webhook.
    #[error(
        "a Pod that requests a pusher was refused in namespace {namespace}: {text}; if the API \
         server cannot reach the webhook, allow its traffic to port 10250 of the operator's Pods"
    )]
    Refused {
        /// The namespace of the Pod.
        namespace: String,
        /// The message from the API server.
        text: String,
    },
    /// The webhook was not called.
    #[error(
        "no pusher was injected in namespace {namespace}; check that MutatingWebhookConfiguration \
         pyramid-sidecar-injector exists, and that the namespace has no pyramid.dev/injection \
         label and is not in injector.excludedNamespaces"
    )]
    NoPusher {
        /// The namespace of the Pod.
        namespace: String,
    },
    /// A request for the Stream failed.
    #[error("{action} the Stream {namespace}/{TEST_OBJECT_NAME}: {text}")]
    Stream {
        /// The operation that failed.
        action: &'static str,
        /// The namespace of the Stream.
        namespace: String,
        /// The message from the API server.
        text: String,
    },
    /// The Stream did not become ready in time.
    #[error(
        "the Stream {namespace}/{TEST_OBJECT_NAME} is not ready: {state}; see `kubectl describe pstr {TEST_OBJECT_NAME} \
         --namespace {namespace}`, then run the test again"
    )]
    NotReady {
        /// The namespace of the Stream.
        namespace: String,
        /// A summary of the Stream's conditions.
        state: String,
    },
    /// The Stream was not deleted in time.
    #[error(
        "the Stream {namespace}/{TEST_OBJECT_NAME} was ready but has not been deleted: {state}; see `kubectl \
         describe pstr {TEST_OBJECT_NAME} --namespace {namespace}`"
    )]
    NotDeleted {
        /// The namespace of the Stream.
        namespace: String,
        /// A summary of the Stream's conditions.
        state: String,
    },
    /// The issuer or the Writer returned an error, often because of a network policy.
    #[error(
        "the Stream {namespace}/{TEST_OBJECT_NAME} is ready, but the record round trip failed: {text}"
    )]
    Record {
        /// The namespace of the Stream.
        namespace: String,
        /// The step that failed and its cause.
        text: String,
    },
    /// The test timed out.
    #[error("the API server did not respond in time; check its health and run the test again")]
    Timeout,
    /// Standard output is closed.
    #[error("write to standard output")]
    Output(#[from] io::Error),
}

impl SelfTest {
    /// Runs the selected checks and prints a line for each one that passes.
    ///
    /// # Errors
    ///
    /// Returns the first failure.
    pub async fn run(&self) -> Result<(), SelfTestError> {
        let client = Client::try_default().await.map_err(SelfTestError::Client)?;
        let mut out = io::stdout();
        let result = timeout(TEST_TIMEOUT, self.check_all(&client, &mut out)).await;
        result.unwrap_or(Err(SelfTestError::Timeout))
    }

    async fn check_all(&self, client: &Client, out: &mut impl Write) -> Result<(), SelfTestError> {
        if let Some(namespace) = &self.pod_in {
            check_injection(client, namespace).await?;
            writeln!(out, "pusher injection works in namespace {namespace}")?;
        }
        if let Some(namespace) = &self.stream_in {
            check_stream(client, namespace, &self.identity).await?;
            writeln!(out, "Stream create, append, read and delete work in namespace {namespace}")?;
        }
        Ok(())
    }
}

async fn check_injection(client: &Client, namespace: &str) -> Result<(), SelfTestError> {
    let api = Api::<Pod>::namespaced(client.clone(), namespace);
    let params = PostParams { dry_run: true, ..PostParams::default() };
    let created = api.create(&params, &pod()).await;
    let namespace = namespace.to_owned();
    match created {
        Ok(pod) if has_pusher(&pod) => Ok(()),
        Ok(_) => Err(SelfTestError::NoPusher { namespace }),
        Err(error) => Err(SelfTestError::Refused { namespace, text: error_message(&error) }),
    }
}

fn pod() -> Pod {
    serde_json::from_value(dry_run::pod(TEST_OBJECT_NAME, TEST_OBJECT_NAME)).unwrap_or_default()
}

fn has_pusher(pod: &Pod) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    containers.into_iter().any(|container| container.name == PUSHER_CONTAINER)
}

async fn check_stream(
    client: &Client,
    namespace: &str,
    identity: &IdentityArgs,
) -> Result<(), SelfTestError> {
    let api = Api::<Stream>::namespaced(client.clone(), namespace);
    let failed = |action| {
        let namespace = namespace.to_owned();
        move |error: kube::Error| SelfTestError::Stream {
            action,
            namespace,
            text: error_message(&error),
        }
    };
    let mut state = String::new();
    let mut was_ready = false;
    for poll in 0..POLLS_MAX {
        if poll > 0 {
            sleep(POLL_INTERVAL).await;
        }
        match api.get_opt(TEST_OBJECT_NAME).await.map_err(failed("read"))? {
            // The deletion was started by this run or by an earlier one.
            Some(stream) if stream.metadata.deletion_timestamp.is_some() => {
                state = format!("it is being deleted; {}", describe_conditions(&stream));
            }
            Some(stream) if is_ready(&stream) => {
                if !was_ready {
                    let result = timeout(RECORD_TIMEOUT, identity.check_records(client, namespace));
                    let result = result.await.unwrap_or_else(|_| Err("timed out".to_owned()));
                    let namespace = namespace.to_owned();
                    result.map_err(|text| SelfTestError::Record { namespace, text })?;
                }
                was_ready = true;
                let deleted = api.delete(TEST_OBJECT_NAME, &DeleteParams::default()).await;
                deleted.map_err(failed("delete"))?;
            }
            Some(stream) => state = describe_conditions(&stream),
            None if was_ready => return Ok(()),
            None => match api.create(&PostParams::default(), &stream()).await {
                Err(kube::Error::Api(status)) if status.is_already_exists() => {}
                created => drop(created.map_err(failed("create"))?),
            },
        }
    }
    let namespace = namespace.to_owned();
    if was_ready {
        return Err(SelfTestError::NotDeleted { namespace, state });
    }
    Err(SelfTestError::NotReady { namespace, state })
}

/// Returns the test Stream, whose records are deleted with it.
fn stream() -> Stream {
    let mut stream = Stream::new(TEST_OBJECT_NAME, pyramid_crds::stream::StreamSpec::default());
    stream.spec.deletion_policy = pyramid_crds::writer::DeletionPolicy::Delete;
    stream
}

fn is_ready(stream: &Stream) -> bool {
    let conditions = stream.status.iter().flat_map(|status| &status.conditions);
    let is_current = |observed: Option<i64>| observed == stream.metadata.generation;
    conditions.into_iter().any(|one| {
        one.type_ == types::READY && one.status == "True" && is_current(one.observed_generation)
    })
}

/// Formats the Stream's conditions, for example `Ready=False, reason Pending: no bucket`.
fn describe_conditions(stream: &Stream) -> String {
    let conditions = stream.status.iter().flat_map(|status| &status.conditions);
    let texts: Vec<String> = conditions
        .map(|one| {
            let colon = if one.message.is_empty() { "" } else { ": " };
            format!("{}={}, reason {}{colon}{}", one.type_, one.status, one.reason, one.message)
        })
        .collect();
    if texts.is_empty() {
        "the operator has not reconciled it yet".to_owned()
    } else {
        texts.join("; ")
    }
}

/// The number of attempts to get a certificate. The replica that serves the request may see the
/// Stream slightly later than the leader.
const ISSUE_ATTEMPTS: u32 = 5;

/// The credentials of the test Pod.
#[derive(Clone, Debug, clap::Args)]
struct IdentityArgs {
    /// File with a service account token for the issuer.
    #[arg(long, default_value = "/var/run/pyramid/token/token", value_name = "FILE")]
    token: PathBuf,
    /// Directory for the test's key and certificate; should be memory-backed.
    #[arg(long, default_value = "/var/run/pyramid/identity", value_name = "DIR")]
    identity_dir: PathBuf,
}

impl IdentityArgs {
    /// Appends a record and reads it back. The error names the step that failed.
    async fn check_records(&self, client: &Client, namespace: &str) -> Result<(), String> {
        let (bundle_pem, bootstrap) = read_bootstrap(client, namespace).await?;
        let mut attempt = 1;
        while let Err(error) = self.issue(&bundle_pem, &bootstrap).await {
            if attempt == ISSUE_ATTEMPTS {
                return Err(format!("get a certificate: {error}"));
            }
            attempt += 1;
            sleep(POLL_INTERVAL).await;
        }
        let name = format!("{namespace}/{TEST_OBJECT_NAME}");
        let mut writer = self.leader(&bootstrap, &name).await?;
        let offset =
            append(&mut writer, &name).await.map_err(|cause| format!("append: {cause}"))?;
        read(&mut writer, &name, offset).await.map_err(|cause| format!("read: {cause}"))
    }

    async fn issue(&self, bundle_pem: &str, bootstrap: &Bootstrap) -> Result<(), String> {
        let token = std::fs::read_to_string(&self.token)
            .map_err(|error| format!("{}: {error}", self.token.display()))?;
        let issuer = Issuer {
            address: bootstrap.issuer.clone(),
            trust_domain: bootstrap.trust_domain.clone(),
            bundle_pem: bundle_pem.to_owned(),
            bundle: Path::new(CONFIG_MAP).join(TRUST_BUNDLE_KEY),
            connect: Arc::new(TcpConnect),
            clock: Arc::new(SystemClock),
        };
        let issued = issuer.issue_into(&self.identity_dir, token.trim().to_owned()).await;
        issued.map(drop).map_err(|error| error_chain(&error))
    }

    /// Connects to the leader of the Writer that hosts `stream`.
    async fn leader(
        &self,
        bootstrap: &Bootstrap,
        stream: &str,
    ) -> Result<WriterClient<Channel>, String> {
        let writer = bootstrap.writer_of(stream).and_then(|name| bootstrap.writers.get(name));
        let writer = writer.filter(|writer| !writer.replicas.is_empty());
        let writer = writer.ok_or_else(|| format!("{CONFIG_MAP} lists no Writer for {stream}"))?;
        let tls = Tls::open(&self.identity_dir, Arc::new(SystemClock));
        let tls = tls.map_err(|error| error_chain(&error))?;
        let ask = async |address: &String| {
            let channel = net::channel(Arc::new(tls.connect(Arc::new(TcpConnect))), address);
            let mut replica = WriterClient::new(channel.map_err(|error| error_chain(&error))?);
            let response = replica.check_leader(CheckLeaderRequest {}).await;
            response.map(|_| replica).map_err(|status| Refusal::from_status(&status).message)
        };
        let found = select_ok(writer.replicas.iter().map(|address| Box::pin(ask(address)))).await;
        found.map(|(leader, _)| leader).map_err(|cause| format!("find the leader: {cause}"))
    }
}

/// Reads the trust bundle and the bootstrap configuration that pushers in `namespace` use.
async fn read_bootstrap(client: &Client, namespace: &str) -> Result<(String, Bootstrap), String> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let found = api.get(CONFIG_MAP).await.map_err(|error| error_message(&error))?;
    let mut data = found.data.unwrap_or_default();
    let mut take = |key: &str| data.remove(key).ok_or_else(|| format!("{CONFIG_MAP} has no {key}"));
    let (bundle_pem, text) = (take(TRUST_BUNDLE_KEY)?, take(BOOTSTRAP_KEY)?);
    let bootstrap =
        Bootstrap::from_json(&text).map_err(|error| format!("{CONFIG_MAP}: {error}"))?;
    Ok((bundle_pem, bootstrap))
}

/// Appends one record and returns its offset.
async fn append(writer: &mut WriterClient<Channel>, name: &str) -> Result<u64, String> {
    let record = Record { value: TEST_OBJECT_NAME.into(), ..Record::default() };
    let records = Records::encode(&[record]).map_err(|error| error.to_string())?;
    let request = AppendRequest {
        stream: name.to_owned(),
        records: records.bytes().clone(),
        ..AppendRequest::default()
    };
    let response =
        async { writer.append(stream::iter([request])).await?.into_inner().message().await };
    match response.await {
        Ok(Some(AppendResponse { result: Some(append_response::Result::Appended(appended)) })) => {
            appended.first_offset.ok_or_else(|| "the Writer returned no offset".to_owned())
        }
        Ok(Some(AppendResponse { result: Some(append_response::Result::Refused(refusal)) })) => {
            Err(refusal.message)
        }
        Ok(Some(AppendResponse { result: None }) | None) => Err("no response".to_owned()),
        Err(status) => Err(Refusal::from_status(&status).message),
    }
}

/// Checks that the record at `offset` is the one that was appended.
async fn read(writer: &mut WriterClient<Channel>, name: &str, offset: u64) -> Result<(), String> {
    let request = ReadRequest {
        stream: name.to_owned(),
        start: Some(read_request::Start::Offset(offset)),
        ..ReadRequest::default()
    };
    let refused = |status| Refusal::from_status(&status).message;
    let mut items = writer.read(request).await.map_err(refused)?.into_inner();
    while let Some(ReadResponse { item }) = items.message().await.map_err(refused)? {
        match item {
            Some(read_response::Item::Batches(read)) => {
                let first = read.batches.into_iter().next().ok_or("empty response")?;
                let batch = Batch::decode(first).map_err(|error| error.to_string())?;
                let record = batch.iter().next().ok_or("empty batch")?;
                let (at, record) = record.map_err(|error| error.to_string())?;
                if at.get() == offset && record.value == TEST_OBJECT_NAME.as_bytes() {
                    return Ok(());
                }
                return Err("the record differs from the one that was appended".to_owned());
            }
            Some(read_response::Item::Refused(refusal)) => return Err(refusal.message),
            Some(
                read_response::Item::Start(_)
                | read_response::Item::Chunk(_)
                | read_response::Item::CaughtUp(_)
                | read_response::Item::Moved(_),
            )
            | None => {}
        }
    }
    Err("the record was not found".to_owned())
}

#[cfg(test)]
mod tests {
    use kube::ResourceExt as _;
    use serde_json::{Value, json};

    use super::*;

    fn condition(kind: &str, status: &str, generation: i64, message: &str) -> Value {
        json!({"type": kind, "status": status, "reason": "Because", "message": message,
            "observedGeneration": generation, "lastTransitionTime": "2030-01-01T00:00:00Z"})
    }

    fn stream_with_conditions(conditions: &[Value]) -> Value {
        json!({
            "apiVersion": "pyramid.dev/v1alpha1",
            "kind": "Stream",
            "metadata": {"name": TEST_OBJECT_NAME, "namespace": "sys", "generation": 2},
            "spec": {},
            "status": {"conditions": conditions},
        })
    }

    fn read(stream: Value) -> Stream {
        serde_json::from_value(stream).unwrap()
    }

    #[test]
    fn readiness_requires_the_current_generation() {
        assert!(is_ready(&read(stream_with_conditions(&[condition("Ready", "True", 2, "")]))));
        for conditions in [
            vec![],
            vec![condition("Ready", "False", 2, "")],
            vec![condition("Ready", "True", 1, "")],
            vec![condition("Programmed", "True", 2, "")],
        ] {
            assert!(!is_ready(&read(stream_with_conditions(&conditions))), "{conditions:?}");
        }
    }

    #[test]
    fn state_lists_all_conditions() {
        let bound = condition("Bound", "True", 2, "");
        let ready = condition("Ready", "False", 2, "no bucket");
        assert_eq!(
            describe_conditions(&read(stream_with_conditions(&[bound, ready]))),
            "Bound=True, reason Because; Ready=False, reason Because: no bucket"
        );
        assert_eq!(
            describe_conditions(&read(stream_with_conditions(&[]))),
            "the operator has not reconciled it yet"
        );
    }

    #[test]
    fn dry_run_pod_requests_a_pusher() {
        let pod = pod();
        assert_eq!(pod.annotations()["pyramid.dev/append"], TEST_OBJECT_NAME);
        assert_eq!(pod.spec.as_ref().unwrap().containers.len(), 1);
        assert!(!has_pusher(&pod));
        let mut injected = pod;
        let spec = injected.spec.as_mut().unwrap();
        let mut pusher = spec.containers[0].clone();
        pusher.name = "pyramid-pusher".to_owned();
        spec.init_containers = Some(vec![pusher]);
        assert!(has_pusher(&injected));
    }
}
