//! Tries an installation as a user does, and says what does not work: what `helm test` runs.
//!
//! A Pod that asks for a pusher is made on trial, which the API server, the webhook and the policy
//! behind it have to agree on, and a Stream is made and waited for, which needs a Writer, its
//! volume and its bucket. Then a [record](records) is appended to it and read. A Stream with which
//! something is wrong is left there to be looked at, and the next test goes on with it.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{DeleteParams, PostParams};
use kube::{Api, Client};
use pyramid_crds::condition::{reasons, types};
use pyramid_crds::{Stream, trial};
use pyramid_protocol::bootstrap::{BOOTSTRAP_KEY, Bootstrap, CONFIG_MAP, TRUST_BUNDLE_KEY};
use pyramid_protocol::net::{self, TcpConnect};
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    AppendRequest, AppendResponse, ReadRequest, ReadResponse, Record, Refusal, append_response,
    read_request, read_response,
};
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Batch, Records, SystemClock};
use pyramid_tls::{Issuer, Tls};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::context::said;
use crate::webhook::inject::CONTAINER;

/// All of a test takes no longer. The chart gives its Pod a minute.
const ENDS_WITHIN: Duration = Duration::from_secs(50);
/// A Stream got ready and went after so many looks, one a second. The first one of an installation
/// waits for a Writer.
const LOOKS: u32 = 40;
const LOOK_PERIOD: Duration = Duration::from_secs(1);
/// How long a record may take, there and back.
const RECORD_WITHIN: Duration = Duration::from_secs(15);
/// Name of the Stream and of the Pod.
const NAME: &str = "pyramid-self-test";

/// What to try.
#[derive(Clone, Debug, clap::Args)]
pub struct SelfTest {
    /// Make a Pod with a pusher in this namespace, on trial: nothing is stored.
    #[arg(long, value_name = "NAMESPACE", required_unless_present = "stream_in")]
    pod_in: Option<String>,
    /// Make a Stream in this namespace, wait until it is ready, append a record and read it, and
    /// delete the Stream.
    #[arg(long, value_name = "NAMESPACE")]
    stream_in: Option<String>,
    #[command(flatten)]
    identity: Identity,
}

/// What does not work.
#[derive(Debug, thiserror::Error)]
pub enum SelfTestError {
    /// Run it in a Pod with a service account.
    #[error("find the API server")]
    Client(#[source] kube::Error),
    /// As the API server says; often its way to the webhook is barred.
    #[error(
        "a Pod that asks for a pusher is refused in namespace {namespace}: {text}; where the API \
         server cannot reach the webhook, let it through to port 10250 of the operator's Pods"
    )]
    Refused {
        /// Where.
        namespace: String,
        /// What the API server says.
        text: String,
    },
    /// The webhook was not asked.
    #[error(
        "a Pod gets no pusher in namespace {namespace}; see that the \
         MutatingWebhookConfiguration pyramid-sidecar-injector is there, and that the namespace has \
         no label pyramid.dev/injection and is not one of injector.excludedNamespaces"
    )]
    NoPusher {
        /// Where.
        namespace: String,
    },
    /// As the API server says.
    #[error("{action} the Stream {namespace}/{NAME}: {text}")]
    Stream {
        /// What was to be done.
        action: &'static str,
        /// Where.
        namespace: String,
        /// What the API server says.
        text: String,
    },
    /// As its conditions say.
    #[error(
        "the Stream {namespace}/{NAME} is not ready: {state}; see `kubectl describe pstr {NAME} \
         --namespace {namespace}`, and test again"
    )]
    NotReady {
        /// Where.
        namespace: String,
        /// What it waits for.
        state: String,
    },
    /// As its conditions say.
    #[error(
        "the Stream {namespace}/{NAME} was ready and does not go: {state}; see `kubectl describe \
         pstr {NAME} --namespace {namespace}`"
    )]
    NotGone {
        /// Where.
        namespace: String,
        /// What it waits for.
        state: String,
    },
    /// As the issuer or the Writer says; often a network policy is in the way.
    #[error("the Stream {namespace}/{NAME} is ready, but a record cannot be used: {text}")]
    Record {
        /// Where.
        namespace: String,
        /// What does not work.
        text: String,
    },
    /// It answers too slowly.
    #[error("the API server did not answer in time; test again, and see that it is well")]
    Slow,
    /// Nobody reads what it says.
    #[error("write to standard output")]
    Output(#[from] io::Error),
}

