//! Tests of `pyramid dev` and the CLI with chunks in a bucket.

use std::process::Stdio;

use pyramid_e2e::process::{Process, ProcessSpec, TestDir, program};
use pyramid_runtime::{Entropy, SystemEntropy};
use pyramid_storage::ObjectKey;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::timeout;

use crate::test_env::{Bucket, DEADLINE};

const LINES: usize = 4000;
/// The number of random bytes per line, each written as two hex digits.
const LINE_BYTES: usize = 512;
/// A small chunk size, so that there are many chunks.
const CHUNK_BYTES: &str = "262144";

/// `stream read` prints this and resumes when the Writer is unresponsive for a while, as happens on
/// a busy machine.
const INTERRUPTION_NOTICE: &str = "read interrupted, ";

pub(crate) struct DevProcess {
    pub(crate) dir: TestDir,
    /// The flags that configure the object store.
    store: Vec<(&'static str, String)>,
    process: Option<Process>,
}

impl DevProcess {
    pub(crate) async fn start(bucket: &Bucket) -> Self {
        let dir = TestDir::new().unwrap();
        let store = bucket.flags().collect();
        let mut dev = Self {
            dir,
            store,
            process: None,
        };
        dev.restart().await;
        dev
    }

    /// Starts `pyramid dev` on its existing data.
    pub(crate) async fn restart(&mut self) {
        self.process = Some(self.spec("data").start().await.unwrap());
    }

    /// Stops `pyramid dev` gracefully.
    pub(crate) async fn stop(&mut self) {
        let ended = self
            .process
            .take()
            .unwrap()
            .terminate(DEADLINE)
            .await
            .unwrap();
        assert!(ended.success(), "{ended}");
    }

    /// Describes a `pyramid dev` with this data directory and the same bucket.
    pub(crate) fn spec(&self, dir: &str) -> ProcessSpec {
        ProcessSpec::new(
            dir,
            program("pyramid").unwrap(),
            "Pyramid is ready.",
            &self.dir,
        )
        .args(["dev", "--chunk-bytes", CHUNK_BYTES, "--store-prefix", "dev"])
        .flags([("--data-dir", self.dir.join(dir).display())])
        .flags(["--listen", "--admin-listen", "--local-listen"].map(|it| (it, "127.0.0.1:0")))
        .flags(self.store.clone())
    }

    /// Runs a CLI command and returns its exit code and standard output.
    async fn run(&self, arguments: &[&str]) -> (Option<i32>, String) {
        let mut command = Command::new(program("pyramid").unwrap());
        command
            .args(arguments)
            .arg("--data-dir")
            .arg(self.dir.join("data"));
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
        let output = timeout(DEADLINE, output).await.unwrap().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        let reads = arguments.starts_with(&["stream", "read"]);
        let is_expected = |line: &str| reads && line.starts_with(INTERRUPTION_NOTICE);
        assert!(stderr.lines().all(is_expected), "{arguments:?}: {stderr}");
        (
            output.status.code(),
            String::from_utf8(output.stdout).unwrap(),
        )
    }

