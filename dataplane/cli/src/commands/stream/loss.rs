//! Implements `pyramid stream accept-loss`.

use anyhow::ensure;
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use pyramid_telemetry::commands::Command;
use serde_json::json;

use crate::backend::BackendArgs;
use crate::connection::{explain, get_stream};
use crate::output::{Output, confirm, pluralize};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream accept-loss orders

An accepted loss no longer raises an alert, fails a drain or stops a recovery. Nothing is deleted,
so restoring the objects still brings the records back. Until then, reads of them fail, and each
subscription that reaches them halts until `pyramid sub move`. A later loss is reported again.")]
pub(super) struct AcceptArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn accept(
    args: AcceptArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let AcceptArgs { name, yes } = args;
    let (target, name) = backend.resolve_stream(name).await?;
    let access = target.access();
    let client = target.client().await?;
    let info = get_stream(&client, &name, access).await?;
    let json = json!({ "stream": name.as_str(), "accepted_record_count": info.lost_records });
    let Some(lost) = describe(&info) else {
        let read = Command::new("stream read", name.as_str()).option("--from", "N");
        let text = format!(
            "{name} has no known loss to accept. The Writer notices a lost chunk when it is read: run \
             {read} for each offset that `pyramid verify` reports, wait a minute, and try again."
        );
        return output.advise([text], [json]);
    };
    if !yes {
        confirm(&format!("Accept that {name} has lost {lost}?")).await?;
    }
    let request = pb::AcceptLossRequest {
        stream: name.to_string(),
        stream_id: Some(info.stream_id),
        lost_records: info.lost_records,
    };
    let response = client
        .accept_loss(request)
        .await
        .map_err(|error| explain(&name, access, error))?;
    ensure!(
        response.lost_records == 0,
        "nothing was accepted, because the number of lost records has changed to {}; run the \
         command again",
        response.lost_records
    );
    output.print(&format!("accepted that {name} has lost {lost}"), &json)
}

/// Describes the known losses of a stream that are not accepted, if it has any.
pub(super) fn describe(info: &pb::StreamInfo) -> Option<String> {
    let records = pluralize(info.lost_records, "record");
    let first = info.first_lost_offset;
    (info.lost_records > 0).then(|| format!("{records} in total, the first at offset {first}"))
}
