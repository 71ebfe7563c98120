//! The refusals for records that are trimmed, lost or unreadable.

use pyramid_protocol::Offset;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{FaultKind, Reason, Refusal};
use pyramid_runtime::text::error_chain;
use pyramid_state::Stream as StreamState;
use pyramid_storage::chunk::{LocateError, ReadError};
use pyramid_storage::object_store;

use crate::member::Member;
use crate::objects::store;

pub(super) fn trimmed_refusal(stream: &StreamState, offset: Offset) -> Refusal {
    Refusal::new(
        Reason::Trimmed,
        format!(
            "offset {offset} is trimmed; the first retained offset is {}",
            stream.first
        ),
    )
    .with_detail(Detail::FirstOffset(stream.first.get()))
}

/// Returns the refusal for a failed read at `offset`, if that is known to be lost.
pub(super) fn known_loss_refusal(stream: &StreamState, offset: Offset) -> Option<Refusal> {
    let end = stream.loss_end(offset)?;
    let message = format!(
        "offsets {offset} to {end} (exclusive) are lost, because their objects are missing or \
         damaged; restore the objects, or continue at offset {end}"
    );
    Some(Refusal::new(Reason::Damaged, message).with_detail(Detail::NextOffset(end.get())))
}

/// Returns the refusal of `member`, which cannot open or locate a chunk.
pub(super) fn member_refusal(member: &Member, error: &store::Error) -> Refusal {
    let refusal = access_refusal(member.node_id, error);
    if matches!(error, store::Error::Key(_)) && member.yields_for_keys() {
        return Refusal::new(Reason::Unavailable, refusal.message);
    }
    refusal
}

/// Returns the refusal of the replica `node_id`, which cannot open or locate a chunk.
fn access_refusal(node_id: u64, error: &store::Error) -> Refusal {
    match error {
        store::Error::Key(cause) => Refusal::new(
            Reason::Damaged,
            format!("replica {node_id} is missing a key that this stream needs: {cause}"),
        ),
        store::Error::Locate(LocateError::WrongStreamKey(damaged)) => Refusal::new(
            Reason::Damaged,
            format!("the stream key does not open this chunk: {damaged}; run `pyramid verify`"),
        ),
        store::Error::Locate(LocateError::Store(store)) => store_refusal(store),
    }
}

/// Even a refused request is retried, because credentials are reloaded and another replica may take
/// over. Clients get only the store's code, because the whole error can name buckets and access keys.
pub(super) fn store_refusal(error: &object_store::Error) -> Refusal {
    let code = if let object_store::Error::Refused {
        response: Some(response),
        ..
    } = error
    {
        format!(" ({})", response.explain())
    } else {
        String::new()
    };
    let message =
        format!("the Writer cannot read from the object store{code}; its log has the details");
    Refusal::new(Reason::Unavailable, message)
}

/// Returns the refusal of `member`, which cannot read a chunk. A replica that reaches another
/// object store cannot judge the original one.
pub(super) fn read_refusal(member: &Member, error: &ReadError) -> Refusal {
    if member
        .consensus
        .report()
        .faults
        .iter()
        .any(|fault| fault.kind() == FaultKind::OtherStore)
    {
        let message = format!(
            "replica {} does not reach the Writer's original object store; retry, and see its log",
            member.node_id
        );
        return Refusal::new(Reason::Unavailable, message);
    }
    chunk_refusal(error)
}

fn chunk_refusal(error: &ReadError) -> Refusal {
    match error {
        ReadError::Damaged(damaged) => {
            tracing::error!(%damaged, "a stored chunk failed verification");
            Refusal::new(
                Reason::Damaged,
                format!("{damaged}; the rest of the chunk is not returned; restore the object"),
            )
        }
        // The state references this chunk, so the object has been lost.
        ReadError::Store(object_store::Error::NotFound { key }) => {
            tracing::error!(key, "a stored chunk is missing");
            Refusal::new(
                Reason::Damaged,
                format!("{key} is missing from the object store; restore the object"),
            )
        }
        ReadError::Store(store) => {
            tracing::warn!(error = error_chain(store), "failed to read a chunk");
            store_refusal(store)
        }
    }
}

#[cfg(test)]
mod tests {
    use pyramid_storage::keys::UnwrapError;

    use super::*;

    #[test]
    fn missing_key_is_named_and_not_retried() {
        let kek_id = || "2".to_owned();
        for cause in [
            UnwrapError::UnknownKek { kek_id: kek_id() },
            UnwrapError::WrongKey { kek_id: kek_id() },
        ] {
            let message = format!("replica 3 is missing a key that this stream needs: {cause}");
            let refusal = access_refusal(3, &store::Error::Key(cause));
            assert_eq!(
                (refusal.reason(), refusal.retry, refusal.message),
                (Reason::Damaged, false, message)
            );
        }
    }

    #[test]
    fn store_refusal_shows_only_the_code_and_known_advice() {
        let archived = " (403 InvalidObjectState: the object is archived; restore it, and exclude \
                        the prefix from the lifecycle rule)";
        for (code, shown) in [
            (Some("InvalidObjectState"), archived),
            (Some("Other"), " (403 Other)"),
            (None, ""),
        ] {
            let refusal = store_refusal(&object_store::Error::Refused {
                action: "get",
                key: "a".to_owned(),
                reason: "text with the name of the bucket".to_owned(),
                response: code.map(|_| Box::new(object_store::ResponseCode::new(403, code))),
            });
            let message = format!(
                "the Writer cannot read from the object store{shown}; its log has the details"
            );
            assert_eq!((refusal.retry, refusal.message), (true, message));
        }
    }
}
