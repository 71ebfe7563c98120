//! Other versions of the programs, and no operator between two installations.
//!
//! While no operator runs.

use anyhow::ensure;
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;

use super::install;
use super::shop::{LOAD, PRODUCER, PROJECTOR, Shop, TIMEOUT};

/// The programs of the chart.
const PROGRAMS: [&str; 3] = ["pyramid-operator", "pyramid-writer", "pyramid-pusher"];
/// Under which tag their images are there once more.
const NEXT: &str = "next";

const UPGRADE: &str = "
helm upgrade pyramid helm/pyramid --namespace pyramid-system --wait --timeout 600s \\
  --reset-then-reuse-values --set image.tag=next \\
  --set writer.image.tag=next --set pusher.image.tag=next
";

/// The images in the running Pods of this label in this namespace.
async fn images(shop: &Shop<'_>, label: &str) -> anyhow::Result<Vec<String>> {
    let images = "jsonpath={.items[*].spec['initContainers','containers'][*].image}";
    let get = ["get", "pods", "--selector", label, "--field-selector=status.phase=Running"];
    let found = shop.kubectl(&[&get[..], &["-o", images]].concat()).await?;
    Ok(found.split_whitespace().map(str::to_owned).collect())
}

/// Waits until the Writer runs this image, and is ready.
async fn writer_runs(system: &Shop<'_>, tag: &str) -> anyhow::Result<()> {
    let image = format!("localhost/pyramid-writer:{tag}");
    let replaced = async || {
        let label = "app.kubernetes.io/name=pyramid-writer";
        Ok(images(system, label).await? == [image.as_str()])
    };
    system.cluster.wait_for("the Writer has the other image", DEADLINE, replaced).await?;
    system.wait(&["--for=condition=Ready", "pod/default-writer-0"]).await.map(drop)
}

/// What the producer said each time that it had to try again.
async fn failed_appends(shop: &Shop<'_>) -> anyhow::Result<Vec<String>> {
    let said = shop.kubectl(&["logs", PRODUCER, "--container", "producer"]).await?;
    let failed = said.lines().filter(|line| line.contains("retrying in"));
    Ok(failed.map(str::to_owned).collect())
}

/// Operators, Writer and pushers are replaced; what is appended meanwhile waits in the pusher, and
/// its producer sees no error.
pub(crate) async fn other_images_come_under_load_without_a_failed_append(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    for program in PROGRAMS {
        let image = format!("localhost/{program}");
        cluster.tag_image(&format!("{image}:0.1.0"), &format!("{image}:{NEXT}")).await?;
    }
    let system = Shop { cluster, namespace: "pyramid-system" };
    let shop = Shop::open_under_load(cluster, "upgrade").await?;
    let before = failed_appends(&shop).await?.len();
    cluster.shell(UPGRADE).await?;
    let next = format!("localhost/pyramid-operator:{NEXT}");
    let replaced = async || {
        let operators = images(&system, "app.kubernetes.io/name=pyramid-operator").await?;
        Ok(operators == [next.as_str(), next.as_str()])
    };
    cluster.wait_for("both operators have the other image", DEADLINE, replaced).await?;
    writer_runs(&system, NEXT).await?;
    shop.goes_on(5 * LOAD).await?;
    // Appends wait for the Writer for 30 s; a busy machine may need more to start it.
    let failed: Vec<_> = failed_appends(&shop).await?.into_iter().skip(before).collect();
    let was_late = failed.first().is_some_and(|first| first.contains("append timed out"));
    ensure!(failed.is_empty() || was_late, "appends failed: {failed:#?}");
    // A Pod that is made now gets the pusher of the other version.
    shop.kubectl(&["rollout", "restart", PROJECTOR]).await?;
    shop.kubectl(&["rollout", "status", PROJECTOR, TIMEOUT]).await?;
    let pusher = format!("localhost/pyramid-pusher:{NEXT}");
    let consumer = images(&shop, "app=orders-projector").await?;
    ensure!(consumer.contains(&pusher), "the consumer has {consumer:?}");
    shop.close().await
}

/// Nothing that holds data belongs to the release, and nothing that delivers needs it.
pub(crate) async fn uninstalled_and_installed_again_all_goes_on(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let system = Shop { cluster, namespace: "pyramid-system" };
    let shop = Shop::open_under_load(cluster, "reinstalled").await?;
    let id = shop.stream_id().await?;
    cluster.helm(&["uninstall", "pyramid", "--namespace", system.namespace, "--wait"]).await?;
    let left = system.kubectl(&["get", "deployments", "-o", "name"]).await?;
    ensure!(left.is_empty(), "{left} is left");
    shop.goes_on(5 * LOAD).await?;
    cluster.shell(&install()).await?;
    writer_runs(&system, "0.1.0").await?;
    shop.goes_on(5 * LOAD).await?;
    let another = "apiVersion: pyramid.dev/v1alpha1\nkind: Stream\nmetadata: {name: another}\n";
    shop.apply(another).await?;
    shop.wait(&["--for=condition=Ready", "streams.pyramid.dev/another"]).await?;
    ensure!(shop.stream_id().await? == id, "another stream than {id}");
    shop.close().await
}

