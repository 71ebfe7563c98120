//! Runs the manifests of the two consumer guides, unchanged, with the guides' own programs.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;

use super::host_programs::{Database, HostPrograms};
use super::shop::{Shop, TIMEOUT_FLAG};

const GUIDES: [&str; 2] = [
    include_str!("../../../../docs/guides/write-a-consumer.md"),
    include_str!("../../../../docs/guides/receive-webhooks.md"),
];
/// The images that the guides name, and the programs that they run.
const IMAGES: &str = "example.com/projector:1=docs/examples/recipes/projection.py \
                      example.com/mailer:1=docs/examples/receivers/webhook.py";
/// In each guide, one name stands for the Deployment, its container and its Subscription.
const PROJECTOR: &str = "projector";
const MAILER: &str = "mailer";

/// The port of the pusher's probes, which listens on the Pod's address.
const PUSHER_PORT: &str = "7411";

/// Appends a record that both programs understand.
const APPEND: &str = r#"from urllib.request import Request, urlopen
headers = {"Pyramid-Version": "1", "Content-Type": "application/json"}
order = b'{"customer": "ann", "cents": 300, "item": "green-tea"}'
urlopen(Request("http://127.0.0.1:7410/v1/streams/orders/records", order, headers))"#;

/// Prints whether a host accepts connections on a port.
const CONNECT: &str = r#"import socket, sys
try:
    socket.create_connection(sys.argv[1:], 60)
    print("connected")
except ConnectionRefusedError:
    print("refused")"#;

/// Each Deployment rolls out, receives a record and passes its liveness probe, and no other Pod can
/// connect to its handler.
pub(crate) async fn deployments_work_as_documented(cluster: &Cluster) -> anyhow::Result<()> {
    let programs = HostPrograms::find(cluster).await?;
    import_images(cluster, &programs).await?;
    let shop = Shop::new(cluster, "guides").await?;
    let database = Database::start(&shop, &programs, "").await?;
    let url = "--from-literal=url=postgresql://orders@postgresql/postgres";
    shop.kubectl(&["create", "secret", "generic", "database", url])
        .await?;
    for guide in GUIDES {
        shop.apply(manifests(guide)?).await?;
    }
    for name in [PROJECTOR, MAILER] {
        let deployment = format!("deployment/{name}");
        shop.kubectl(&["rollout", "status", &deployment, TIMEOUT_FLAG])
            .await
            .with_context(|| format!("the guide's {deployment} does not roll out"))?;
    }

    // A ready Pod may not be connected to the Writer yet.
    let appends = async || python(&shop, PROJECTOR, &[APPEND]).await.map(|_| true);
    cluster
        .wait_for("an order is appended", DEADLINE, appends)
        .await?;
    let is_stored = async || Ok(database.query("SELECT customer FROM totals").await? == "ann");
    cluster
        .wait_for("the projector stores the order", DEADLINE, is_stored)
        .await?;
    let logs = ["logs", "-l=app=mailer", "-c=mailer", "--tail=-1"];
    let is_printed = async || Ok(shop.kubectl(&logs).await?.contains("green-tea"));
    cluster
        .wait_for("the mailer prints the order", DEADLINE, is_printed)
        .await?;

    for (name, other) in [(PROJECTOR, MAILER), (MAILER, PROJECTOR)] {
        let pod = shop.pod_name(name).await?;
        wait_for_liveness(&shop, &pod, name).await?;
        let address = shop.get(&["pod", &pod], "{.status.podIP}").await?;
        let subscription = format!("subscriptions.pyramid.dev/{name}");
        let handler_port = shop.get(&[&subscription], "{.spec.target.port}").await?;
        for (port, expected) in [(PUSHER_PORT, "connected"), (&*handler_port, "refused")] {
            let found = python(&shop, other, &[CONNECT, &address, port]).await?;
            ensure!(
                found.trim() == expected,
                "a connection from {other} to port {port} of {pod}: {found:?}, expected {expected}"
            );
        }
    }
    shop.delete().await
}

/// Returns the guide's only block of YAML that has a Deployment.
fn manifests(guide: &str) -> anyhow::Result<&str> {
    let blocks: Vec<&str> = guide
        .split("```")
        .filter_map(|block| block.strip_prefix("yaml\n"))
        .filter(|block| block.contains("kind: Deployment"))
        .collect();
    let [block] = blocks[..] else {
        anyhow::bail!("expected one Deployment in the guide: {blocks:?}")
    };
    Ok(block)
}

async fn import_images(cluster: &Cluster, programs: &HostPrograms) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let build = format!(
        "{} e2e/tests/cluster/scenarios/guides.py {} {IMAGES}",
        programs.python,
        dir.path().display()
    );
    cluster.shell(&build).await?;
    let archives = [dir.path().join("images.tar")];
    cluster.import_images(&archives).await
}

/// Runs a script with its arguments in a Pod of this Deployment.
async fn python(shop: &Shop<'_>, name: &str, script: &[&str]) -> anyhow::Result<String> {
    let deployment = format!("deployment/{name}");
    let exec = ["exec", &deployment, "-c", name, "--", "python3", "-c"];
    shop.kubectl(&[&exec[..], script].concat()).await
}

/// Waits until the kubelet has counted a successful liveness probe of this container.
async fn wait_for_liveness(shop: &Shop<'_>, pod: &str, container: &str) -> anyhow::Result<()> {
    let node = shop.get(&["pod", pod], "{.spec.nodeName}").await?;
    let path = format!("/api/v1/nodes/{node}/proxy/metrics/probes");
    let labels = [
        format!("pod=\"{pod}\""),
        format!("container=\"{container}\""),
        "probe_type=\"Liveness\"".to_owned(),
    ];
    let has_passed = async || {
        let page = shop.cluster.kubectl(&["get", "--raw", &path]).await?;
        // A series appears with its first result.
        let series: Vec<&str> = page
            .lines()
            .filter(|line| line.starts_with("prober_probe_total{"))
            .filter(|line| labels.iter().all(|label| line.contains(label.as_str())))
            .collect();
        let is_success = |line: &&str| line.contains("result=\"successful\"");
        ensure!(series.iter().any(is_success), "the results are {series:?}");
        Ok(true)
    };
    let what = format!("the liveness probe of {pod} passes");
    shop.cluster.wait_for(&what, DEADLINE, has_passed).await
}
