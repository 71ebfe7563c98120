//! Exports the records and cursors of a stream from its running Writer.

use anyhow::{Context, ensure};
use futures::StreamExt;
use pyramid_client::read::{Options, ReadEvent};
use pyramid_client::{Client, Reader};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, Position, StreamName};

use crate::connection::{
    AccessMethod, ChunkArgs, DISCONNECT_TIMEOUT, WriterTarget, explain, get_stream, read_error,
};
use crate::export_file::{ExportPrinter, History, LOST_CURSORS};
use crate::output::{Output, print_notice};

pub(super) async fn export(
    target: &WriterTarget,
    client: Client,
    name: StreamName,
    from_offset: Option<u64>,
    chunks: ChunkArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let access = target.access();
    let info = get_stream(&client, &name, access).await?;
    let cursors = cursors_at(&info, &client, &name, access).await?;
    let start = Position::try_from(pb::Position {
        stream_id: info.stream_id,
        epoch: info.epoch,
        offset: from_offset.unwrap_or(info.first_offset),
    })?;
    let first = start.offset;
    let next = Offset::new(info.next_offset);
    ensure!(
        first <= next,
        "offset {first} is beyond the end of the stream at {next}"
    );
    let options = Options {
        fetcher: Some(target.fetcher(chunks)?),
        follow: false,
        give_up_after: Some(DISCONNECT_TIMEOUT),
        ..Options::from_position(name.clone(), start)
    };
    let mut reader = Reader::new(client, options);
    let history = History::Epoch(info.epoch);
    let mut printer =
        ExportPrinter::start(name.as_str(), info.stream_id, history, first..next, output)?;
    while !printer.has_all_records() {
        let event = reader.next().await.context("the read ended early")?;
        if let ReadEvent::Batches(read) = event.map_err(|error| read_error(&name, access, error))? {
            read.batches
                .iter()
                .try_for_each(|batch| printer.batch(batch))?;
        }
    }
    if info.has_lost_cursors {
        printer.warning(LOST_CURSORS.to_owned())?;
    }
    for cursor in cursors {
        printer.cursor(cursor.name, cursor.value)?;
    }
    printer.finish()?;
    print_notice(&format!(
        "exported offsets {first} to {next} (exclusive) of {name}"
    ));
    Ok(())
}

/// Returns the cursors as they are after the last record of `info`. With a later value, a producer
/// would never append the records in between to the copy.
async fn cursors_at(
    info: &pb::StreamInfo,
    client: &Client,
    name: &StreamName,
    access: AccessMethod,
) -> anyhow::Result<Vec<pb::Cursor>> {
    if info.cursor_count == 0 {
        return Ok(Vec::new());
    }
    ensure!(
        access != AccessMethod::Pusher,
        "{name} has cursors, which a pusher cannot list; run the command outside the Pod"
    );
    let listed = client.list_cursors(name.as_str()).await;
    let cursors = listed.map_err(|error| explain(name, access, error))?;
    let version = |it: &pb::StreamInfo| (it.stream_id, it.epoch, it.next_offset, it.cursor_count);
    ensure!(
        version(&get_stream(client, name, access).await?) == version(info),
        "{name} changed while its cursors were read; stop its producers, and export it again"
    );
    Ok(cursors)
}
