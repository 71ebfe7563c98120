//! [`Sighting`]: what a listing of a stream's cursors shows about its erasures.

use pyramid_protocol::outbox::PAUSE_CURSOR;
use pyramid_protocol::pb::v1 as pb;
use tokio::time::Instant;

use crate::cursors::{erasure_cursor_of, value_of};

#[derive(Clone, Debug)]
pub(crate) struct Sighting {
    /// The stream's newest erasure. It is empty if the Writer is too old to name it.
    pub(crate) newest: String,
    /// The value of the cursor in which the database acknowledges erasures.
    pub(crate) ack: String,
    pub(crate) is_paused: bool,
    /// The start of the listing. Any newer erasure is from after this time.
    pub(crate) at: Instant,
}

impl Sighting {
    /// `cursor_name` is the name of the outbox's own cursor.
    pub(crate) fn new(page: &pb::ListCursorsResponse, cursor_name: &str, at: Instant) -> Self {
        Self {
            newest: page.newest_erasure.clone(),
            ack: value_of(&page.cursors, &erasure_cursor_of(cursor_name)),
            is_paused: page.cursors.iter().any(|it| it.name == PAUSE_CURSOR),
            at,
        }
    }
}
