//! Tests of the cluster harness itself.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use pyramid_e2e::cluster::{Cluster, NODES};
use pyramid_e2e::process::{DEADLINE, TestDir, wait_until};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::scenarios::shop::Shop;
use crate::scenarios::start_cluster;

/// A Pod with a volume that can run on any node.
const POD_MANIFEST: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: pause }
spec:
  serviceName: pause
  selector: { matchLabels: { app: pause } }
  template:
    metadata: { labels: { app: pause } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: pause
          image: localhost/pause:1
          imagePullPolicy: Never
          volumeMounts: [{ name: data, mountPath: /data }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 1Gi } }
"#;

/// Pods that exceed a limit of the disk, exceed a limit of memory, and crash.
const DISRUPTED_PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: disk }
spec:
  containers:
    - { name: main, image: "localhost/pause:1", resources: { limits: { ephemeral-storage: 1 } } }
---
apiVersion: v1
kind: Pod
metadata: { name: memory }
spec:
  containers:
    - name: main
      image: localhost/pyramid-probe:0.1.0
      args: [issue, --token=/dev/zero]
      resources: { limits: { memory: 64Mi } }
---
apiVersion: v1
kind: Pod
metadata: { name: crash }
spec:
  containers: [{ name: main, image: "localhost/pyramid-probe:0.1.0", args: [unknown] }]
"#;

#[tokio::test(flavor = "multi_thread")]
async fn limits_are_enforced_and_disruptions_are_noticed() {
    let dir = TestDir::new().unwrap();
    let cluster = start_cluster(&dir).await;
    let shop = Shop::new(&cluster, "limits").await.unwrap();
    shop.apply(DISRUPTED_PODS).await.unwrap();
    for (pod, state) in [
        ("disk", "{.status.containerStatuses[0].state.terminated}"),
        (
            "memory",
            "{.status.containerStatuses[0].lastState.terminated.reason}=OOMKilled",
        ),
        (
            "crash",
            "{.status.containerStatuses[0].state.waiting.reason}=CrashLoopBackOff",
        ),
    ] {
        shop.wait(&["pod", pod, &format!("--for=jsonpath={state}")])
            .await
            .unwrap();
    }
    shop.kubectl(&["delete", "pods", "--all"]).await.unwrap();
    let error = cluster.ensure_undisrupted().await.unwrap_err().to_string();
    for words in [
        "disk was evicted",
        "memory ran out of memory",
        "crash restarted",
    ] {
        assert!(error.contains(words), "{error}");
    }
}

async fn pod_has_state(cluster: &Cluster, ready: &str) -> anyhow::Result<bool> {
    let path = "jsonpath={.status.conditions[?(@.type=='Ready')].status}";
    Ok(cluster
        .kubectl(&["get", "pod", "pause-0", "-o", path])
        .await?
        == ready)
}

/// Starts a cluster in a child process, with which it should be torn down.
async fn owner_of_a_cluster(state: &Path) -> Child {
    let mut owner = Command::new(env!("CARGO_BIN_EXE_pyramid-cluster"))
        .arg("run")
        .arg("--state")
        .arg(state)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(owner.stdout.take().unwrap())
        .read_line(&mut line)
        .await
        .unwrap();
    assert!(line.contains("KUBECONFIG"), "{line:?}");
    owner
}

fn kernel_limits() -> Vec<String> {
    let read = |name| std::fs::read_to_string(PathBuf::from("/proc/sys").join(name)).unwrap();
    [
        "vm/overcommit_memory",
        "kernel/panic",
        "kernel/panic_on_oops",
    ]
    .map(read)
    .into()
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_cleaned_up_when_its_owner_is_killed() {
    let dir = TestDir::new().unwrap();
    let limits = kernel_limits();
    let state = dir.join("cluster");
    let mut owner = owner_of_a_cluster(&state).await;
    let cluster = Cluster::open(&state).unwrap();
    assert_eq!(cluster.ready_nodes().await.unwrap(), usize::from(NODES));
    assert!(cluster.s3().list("").await.unwrap().is_empty());

    cluster.apply(POD_MANIFEST).await.unwrap();
    let ready = async || pod_has_state(&cluster, "True").await;
    cluster
        .wait_for("the pod is ready", DEADLINE, ready)
        .await
        .unwrap();
    let footprint = cluster.footprint().unwrap();
    // Processes start and exit while the cluster settles.
    let same = async || Ok(footprint.remaining() == cluster.footprint()?.remaining());
    wait_until("two snapshots agree", DEADLINE, same)
        .await
        .unwrap();
    let is_there = |word: &str| {
        footprint
            .remaining()
            .iter()
            .any(|trace| trace.contains(word))
    };
    for word in [
        "process",
        "/run/netns/",
        "/sys/class/net/",
        "/sys/fs/cgroup/",
        "/cluster",
    ] {
        assert!(is_there(word), "{word}: {:?}", footprint.remaining());
    }

    // Dropping this handle must not stop a cluster that another process owns.
    drop(cluster);
    assert!(is_there("process"), "{:?}", footprint.remaining());
    owner.kill().await.unwrap();
    let gone = async || Ok(footprint.remaining().is_empty());
    let outcome = wait_until("the cluster is gone", DEADLINE, gone).await;
    assert!(outcome.is_ok(), "{:?} are left", footprint.remaining());
    assert_eq!(kernel_limits(), limits);
}
