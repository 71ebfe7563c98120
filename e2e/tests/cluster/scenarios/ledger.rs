//! [`Ledger`] is the application of the upgrade test that uses shards, a cursor and erasures.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use pyramid_e2e::process::DEADLINE;
use serde_json::{Value, json};

use super::recovery::ShellUser;
use super::shards::{CONSUMER, KEYS, SUBSCRIPTION, ShardedShop};

/// The number of records that one move of the cursor appends.
const APPEND_RECORDS: u64 = 100;

/// The target of an import. Only a manager can set its cursors.
const COPY_STREAM: &str = "apiVersion: pyramid.dev/v1
kind: Stream
metadata: {name: copy}
spec: {managers: [{serviceAccount: default}]}
";

pub(super) struct Ledger<'a> {
    application: ShardedShop<'a>,
    user: &'a ShellUser<'a>,
    rounds: Cell<u64>,
    /// The number of records in the stream, which is also the value of the cursor.
    appended: Cell<u64>,
    erased_offsets: RefCell<BTreeSet<u64>>,
}

impl<'a> Ledger<'a> {
    /// Starts the application, which keeps the pusher of the build that is installed now.
    pub(super) async fn open(user: &'a ShellUser<'a>) -> anyhow::Result<Self> {
        let application = ShardedShop::open(user.cluster).await?;
        let erasers = json!({"erasers": [{"serviceAccount": "default"}]});
        application
            .shop
            .patch_spec("streams.pyramid.dev/orders", erasers)
            .await?;
        application.wait_for_pods().await?;
        Ok(Self {
            application,
            user,
            rounds: Cell::default(),
            appended: Cell::default(),
            erased_offsets: RefCell::default(),
        })
    }

    /// Doubles the shards, continues from the cursor and erases another key. What the earlier rounds
    /// have stored must still hold.
    pub(super) async fn run_round(&self) -> anyhow::Result<()> {
        let round = self.rounds.get() + 1;
        self.rounds.set(round);
        let shards = 1_u64 << round;
        let delivery = json!({"delivery": {"shards": shards}});
        self.application
            .shop
            .patch_spec(SUBSCRIPTION, delivery)
            .await?;
        let sql = format!("SELECT count(*) FROM pyramid_positions WHERE name LIKE '%/{shards}'");
        let has_split = async || {
            self.append().await?;
            Ok(self.application.database.query(&sql).await? == shards.to_string())
        };
        self.user
            .cluster
            .wait_for("every shard has a position", DEADLINE, has_split)
            .await?;
        self.append().await?;
        self.application
            .script_until_success(CONSUMER, &["applied"])
            .await?;
        self.application.check_table(self.appended.get()).await?;
        self.erase(round).await?;
        self.check_erased().await
    }

    /// Waits until the erasures of all rounds are complete, and reads the rewritten chunks.
    pub(super) async fn wait_for_erasures(&self) -> anyhow::Result<()> {
        let are_complete = async || {
            let listed = self.pyramid("stream erasures orders --output json").await?;
            let mut reasons = BTreeSet::new();
            for line in listed.lines() {
                let receipt: Value = serde_json::from_str(line)?;
                ensure!(receipt["completed_time_ms"].is_u64(), "{receipt}");
                reasons.insert(receipt["reason"].to_string());
            }
            Ok(reasons.len() as u64 == self.rounds.get())
        };
        self.user
            .cluster
            .wait_for("all erasures are complete", DEADLINE, are_complete)
            .await?;
        self.check_erased().await
    }

    /// Returns the name of the stream in the bucket.
    pub(super) fn stream_name(&self) -> String {
        format!("{}/orders", self.application.shop.namespace)
    }

    /// Imports an export of the stream. The copy must have the same records, placeholders and cursor.
    pub(super) async fn check_import(&self, export: &Path) -> anyhow::Result<()> {
        let expected = records_and_cursors(&std::fs::read_to_string(export)?)?;
        ensure!(
            expected.iter().any(|it| it["erased"] == true)
                && expected.iter().any(|it| it["export"] == "cursor"),
            "the export lacks the erased record or the cursor: {expected:?}"
        );
        let shop = &self.application.shop;
        shop.apply(COPY_STREAM).await?;
        shop.wait_ready(&["streams.pyramid.dev/copy"]).await?;
        let file = export.display();
        self.pyramid(&format!(
            "stream append copy --import --file '{file}' --producer copy"
        ))
        .await?;
        let found = records_and_cursors(&self.pyramid("export copy").await?)?;
        ensure!(
            found == expected,
            "the copy has {found:?} instead of {expected:?}"
        );
        Ok(())
    }

    async fn pyramid(&self, arguments: &str) -> anyhow::Result<String> {
        let namespace = self.application.shop.namespace;
        self.user
            .shell(&format!("pyramid {arguments} --namespace {namespace}"))
            .await
    }

    async fn append(&self) -> anyhow::Result<()> {
        let first = self.appended.get();
        let end = first + APPEND_RECORDS;
        self.application
            .script_until_success(
                CONSUMER,
                &["copy-rows", &first.to_string(), &end.to_string()],
            )
            .await?;
        self.appended.set(end);
        Ok(())
    }

    async fn erase(&self, customer: u64) -> anyhow::Result<()> {
        let erase = format!(
            "stream erase orders --key customer-{customer} --reason ticket-{customer} --yes"
        );
        let is_erased = async || self.pyramid(&erase).await.map(|_| true);
        self.user
            .cluster
            .wait_for("the erasure is acknowledged", DEADLINE, is_erased)
            .await?;
        let offsets = (0..self.appended.get()).filter(|offset| offset % KEYS == customer);
        self.erased_offsets.borrow_mut().extend(offsets);
        Ok(())
    }

    /// Reads the stream through the old pusher.
    async fn check_erased(&self) -> anyhow::Result<()> {
        let printed = self.application.script(CONSUMER, &["erased"]).await?;
        let found: BTreeSet<u64> = printed.lines().map(str::parse).collect::<Result<_, _>>()?;
        let expected = self.erased_offsets.borrow();
        ensure!(
            found == *expected,
            "the offsets {found:?} are erased instead of {expected:?}"
        );
        Ok(())
    }
}

/// Returns what an import preserves of an export.
fn records_and_cursors(export: &str) -> anyhow::Result<Vec<Value>> {
    let mut items = Vec::new();
    for line in export.lines() {
        let item: Value = serde_json::from_str(line)?;
        if item["export"].is_null() || item["export"] == "cursor" {
            let fields = ["export", "name", "offset", "key", "value", "erased"];
            let kept = fields.into_iter().map(|it| (it, item[it].clone()));
            items.push(kept.collect());
        }
    }
    Ok(items)
}
