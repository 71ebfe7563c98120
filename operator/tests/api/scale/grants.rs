//! Takes a grant and a Stream away from Subscriptions, with a real operator and a real Writer.

use http::Request;
use pyramid_e2e::cluster::ApiServer;
use pyramid_e2e::process::{DEADLINE, TestDir, free_port, wait_until};
use serde_json::{Value, json};

use super::{Installation, SETTINGS, SYSTEM_NAMESPACE, collection, typed};
use crate::test_env::{TestEnv, create_crds};

const STREAM: &str = "/apis/pyramid.dev/v1/namespaces/shop/streams/orders";
const OWNER: &str = "/apis/pyramid.dev/v1/namespaces/shop/subscriptions/reports";
const GUEST: &str = "/apis/pyramid.dev/v1/namespaces/guest/subscriptions/reports";
const BOOTSTRAP: &str = "/api/v1/namespaces/guest/configmaps/pyramid-bootstrap";

fn condition<'a>(object: &'a Value, r#type: &str) -> &'a Value {
    let mut all = object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    all.find(|it| it["type"] == r#type).unwrap_or(&Value::Null)
}

impl Installation {
    async fn read(&self, path: &str) -> Value {
        let request = Request::get(path).body(Vec::new()).unwrap();
        self.env.client.request(request).await.unwrap()
    }

    async fn set_spec(&self, path: &str, field: &str, value: &Value) {
        let patch = json!([{"op": "add", "path": format!("/spec/{field}"), "value": value}]);
        self.patch(path, &patch).await;
    }

    /// Waits until the conditions have these reasons at the current generation.
    async fn wait_for_reasons(&self, path: &str, reasons: &[(&str, &str)]) -> Value {
        let mut object = Value::Null;
        let has_reasons = async || {
            object = self.read(path).await;
            Ok(reasons.iter().all(|(r#type, reason)| {
                let found = condition(&object, r#type);
                found["reason"] == *reason
                    && found["observedGeneration"] == object["metadata"]["generation"]
            }))
        };
        let waited = wait_until("the reasons are shown", DEADLINE, has_reasons).await;
        assert!(waited.is_ok(), "{reasons:?}: {object}");
        object
    }

    /// Waits until a Subscription shows this cause, and checks that it is ready, that the Writer still
    /// lists its Stream, and that the status has no offsets.
    async fn wait_for_loss(&self, path: &str, reason: &str) {
        let is_reported = async || Ok(self.read(path).await["status"]["pusherCount"] == 0);
        wait_until("the Writer reports", DEADLINE, is_reported)
            .await
            .unwrap();
        let reasons = [
            ("ResolvedRefs", reason),
            ("Delivering", reason),
            ("Programmed", "AsExpected"),
        ];
        let object = self.wait_for_reasons(path, &reasons).await;
        let status = &object["status"];
        assert_eq!(condition(&object, "Ready")["status"], "True", "{status}");
        assert!(condition(&object, "Stalled").is_null(), "{status}");
        assert_eq!(status["streams"][0]["name"], "orders", "{status}");
        assert!(status["lagRecords"].is_null(), "{status}");
    }
}

#[tokio::test]
async fn lost_grant_outlasts_restarts_and_withdraws_no_readiness() {
    // The operator reconciles all namespaces, so it needs a server of its own.
    let server = Box::leak(Box::new(ApiServer::start(&[]).await.unwrap()));
    let cluster = Installation {
        env: TestEnv::on(server, SYSTEM_NAMESPACE).await,
        directory: TestDir::new().unwrap(),
        ops_address: format!("127.0.0.1:{}", free_port().unwrap()),
    };
    create_crds(&cluster.env.client).await;
    let settings = SETTINGS.replace("waits: {", "waits: {statsSeconds: 1, progressSeconds: 1, ");
    let operator = cluster.start_operator_with(&settings);
    let writer = cluster.start_writer().await;
    for namespace in ["shop", "guest"] {
        cluster.create_namespace(namespace).await;
        let spec = json!({"streams": [{"name": "orders", "namespace": "shop"}]});
        let object = json!({"metadata": {"name": "reports"}, "spec": spec});
        let path = collection(namespace, "subscriptions");
        cluster.post(&path, &typed("Subscription", object)).await;
    }
    let stream = typed("Stream", json!({"metadata": {"name": "orders"}}));
    cluster.post(&collection("shop", "streams"), &stream).await;

    let healthy = [("Ready", "Ready"), ("Delivering", "NoPushers")];
    cluster.wait_for_reasons(OWNER, &healthy).await;
    let refused = ["Ready", "Stalled", "Delivering"].map(|it| (it, "RefNotPermitted"));
    let guest = cluster.wait_for_reasons(GUEST, &refused).await;
    let advice = condition(&guest, "Ready")["message"].as_str().unwrap();
    let list = &advice[advice.find('[').unwrap()..=advice.find(']').unwrap()];
    let readers: Value = serde_saphyr::from_str(list).unwrap();
    cluster.set_spec(STREAM, "readers", &readers).await;
    cluster.wait_for_reasons(GUEST, &healthy).await;
    cluster.wait_for_reasons(OWNER, &healthy).await;

    cluster
        .set_spec(STREAM, "readers", &json!([readers[0]]))
        .await;
    cluster.wait_for_loss(GUEST, "RefNotPermitted").await;
    let labels = [("namespace", "guest"), ("reason", "RefNotPermitted")];
    let unresolved = "pyramid_operator_subscription_unresolved";
    assert_eq!(cluster.metric(unresolved, &labels).await, 1);

    // Both restart, and the new operator finds a pause and no Writer at first.
    assert!(operator.terminate(DEADLINE).await.unwrap().success());
    writer.kill().await.unwrap();
    cluster.set_spec(GUEST, "state", &json!("Paused")).await;
    let _operator = cluster.start_operator_with(&settings);
    cluster
        .wait_for_reasons(GUEST, &[("Ready", "Pending")])
        .await;
    let _writer = cluster.run_writer().await;
    cluster.wait_for_loss(GUEST, "RefNotPermitted").await;
    let bootstrap = cluster.read(BOOTSTRAP).await;
    let routes: Value = bootstrap["data"]["bootstrap.json"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    assert_eq!(routes["subscriptions"]["reports"]["writer"], "scale/main");

    cluster.set_spec(STREAM, "readers", &readers).await;
    let paused = [("Ready", "Ready"), ("Delivering", "Paused")];
    cluster.wait_for_reasons(GUEST, &paused).await;
    let delete = Request::delete(STREAM).body(Vec::new()).unwrap();
    cluster.env.client.request_text(delete).await.unwrap();
    cluster.wait_for_loss(OWNER, "StreamNotFound").await;
    cluster.wait_for_loss(GUEST, "RefNotPermitted").await;
}
