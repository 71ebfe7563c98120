//! A Writer for benchmarks, without TLS and on ephemeral ports.

use std::path::PathBuf;

use pyramid_protocol::SystemEntropy;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use tonic::transport::Channel;

use crate::process::{Process, ProcessSpec, TestDir, release_program};

/// The id of the cluster that [`bootstrap`] creates.
pub const CLUSTER_ID: [u8; 16] = [9; 16];

/// Describes a Writer that stores its data in a test directory. Objects go there too, unless
/// `flags` names an object store.
pub fn spec(dir: &TestDir, flags: &[&str]) -> anyhow::Result<ProcessSpec> {
    spec_for_binary(release_program("pyramid-writer")?, dir, flags)
}

/// Works like [`spec`], but for another build of the Writer.
pub fn spec_for_binary(
    program: PathBuf,
    dir: &TestDir,
    flags: &[&str],
) -> anyhow::Result<ProcessSpec> {
    let path = |name: &str| dir.join(name).display().to_string();
    let kek = pyramid_storage::Keks::generate("kek-1", &SystemEntropy);
    std::fs::write(dir.join("kek"), kek.as_bytes())?;
    let mut arguments = vec!["--data-dir".to_owned(), path("data")];
    arguments.extend(["--kek-file".to_owned(), path("kek")]);
    if !flags.contains(&"--object-store") {
        arguments.extend(["--object-store".to_owned(), format!("file:{}", path("objects"))]);
    }
    for flag in ["--listen", "--ops-listen", "--admin-listen"] {
        arguments.extend([flag.to_owned(), "127.0.0.1:0".to_owned()]);
    }
    arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
    Ok(ProcessSpec {
        name: "writer".to_owned(),
        program,
        arguments,
        ready: "ready ".to_owned(),
        log: dir.join("writer.log"),
    })
}

/// Bootstraps the cluster of a new Writer and returns its Admin client.
pub async fn bootstrap(writer: &Process) -> anyhow::Result<AdminClient<Channel>> {
    let mut admin = AdminClient::connect(format!("http://{}", writer.value("admin")?)).await?;
    admin
        .bootstrap(pb::BootstrapRequest {
            cluster_id: CLUSTER_ID.to_vec().into(),
            replicas: Vec::new(),
        })
        .await?;
    Ok(admin)
}

/// Declares streams with these names.
pub async fn put_streams(
    admin: &mut AdminClient<Channel>,
    names: impl IntoIterator<Item = String>,
) -> anyhow::Result<()> {
    let streams = names.into_iter().map(|name| pb::PutStream {
        object: Some(pb::ObjectRef { uid: name.clone(), generation: 1, ..Default::default() }),
        name,
        settings: None,
        rights: None,
        expected: None,
    });
    let (cluster_id, streams) = (CLUSTER_ID.to_vec().into(), streams.collect());
    admin.put_streams(pb::PutStreamsRequest { cluster_id, streams }).await?;
    Ok(())
}
