//! Tests the Python chunk reader, which shares no code with the Writer and follows only
//! `docs/internals/formats.md`.

use bytes::Bytes;
use pyramid_e2e::process::{capture_stdout, program};
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1::{Header, Record};
use pyramid_runtime::{Entropy, SystemEntropy};
use serde_json::{Deserializer, Value};
use tokio::process::Command;

use crate::languages::example;
use crate::scan::read_files_recursively;
use crate::test_env::{TestEnv, TestEnvOptions};

const STREAM: &str = "orders";

const READER: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../docs/examples/chunk-reader/read_chunk.py"
);

/// A chunk size that holds all records of one [`append`], so that a chunk has several frames.
const CHUNK_BYTES: u64 = 4 << 20;

#[tokio::test]
async fn python_reader_prints_the_same_records_as_the_cli() {
    let flags = vec![("--chunk-bytes", CHUNK_BYTES.to_string())];
    let options = TestEnvOptions {
        flags,
        ..TestEnvOptions::default()
    };
    let mut env = TestEnv::bootstrap(options, &[STREAM]).await.unwrap();
    let mut next_offset = 0;
    // The digest of the second chunk continues that of the first one.
    for _ in 0..2 {
        append(&env).await.unwrap();
        next_offset = env.api.ship(STREAM).await.unwrap().next_offset;
    }
    env.running.writer.take().unwrap().kill().await.unwrap();

    let python = example("python/bin/python").unwrap();
    let pyramid = program("pyramid").unwrap();
    let kek_file = env.dir.join("kek").display().to_string();
    let stored = read_files_recursively(&env.dir.join("objects"));
    let mut record_count = 0;
    for path in stored.keys().filter(|path| path.ends_with(".chunk")) {
        let arguments = [path.as_str(), "--kek-file", kek_file.as_str()];
        let mut of_reader = Command::new(&python);
        of_reader.arg(READER).args(arguments);
        let mut of_command = Command::new(&pyramid);
        of_command
            .args(["chunk", "inspect", "--print-records", "--output", "json"])
            .args(arguments);
        let found = run_for_json(&mut of_reader).await.unwrap();
        // `assert_eq` would print records of several hundred kilobytes.
        assert!(
            found == run_for_json(&mut of_command).await.unwrap(),
            "records of {path} differ"
        );
        record_count += found.len() as u64;
    }
    assert_eq!(record_count, next_offset);
}

/// The golden chunk uses the second generation of its stream key.
#[tokio::test]
async fn python_reader_opens_the_golden_chunk() {
    let golden = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../dataplane/storage/tests/golden"
    );
    let kek_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&kek_file, format!("golden-1 = {}", "5a".repeat(32))).unwrap();
    let mut reader = Command::new(example("python/bin/python").unwrap());
    reader
        .current_dir(golden)
        .args([READER, "chunk_v1.pyc", "--key-object", "key_object_v1.pyk"]);
    let records = run_for_json(reader.arg("--kek-file").arg(kek_file.path()))
        .await
        .unwrap();
    assert!(
        records
            .iter()
            .map(|record| record["offset"].as_u64().unwrap())
            .eq(1_000..1_042)
    );
}

/// Appends records that cover every case that a reader must handle.
async fn append(env: &TestEnv) -> anyhow::Result<()> {
    let header = |value: &'static [u8]| Header {
        name: "source".to_owned(),
        value: Bytes::from_static(value),
    };
    let record = |value: Vec<u8>| Record {
        value: value.into(),
        ..Record::default()
    };
    let mut noise = vec![0; 200 << 10];
    SystemEntropy.fill(&mut noise);
    let appends = [
        vec![
            Record {
                headers: vec![header(b"shop"), header(b"\xff")],
                ..record("tea €".into())
            },
            record(vec![]),
            Record {
                key: "Zürich".into(),
                ..record(vec![])
            },
            Record {
                key: Bytes::from_static(b"\xff\0"),
                ..record(b"jam".to_vec())
            },
        ],
        // These produce an uncompressed frame and an oversized one that the client compresses.
        vec![record(noise)],
        vec![record(b"long ".repeat(100_000))],
        vec![record(b"last".to_vec())],
    ];
    for records in appends {
        env.api.append(STREAM, &Records::encode(&records)?).await?;
    }
    Ok(())
}

/// Runs a command and parses its output as a sequence of JSON values.
async fn run_for_json(command: &mut Command) -> anyhow::Result<Vec<Value>> {
    let output = capture_stdout(command, None).await?;
    let values = Deserializer::from_str(&output).into_iter::<Value>();
    Ok(values.collect::<Result<_, _>>()?)
}
