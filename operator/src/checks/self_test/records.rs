//! Appends a record to the Stream of the test and reads it again, with a certificate of the issuer:
//! the way that people and pushers take.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::stream;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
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
use tokio::time::sleep;
use tonic::transport::Channel;

use super::{LOOK_PERIOD, NAME};
use crate::context::said;

/// A replica of the operator may hear of the Stream a moment later than the one that leads.
const ATTEMPTS: u32 = 5;

/// What the test's Pod brings along.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Identity {
    /// A token of the Pod's service account for the issuer.
    #[arg(long, default_value = "/var/run/pyramid/token/token", value_name = "FILE")]
    token: PathBuf,
    /// The directory for its key and certificate; keep it in memory.
    #[arg(long, default_value = "/var/run/pyramid/identity", value_name = "DIRECTORY")]
    identity: PathBuf,
}

impl Identity {
    /// Appends and reads. The error says which of it does not work.
    pub(super) async fn try_records(&self, client: &Client, namespace: &str) -> Result<(), String> {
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