impl SelfTest {
    /// Does what is asked for, and tells of each thing that works.
    ///
    /// # Errors
    ///
    /// The first thing that does not work.
    pub async fn run(&self) -> Result<(), SelfTestError> {
        let client = Client::try_default().await.map_err(SelfTestError::Client)?;
        let mut out = io::stdout();
        let tried = timeout(ENDS_WITHIN, self.try_all(&client, &mut out)).await;
        tried.unwrap_or(Err(SelfTestError::Slow))
    }

    async fn try_all(&self, client: &Client, out: &mut impl Write) -> Result<(), SelfTestError> {
        if let Some(namespace) = &self.pod_in {
            try_pod(client, namespace).await?;
            writeln!(out, "a Pod gets its pusher in namespace {namespace}")?;
        }
        if let Some(namespace) = &self.stream_in {
            try_stream(client, namespace, &self.identity).await?;
            writeln!(out, "a Stream got ready in namespace {namespace}, had a record, and went")?;
        }
        Ok(())
    }
}

async fn try_pod(client: &Client, namespace: &str) -> Result<(), SelfTestError> {
    let api = Api::<Pod>::namespaced(client.clone(), namespace);
    let params = PostParams { dry_run: true, ..PostParams::default() };
    let made = api.create(&params, &pod()).await;
    let namespace = namespace.to_owned();
    match made {
        Ok(pod) if has_pusher(&pod) => Ok(()),
        Ok(_) => Err(SelfTestError::NoPusher { namespace }),
        Err(error) => Err(SelfTestError::Refused { namespace, text: said(&error) }),
    }
}

fn pod() -> Pod {
    serde_json::from_value(trial::pod(NAME, NAME)).unwrap_or_default()
}

fn has_pusher(pod: &Pod) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    containers.into_iter().any(|container| container.name == CONTAINER)
}

async fn try_stream(
    client: &Client,
    namespace: &str,
    identity: &Identity,
) -> Result<(), SelfTestError> {
    let api = Api::<Stream>::namespaced(client.clone(), namespace);
    let failed = |action| {
        let namespace = namespace.to_owned();
        move |error: kube::Error| SelfTestError::Stream { action, namespace, text: said(&error) }
    };
    let mut state = String::new();
    let mut was_ready = false;
    for look in 0..LOOKS {
        if look > 0 {
            sleep(LOOK_PERIOD).await;
        }
        match api.get_opt(NAME).await.map_err(failed("read"))? {
            // Here, or of an earlier test.
            Some(stream) if stream.metadata.deletion_timestamp.is_some() => {
                state = format!("it is being deleted; {}", state_of(&stream));
            }
            Some(stream) if is_ready(&stream) => {
                if !was_ready {
                    let tried = timeout(RECORD_WITHIN, identity.try_records(client, namespace));
                    let tried = tried.await.unwrap_or_else(|_| Err("no answer in time".to_owned()));
                    let namespace = namespace.to_owned();
                    tried.map_err(|text| SelfTestError::Record { namespace, text })?;
                }
                was_ready = true;
                let deleted = api.delete(NAME, &DeleteParams::default()).await;
                deleted.map_err(failed("delete"))?;
            }
            Some(stream) => state = state_of(&stream),
            None if was_ready => return Ok(()),
            None => match api.create(&PostParams::default(), &stream()).await {
                Err(kube::Error::Api(status)) if status.is_already_exists() => {}
                created => drop(created.map_err(failed("make"))?),
            },
        }
    }
    // That one was of an earlier test, and had records in the bucket: they go ten minutes later.
    if was_ready && state.contains(reasons::PURGE_PENDING) {
        return Ok(());
    }
    let namespace = namespace.to_owned();
    if was_ready {
        return Err(SelfTestError::NotGone { namespace, state });
    }
    Err(SelfTestError::NotReady { namespace, state })
}