    pub(crate) async fn run_ok(&self, arguments: &[&str]) -> String {
        let (code, output) = self.run(arguments).await;
        assert_eq!(code, Some(0), "{arguments:?}: {output}");
        output
    }
}

/// Generates lines that barely compress.
fn input() -> String {
    let mut bytes = [0; LINE_BYTES];
    let line = |number| {
        SystemEntropy.fill(&mut bytes);
        format!("{number} {}\n", hex::encode(bytes))
    };
    (0..LINES).map(line).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_detects_chunks_missing_from_the_bucket() {
    let bucket = Bucket::https().await;
    let dev = DevProcess::start(&bucket).await;
    let input = input();
    let file = dev.dir.join("input");
    std::fs::write(&file, &input).unwrap();
    dev.run_ok(&["stream", "create", "orders"]).await;
    dev.run_ok(&[
        "stream",
        "append",
        "orders",
        "--file",
        file.to_str().unwrap(),
    ])
    .await;
    dev.run_ok(&["stream", "seal", "orders", "--wait"]).await;
    assert!(
        dev.run_ok(&["stream", "read", "orders"]).await == input,
        "the lines that were read differ from the input"
    );

    // A drain waits for the archive.
    dev.run_ok(&["drain"]).await;
    let report: Value =
        serde_json::from_str(&dev.run_ok(&["verify", "--output", "json"]).await).unwrap();
    let stream = &report["streams"][0];
    assert_eq!(
        [&report["clean"], &stream["name"], &stream["next_offset"]],
        [&json!(true), &json!("orders"), &json!(LINES)],
        "{report}"
    );

    let store = bucket.open().await;
    let objects = store.list("dev", None).await.unwrap().objects;
    let is_chunk = |key: &&ObjectKey| key.to_string().ends_with(".chunk");
    let chunks: Vec<&ObjectKey> = objects
        .iter()
        .map(|object| &object.key)
        .filter(is_chunk)
        .collect();
    assert!(chunks.len() > 10, "{} chunks", chunks.len());
    assert_eq!(report["read_chunk_count"], json!(chunks.len()));
    for gone in [chunks[chunks.len() / 2], chunks[chunks.len() - 1]] {
        let len = objects
            .iter()
            .find(|object| object.key == *gone)
            .unwrap()
            .len;
        let bytes = store.get(gone, 0..len).await.unwrap().bytes;
        store.delete(gone).await.unwrap();
        let (code, output) = dev.run(&["verify"]).await;
        assert_eq!(code, Some(3), "{output}");
        let missing = format!("finding: {gone} is missing or damaged");
        assert!(output.contains(&missing), "{output} lacks {missing}");
        store
            .put(
                gone,
                bytes,
                pyramid_storage::object_store::Condition::Absent,
            )
            .await
            .unwrap();
        dev.run_ok(&["verify"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_data_directory_refuses_to_start() {
    let bucket = Bucket::https().await;
    let mut dev = DevProcess::start(&bucket).await;
    dev.run_ok(&["stream", "create", "orders"]).await;
    dev.stop().await;
    let [data, copy] = ["data", "copy"].map(|name| dev.dir.join(name));
    let copied = Command::new("cp")
        .arg("-r")
        .args([&data, &copy])
        .status()
        .await
        .unwrap();
    assert!(copied.success(), "{copied}");

    dev.restart().await;
    let refused = format!("{:#}", dev.spec("copy").start().await.unwrap_err());
    assert!(
        refused.contains("another Writer uses these objects, according to dev/"),
        "{refused}"
    );

    let input: String = (0..50).map(|number| format!("order {number}\n")).collect();
    let file = dev.dir.join("input");
    std::fs::write(&file, &input).unwrap();
    dev.run_ok(&[
        "stream",
        "append",
        "orders",
        "--file",
        file.to_str().unwrap(),
    ])
    .await;
    dev.run_ok(&["stream", "seal", "orders", "--wait"]).await;
    assert_eq!(dev.run_ok(&["stream", "read", "orders"]).await, input);
    dev.run_ok(&["drain"]).await;
    dev.run_ok(&["verify"]).await;
    dev.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn versioned_bucket_is_reported_once_and_at_removal() {
    let bucket = Bucket::https().await;
    let mut dev = DevProcess::start(&bucket).await;
    dev.run_ok(&["stream", "create", "orders"]).await;
    let ship_and_count_warnings = async || {
        dev.run_ok(&["stream", "append", "orders", "tea"]).await;
        dev.run_ok(&["stream", "seal", "orders", "--wait"]).await;
        let log = std::fs::read_to_string(dev.spec("data").log).unwrap();
        log.matches("the bucket may be versioned").count()
    };
    assert_eq!(ship_and_count_warnings().await, 0);
    bucket.server.enable_versioning(&bucket.name).await.unwrap();
    assert_eq!(
        [
            ship_and_count_warnings().await,
            ship_and_count_warnings().await
        ],
        [1, 1]
    );
    let removed = dev.run_ok(&["stream", "rm", "orders", "--yes"]).await;
    assert!(
        removed.contains("A versioned bucket keeps old versions"),
        "{removed}"
    );
    dev.stop().await;
}
