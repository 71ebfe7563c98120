//! Stores the [`Origin`] of an import in the copy, so that consumers of the source do not apply its
//! records again.
//!
//! The cursor is moved by an append, because an importer may have no other permission.

use pyramid_client::{AppendSession, Client, append};
use pyramid_protocol::StreamName;
use pyramid_protocol::origin::Origin;
use pyramid_protocol::pb::v1::{self as pb, refusal::Detail};

use crate::export_file::ExportMetadata;
use crate::output::print_notice;

/// Marks the stream as a copy before it gets the records, if the export's end is known by then.
pub(super) async fn begin(client: &Client, name: &StreamName, export: &ExportMetadata) {
    if let Some(origin) = &export.origin {
        // A failure is reported when the import ends.
        drop(store(client, name, origin, "").await);
    }
}

/// Stores where the copied records end. `appended_to` is unset if an earlier run has appended them all.
pub(super) async fn finish(
    client: &Client,
    name: &StreamName,
    export: &ExportMetadata,
    appended_to: Option<u64>,
) {
    let Some(origin) = &export.origin else {
        return;
    };
    if let Err(cause) = complete(client, name, origin, export.is_gapless, appended_to).await {
        print_notice(&format!(
            "warning: {name} is not marked as a copy, so a consumer that switches to it may apply its \
             records again: {cause}"
        ));
    }
}

async fn complete(
    client: &Client,
    name: &StreamName,
    origin: &Origin,
    is_gapless: bool,
    appended_to: Option<u64>,
) -> Result<(), String> {
    let stored = store(client, name, origin, "").await?;
    let is_complete = Origin::from_cursor(&origin.cursor_name(), &stored)
        .is_some_and(|it| it.copy_next_offset.is_some());
    let end = match appended_to {
        Some(end) => end,
        None if is_complete => return Ok(()),
        // If other records have followed, this end is too high, and no offset is translated.
        None => {
            let request = pb::GetStreamRequest {
                stream: name.to_string(),
            };
            let stream = client.get_stream(request).await;
            stream.map_err(|error| error.to_string())?.next_offset
        }
    };
    let origin = Origin {
        copy_next_offset: is_gapless.then_some(end),
        ..origin.clone()
    };
    if store(client, name, &origin, &stored).await? != origin.cursor_value() {
        return Err("another import has changed its cursor; repeat this command".to_owned());
    }
    Ok(())
}

/// Stores the origin if its cursor has the value `base`. Returns the value that the cursor has then.
async fn store(
    client: &Client,
    name: &StreamName,
    origin: &Origin,
    base: &str,
) -> Result<String, String> {
    let request = pb::AppendRequest {
        stream: name.to_string(),
        stream_id: Some(origin.copy_id),
        cursor: Some(pb::CursorUpdate {
            name: origin.cursor_name(),
            base: base.to_owned(),
            next: origin.cursor_value(),
            ..pb::CursorUpdate::default()
        }),
        ..pb::AppendRequest::default()
    };
    let session = AppendSession::new(client.clone(), append::Options::default());
    match session.append(request).await.await {
        Ok(_) => Ok(origin.cursor_value()),
        Err(pb::Refusal {
            detail: Some(Detail::CursorValue(value)),
            ..
        }) => Ok(value),
        Err(refusal) => Err(refusal.message),
    }
}