/// Nothing is to be left of it.
fn stream() -> Stream {
    let mut stream = Stream::new(NAME, pyramid_crds::stream::StreamSpec::default());
    stream.spec.deletion_policy = pyramid_crds::writer::DeletionPolicy::Delete;
    stream
}

fn is_ready(stream: &Stream) -> bool {
    let conditions = stream.status.iter().flat_map(|status| &status.conditions);
    let of_now = |observed: Option<i64>| observed == stream.metadata.generation;
    conditions.into_iter().any(|one| {
        one.type_ == types::READY && one.status == "True" && of_now(one.observed_generation)
    })
}

/// Each condition, `Ready=False, reason Pending: no operator has looked at it`.
fn state_of(stream: &Stream) -> String {
    let conditions = stream.status.iter().flat_map(|status| &status.conditions);
    let texts: Vec<String> = conditions
        .map(|one| {
            let colon = if one.message.is_empty() { "" } else { ": " };
            format!("{}={}, reason {}{colon}{}", one.type_, one.status, one.reason, one.message)
        })
        .collect();
    if texts.is_empty() { "no operator has looked at it".to_owned() } else { texts.join("; ") }
}

// Appends a record to the Stream of the test and reads it again, with a certificate of the issuer:
// the way that people and pushers take.

/// A replica of the operator may hear of the Stream a moment later than the one that leads.
const ATTEMPTS: u32 = 5;

/// What the test's Pod brings along.
#[derive(Clone, Debug, clap::Args)]
struct Identity {
    /// A token of the Pod's service account for the issuer.
    #[arg(long, default_value = "/var/run/pyramid/token/token", value_name = "FILE")]
    token: PathBuf,
    /// The directory for its key and certificate; keep it in memory.
    #[arg(long, default_value = "/var/run/pyramid/identity", value_name = "DIRECTORY")]
    identity: PathBuf,
}

impl Identity {
    /// Appends and reads. The error says which of it does not work.
    async fn try_records(&self, client: &Client, namespace: &str) -> Result<(), String> {
        let (bundle_pem, bootstrap) = known(client, namespace).await?;
        let mut attempt = 1;
        while let Err(error) = self.issue(&bundle_pem, &bootstrap).await {
            if attempt == ATTEMPTS {
                return Err(format!("get a certificate: {error}"));
            }
            attempt += 1;
            sleep(LOOK_PERIOD).await;
        }
        let name = format!("{namespace}/{NAME}");
        let mut writer = self.writer(&bootstrap, &name)?;
        let offset = append(&mut writer, &name).await.map_err(|why| format!("append: {why}"))?;
        read(&mut writer, &name, offset).await.map_err(|why| format!("read: {why}"))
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
        let issued = issuer.issue_into(&self.identity, token.trim().to_owned()).await;
        issued.map(drop).map_err(|error| error_chain(&error))
    }

    /// The Writer of the Stream.
    fn writer(&self, bootstrap: &Bootstrap, stream: &str) -> Result<WriterClient<Channel>, String> {
        let writer = bootstrap.writer_of(stream).and_then(|name| bootstrap.writers.get(name));
        let address = writer.and_then(|writer| writer.replicas.first());
        let address = address.ok_or_else(|| format!("{CONFIG_MAP} has no Writer of {stream}"))?;
        let tls = Tls::open(&self.identity, Arc::new(SystemClock));
        let tls = tls.map_err(|error| error_chain(&error))?;
        let channel = net::channel(Arc::new(tls.connect(Arc::new(TcpConnect))), address);
        Ok(WriterClient::new(channel.map_err(|error| error_chain(&error))?))
    }
}