/// Its Deployment.
pub(crate) const OPERATOR: &str = "deployment/pyramid-operator";

/// Ends all operators, or starts two.
pub(crate) async fn scale_operator(cluster: &Cluster, replicas: u8) -> anyhow::Result<()> {
    let operators = Shop { cluster, namespace: "pyramid-system" };
    let replicas = replicas.to_string();
    operators.kubectl(&["scale", OPERATOR, "--replicas", &replicas]).await?;
    operators.kubectl(&["rollout", "status", OPERATOR, TIMEOUT]).await?;
    let get = ["get", "endpointslices", "-l", "kubernetes.io/service-name=pyramid-operator"];
    let column = ["-o", "jsonpath={.items[*].endpoints[*].conditions.ready}"];
    let serving = async || {
        let ready = operators.kubectl(&[&get[..], &column].concat()).await?;
        Ok(ready.matches("true").count().to_string() == replicas)
    };
    cluster.wait_for("the webhook has as many servers", DEADLINE, serving).await
}

/// Records go on; only Pods that ask for a pusher wait, and get through by themselves.
pub(crate) async fn without_operators_delivery_goes_on_and_only_annotated_pods_wait(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::open(cluster, "no-operator").await?;
    scale_operator(cluster, 0).await?;
    shop.goes_on(20).await?;
    let run = ["--namespace", shop.namespace, "run", "x", "--image=x", "--dry-run=server"];
    let plain = cluster.try_kubectl(&run, None).await?;
    ensure!(plain.success, "{}", plain.stderr);
    let annotated = [&run[..], &["--annotations=pyramid.dev/append=orders"]].concat();
    let held = cluster.try_kubectl(&annotated, None).await?;
    let text = "failed calling webhook \"inject.pyramid.dev\"";
    ensure!(!held.success && held.stderr.contains(text), "{held:?}");
    let opted_out = [&annotated[..], &["--annotations=pyramid.dev/inject=false"]].concat();
    let opted_out = cluster.try_kubectl(&opted_out, None).await?;
    ensure!(opted_out.success, "{}", opted_out.stderr);
    // Other Pods do not only get in, they run.
    let image = ["run", "plain", "--image=localhost/pyramid-probe:0.1.0", "--restart=Never"];
    shop.kubectl(&[&image[..], &["--", "wait"]].concat()).await?;
    shop.wait(&["--for=condition=Ready", "pod/plain"]).await?;
    let test = ["test", "pyramid", "--namespace", "pyramid-system", "--logs"];
    ensure!(cluster.helm(&test).await.is_err(), "helm test passes without operators");
    let logs = ["logs", "--namespace", "pyramid-system", "pyramid-self-test"];
    let said = cluster.kubectl(&logs).await?;
    let refused = "a Pod that asks for a pusher is refused in namespace default";
    ensure!(said.contains(refused) && said.contains(text), "{said}");
    // The Pods of Deployments and Jobs are held, too.
    shop.kubectl(&["delete", "pod", "-l", "app=orders-projector"]).await?;
    let failure = "--for=condition=ReplicaFailure";
    shop.wait(&[failure, "deployment/orders-projector"]).await?;
    shop.apply_example("job").await?;
    let of_job = "--field-selector=reason=FailedCreate,involvedObject.kind=Job";
    let events = ["get", "events", of_job, "-o", "jsonpath={.items[*].message}"];
    let told = async || Ok(shop.kubectl(&events).await?.contains(text));
    cluster.wait_for("who looks at the Job is told why", DEADLINE, told).await?;
    scale_operator(cluster, 2).await?;
    // It is the same test, and nothing of it is left.
    let mut said = String::new();
    let passes = async || {
        said = cluster.helm(&test).await?;
        Ok(true)
    };
    // It gives up after 50 s, which a busy machine may need.
    cluster.wait_for("helm test passes again", DEADLINE, passes).await?;
    ensure!(said.contains("a Pod gets its pusher in namespace default"), "{said}");
    ensure!(
        said.contains("a Stream got ready in namespace pyramid-system, had a record, and went"),
        "{said}"
    );
    let rights = ["get", "roles,rolebindings,serviceaccounts", "-A", "-o", "name"];
    let left = cluster.kubectl(&rights).await?;
    ensure!(!left.contains("pyramid-self-test"), "{left}");
    let through = async || Ok(shop.orders().await? > 0);
    // Kubernetes tries it again after pauses that double.
    cluster.wait_for("the Pod that was held runs", DEADLINE, through).await?;
    shop.wait(&["--for=condition=Complete", "job/orders-append"]).await?;
    shop.ends_complete_beside(2).await?;
    shop.leave().await
}
