//! The text and the JSON of `pyramid outbox review`. Each object names its database and its `step`.

use pyramid_outbox::review::{Finding, Outcome, Plan, Resumption};
use pyramid_protocol::StreamName;
use pyramid_telemetry::commands::Command;
use serde_json::json;

use crate::output::{Output, OutputFormat, format_table, pluralize};

pub(super) fn name(finding: Finding) -> &'static str {
    describe(finding).0
}

fn describe(finding: Finding) -> (&'static str, &'static str) {
    match finding {
        Finding::Identical => ("identical", "the stream has the same record; dropped"),
        Finding::Superseded => (
            "superseded",
            "a later replay has published the row again; dropped",
        ),
        Finding::Different => (
            "different",
            "the stream has other content for the same input and key",
        ),
        Finding::New => ("new", "the stream has no such record"),
        Finding::Unknown => ("unknown", "may have been sent; the stream cannot show that"),
        Finding::Erased => ("erased", "may bring erased data back"),
        Finding::Behind => ("behind", "only waits for the rows before it"),
        Finding::Again => ("again", "is to be published again; released"),
    }
}

pub(super) fn print_resumption(
    output: &mut Output,
    database: &str,
    it: &Resumption,
) -> anyhow::Result<()> {
    let lines = [
        Some(format!("The outbox of {database} cannot tell which rows it has sent.")),
        Some(format!("It will continue after batch {}, without the rows that the stream has.", it.base)),
        it.has_gap.then(|| "Later records are erased, trimmed or lost, so the rows that they may have come from will be withheld.".to_owned()),
        it.has_expired_rows.then(|| "The stream has lost records whose rows have expired. Only a restore of the stream brings those back.".to_owned()),
    ];
    let json = json!({
        "database": database, "step": "resumption", "batch": it.base, "has_gap": it.has_gap,
        "has_expired_rows": it.has_expired_rows,
    });
    output.print_all(lines.into_iter().flatten(), [json])
}

pub(super) fn print_resumed(
    output: &mut Output,
    database: &str,
    lost_count: u64,
) -> anyhow::Result<()> {
    let text = match lost_count {
        0 => "The outbox sends again.".to_owned(),
        _ => format!(
            "The outbox sends again. The database has lost the transactions of {}, which pyramid_outbox_lost lists.",
            pluralize(lost_count, "record")
        ),
    };
    output.print(
        &text,
        &json!({ "database": database, "step": "resumed", "lost_transactions": lost_count }),
    )
}

pub(super) fn print_findings(
    output: &mut Output,
    database: &str,
    plan: &mut Plan,
    lists_rows: bool,
) -> anyhow::Result<()> {
    for row in plan.rows()?.take_while(|_| lists_rows) {
        let row = row?;
        match output.format() {
            OutputFormat::Text => {
                let remark = if row.is_overtaken { " overtaken" } else { "" };
                output.line(format!("{} {}{remark}", row.mark(), name(row.finding)))?;
            }
            OutputFormat::Json => output.json(&json!({
                "database": database, "step": "row", "mark": row.mark(), "finding": row.finding,
                "is_overtaken": row.is_overtaken,
            }))?,
        }
    }
    let rows = plan.counts().iter().map(|(finding, count)| {
        let (name, meaning) = describe(*finding);
        [
            name,
            meaning,
            &count.rows.to_string(),
            &count.overtaken_rows.to_string(),
        ]
        .map(str::to_owned)
        .to_vec()
    });
    let rows: Vec<_> = rows.collect();
    let mut lines = vec![format!("No row is withheld in {database}.")];
    if !rows.is_empty() {
        lines = vec![format!("Withheld in {database}:")];
        lines.extend(format_table(
            2,
            &["FINDING", "MEANING", "ROWS", "KEY HAS NEWER RECORD"],
            &rows,
        ));
    }
    let json = json!({
        "database": database, "step": "findings", "findings": plan.counts(),
        "shared_subscriptions": plan.shared_subscriptions(),
    });
    output.print_all(lines, [json])
}

pub(super) fn question(outcome: &Outcome, forgotten: Option<&str>) -> String {
    let steps = [
        (outcome.dropped_rows > 0)
            .then(|| format!("drop {}", pluralize(outcome.dropped_rows, "row"))),
        (outcome.released_rows > 0)
            .then(|| format!("release {}", pluralize(outcome.released_rows, "row"))),
        (outcome.resumed_rows > 0).then(|| {
            format!(
                "let {} be sent",
                pluralize(outcome.resumed_rows, "waiting row")
            )
        }),
        forgotten.map(|it| format!("send what {it} publishes in its next replay")),
    ];
    let steps: Vec<_> = steps.into_iter().flatten().collect();
    format!("Do you want to {}?", steps.join(", and "))
}

pub(super) fn print_outcome(
    output: &mut Output,
    database: &str,
    stream: &StreamName,
    outcome: &Outcome,
    is_dry_run: bool,
) -> anyhow::Result<()> {
    let (drop, release) = if is_dry_run {
        ("Would drop", "release")
    } else {
        ("Dropped", "released")
    };
    let dropped = pluralize(outcome.dropped_rows, "row");
    let command = Command::new("outbox review", stream.as_str());
    let stop = if outcome.is_stopped {
        ", and no later row is sent"
    } else {
        ""
    };
    let lines = [
        (outcome.resumed_rows > 0).then(|| format!("Waiting behind the stop, and no longer withheld: {}.", pluralize(outcome.resumed_rows, "row"))),
        (outcome.dropped_rows + outcome.released_rows > 0).then(|| format!("{drop} {dropped} and {release} {}.", outcome.released_rows)),
        (outcome.withheld_rows > 0).then(|| {
            let rows = pluralize(outcome.withheld_rows, "row");
            format!("Still withheld: {rows}{stop}. To decide, run {command} on a terminal, or with --drop and --release.")
        }),
        (outcome.overtaken_rows > 0).then(|| {
            let rows = pluralize(outcome.overtaken_rows, "row");
            format!("Not released, because the key has a newer record: {rows}. To release those too, add --out-of-order.")
        }),
    ];
    let json = json!({ "database": database, "step": "outcome", "is_dry_run": is_dry_run, "outcome": outcome });
    output.advise(lines.into_iter().flatten(), [json])
}