/// What pushers of the namespace are told: the roots that they believe, and the rest.
async fn known(client: &Client, namespace: &str) -> Result<(String, Bootstrap), String> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), namespace);
    let found = api.get(CONFIG_MAP).await.map_err(|error| said(&error))?;
    let mut data = found.data.unwrap_or_default();
    let mut take = |key: &str| data.remove(key).ok_or_else(|| format!("{CONFIG_MAP} has no {key}"));
    let (bundle_pem, text) = (take(TRUST_BUNDLE_KEY)?, take(BOOTSTRAP_KEY)?);
    let bootstrap =
        Bootstrap::from_json(&text).map_err(|error| format!("{CONFIG_MAP}: {error}"))?;
    Ok((bundle_pem, bootstrap))
}

/// Appends one record. Returns its offset.
async fn append(writer: &mut WriterClient<Channel>, name: &str) -> Result<u64, String> {
    let record = Record { value: NAME.into(), ..Record::default() };
    let records = Records::encode(&[record]).map_err(|error| error.to_string())?;
    let request = AppendRequest {
        stream: name.to_owned(),
        records: records.bytes().clone(),
        ..AppendRequest::default()
    };
    let answer =
        async { writer.append(stream::iter([request])).await?.into_inner().message().await };
    match answer.await {
        Ok(Some(AppendResponse { answer: Some(append_response::Answer::Appended(appended)) })) => {
            appended.first_offset.ok_or_else(|| "the Writer does not say where".to_owned())
        }
        Ok(Some(AppendResponse { answer: Some(append_response::Answer::Refused(refusal)) })) => {
            Err(refusal.message)
        }
        Ok(Some(AppendResponse { answer: None }) | None) => Err("no answer".to_owned()),
        Err(status) => Err(Refusal::from_status(&status).message),
    }
}

/// Reads the record at the offset, which must be the one that was appended.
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
                let first = read.batches.into_iter().next().ok_or("an empty answer")?;
                let batch = Batch::decode(first).map_err(|error| error.to_string())?;
                let record = batch.iter().next().ok_or("an empty batch")?;
                let (at, record) = record.map_err(|error| error.to_string())?;
                if at.get() == offset && record.value == NAME.as_bytes() {
                    return Ok(());
                }
                return Err("another record than the one that was appended".to_owned());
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
    Err("the record is not there".to_owned())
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

    fn of(conditions: &[Value]) -> Value {
        json!({
            "apiVersion": "pyramid.dev/v1alpha1",
            "kind": "Stream",
            "metadata": {"name": NAME, "namespace": "sys", "generation": 2},
            "spec": {},
            "status": {"conditions": conditions},
        })
    }

    fn read(stream: Value) -> Stream {
        serde_json::from_value(stream).unwrap()
    }

    #[test]
    fn a_stream_is_ready_by_what_is_said_of_its_newest_spec() {
        assert!(is_ready(&read(of(&[condition("Ready", "True", 2, "")]))));
        for conditions in [
            vec![],
            vec![condition("Ready", "False", 2, "")],
            vec![condition("Ready", "True", 1, "")],
            vec![condition("Programmed", "True", 2, "")],
        ] {
            assert!(!is_ready(&read(of(&conditions))), "{conditions:?}");
        }
    }

    #[test]
    fn what_a_stream_waits_for_is_told_in_the_words_of_its_conditions() {
        let bound = condition("Bound", "True", 2, "");
        let ready = condition("Ready", "False", 2, "no bucket");
        assert_eq!(
            state_of(&read(of(&[bound, ready]))),
            "Bound=True, reason Because; Ready=False, reason Because: no bucket"
        );
        assert_eq!(state_of(&read(of(&[]))), "no operator has looked at it");
    }

    #[test]
    fn the_pod_on_trial_asks_for_a_pusher_and_is_a_pod() {
        let pod = pod();
        assert_eq!(pod.annotations()["pyramid.dev/append"], NAME);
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
