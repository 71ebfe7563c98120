//! [`Target`]: reads and moves the outbox's cursor in one stream.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use pyramid_client::AppendSession;
use pyramid_protocol::outbox::{CURSOR_PREFIX, PAUSE_CURSOR};
use pyramid_protocol::pb::v1::change_cursors_request::Change;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use tokio::time::Instant;

use crate::cursors::{self, Pause};
use crate::problem::{Problem, ProblemLog};
use crate::round::Event;
use crate::shared::Route;
use crate::sighting::Sighting;
use crate::stream::{History, cursor_update, get_stream, new_session};
use crate::watermark::Watermarks;

/// The age at which the stream's cursors are read again, which reveals a pause or a recovery.
pub(crate) const POSITION_TTL: Duration = Duration::from_secs(1);
/// An append session lasts this long after a batch, so an idle stream has no call open.
const SESSION_TTL: Duration = Duration::from_millis(100);

/// The outbox's position in its stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Position {
    Paused,
    /// The value of the cursor. As in the Writer's protocol, it is empty if the cursor is missing.
    At(String),
}

/// The cached result of listing the stream's cursors.
struct CursorListing {
    position: Position,
    expires_at: Instant,
    /// Whether [`Target::history`] was read right before the cursors were listed.
    has_history: bool,
}

#[derive(Default)]
pub(super) struct Target {
    /// This is empty until a poll has found the database's identity.
    cursor_name: String,
    listing: Option<CursorListing>,
    /// The last known value of the cursor, which stays during a pause or an outage.
    last_value: Option<String>,
    history: History,
    /// The watermarks as of the listed position.
    watermarks: Watermarks,
    /// What the last listing has shown about erasures.
    sighting: Option<Sighting>,
    pause: Pause,
    refusals: ProblemLog,
    /// The append session, and the time of its last use.
    session: Option<(AppendSession, Instant)>,
}

impl Target {
    pub(super) fn cursor_name(&self) -> &str {
        &self.cursor_name
    }

    pub(super) fn set_cursor_name(&mut self, name: String) {
        if name != self.cursor_name {
            self.cursor_name = name;
            self.listing = None;
            self.last_value = None;
        }
    }

    /// Returns the history that was read right before the position of the current round.
    pub(super) fn history(&self) -> History {
        self.history.clone()
    }

    pub(super) fn watermarks(&self) -> &Watermarks {
        &self.watermarks
    }

    /// Returns the history if it was read with the last listing.
    pub(super) fn recent_history(&self) -> Option<&History> {
        let listing = self.listing.as_ref().filter(|it| it.has_history);
        listing.map(|_| &self.history)
    }

    pub(super) fn sighting(&self) -> Option<&Sighting> {
        self.sighting.as_ref()
    }

    pub(super) fn last_value(&self) -> Option<&str> {
        self.last_value.as_deref()
    }

    /// Returns whether the stream is paused, or `None` if no current listing of the cursors shows
    /// that.
    pub(super) fn is_paused(&self) -> Option<bool> {
        let listing = self.listing.as_ref();
        listing.map(|it| it.position == Position::Paused)
    }

    /// Returns a position that is at most [`POSITION_TTL`] old.
    pub(super) async fn recent_position(&mut self, route: &Route) -> Result<Position, Problem> {
        match self.recent_listing() {
            Some(listing) => Ok(listing.position.clone()),
            // A sender with an open session has just sent, and will soon need the history again.
            None => self.list(route, self.session.is_some()).await,
        }
    }

    /// Works like [`Self::recent_position`], and also ensures that the [history](Self::history) was
    /// read with that position.
    pub(super) async fn position_to_send(&mut self, route: &Route) -> Result<Position, Problem> {
        match self.recent_listing().filter(|it| it.has_history) {
            Some(listing) => Ok(listing.position.clone()),
            None => self.read_position(route).await,
        }
    }

    /// Reads the history and the position from the Writer.
    pub(super) async fn read_position(&mut self, route: &Route) -> Result<Position, Problem> {
        self.list(route, true).await
    }

    fn recent_listing(&self) -> Option<&CursorListing> {
        let listing = self.listing.as_ref();
        listing.filter(|it| Instant::now() < it.expires_at)
    }

    async fn list(&mut self, route: &Route, with_history: bool) -> Result<Position, Problem> {
        self.listing = None;
        let started_at = Instant::now();
        let expires_at = started_at + POSITION_TTL;
        let mut has_history = with_history || self.pause != Pause::Off;
        let page = loop {
            if has_history {
                self.history = History::new(&get_stream(route).await?);
            }
            let page = route.client.list_cursor_pages(&route.stream).await?;
            let shows_pause = page.cursors.iter().any(|it| it.name == PAUSE_CURSOR);
            if !shows_pause && self.pause == Pause::Off {
                break page;
            }
            if has_history {
                self.update_pause(route, &page.cursors).await?;
                break page;
            }
            has_history = true;
        };
        self.sighting = Some(Sighting::new(&page, &self.cursor_name, started_at));
        let listed = page.cursors;
        self.watermarks = Watermarks::new(&listed);
        let value = cursors::value_of(&listed, &self.cursor_name);
        self.last_value = (!self.cursor_name.is_empty()).then(|| value.clone());
        let position = match self.pause {
            Pause::Off => Position::At(value),
            Pause::On { .. } | Pause::Lost { .. } => Position::Paused,
        };
        self.listing = Some(CursorListing {
            position: position.clone(),
            expires_at,
            has_history,
        });
        Ok(position)
    }

    async fn update_pause(&mut self, route: &Route, listed: &[pb::Cursor]) -> Result<(), Problem> {
        let epoch = get_stream(route).await?.epoch;
        self.pause.update(self.history.epoch, listed, epoch);
        if let Pause::Lost { value, .. } = self.pause.clone() {
            let update = cursor_update(PAUSE_CURSOR, String::new(), value.clone());
            let restoring = self.append_if(route, update, Bytes::new()).await;
            let explain = |problem: Problem| {
                let advice = "a recovery has lost the pause; have a manager of the stream pause it \
                              again, and resume it when you are ready";
                let message = format!("{advice}: {}", problem.message);
                Problem { message, ..problem }
            };
            if restoring.map_err(explain)? {
                self.pause = Pause::On { value, epoch };
            }
        }
        Ok(())
    }

    /// Fails unless the pusher may append to the stream and move the cursor. The check writes
    /// nothing.
    pub(super) async fn check_permission(&mut self, route: &Route) -> Result<(), Problem> {
        self.position_to_send(route).await?;
        let name = match self.cursor_name.as_str() {
            "" => CURSOR_PREFIX,
            name => name,
        };
        let value = self.last_value.clone().unwrap_or_default();
        let check = cursor_update(name, value.clone(), value);
        self.append_if(route, check, Bytes::new()).await.map(drop)
    }

    /// Appends the records, if any, moves the cursor from `base` to `next`, and stores the watermarks.
    pub(super) async fn move_cursor(
        &mut self,
        route: &Route,
        base: String,
        next: String,
        records: Bytes,
        watermarks: BTreeMap<String, String>,
    ) -> Result<Event, Problem> {
        let is_new = base.is_empty();
        if is_new {
            remove_old_cursor(route).await?;
        }
        let mut update = cursor_update(&self.cursor_name, base, next.clone());
        update.others.clone_from(&watermarks);
        let mut result = self.append_if(route, update.clone(), records.clone()).await;
        // A Writer may be one release older than its pushers, as after a rollback.
        if result
            .as_ref()
            .is_err_and(|it| it.reason == Reason::Invalid.as_str_name())
            && !watermarks.is_empty()
        {
            update.others.clear();
            result = self.append_if(route, update, records).await;
            if result.is_ok() && self.refusals.admit("watermarks") {
                let stream = route.stream.as_str();
                tracing::warn!(
                    stream,
                    "the Writer is too old for watermarks, so a replay would publish these rows again"
                );
            }
        }
        if result != Ok(true) {
            // The append was refused, or its outcome is unknown. Expire the listing, so that the
            // next turn reads the cursor again.
            if let Some(listing) = &mut self.listing {
                listing.expires_at = Instant::now();
            }
            return result.map(|_| Event::Overtaken);
        }
        if is_new {
            let stream = route.stream.as_str();
            let cursor = self.cursor_name.as_str();
            tracing::info!(stream, cursor, "the outbox has a new cursor");
        }
        self.watermarks.extend(watermarks);
        self.last_value = Some(next.clone());
        if let Some(listing) = &mut self.listing {
            listing.position = Position::At(next);
        }
        Ok(Event::Appended)
    }

    /// Appends the records and updates the cursor. Returns `false` if the cursor does not have the
    /// expected value, or if the stream has been recreated.
    async fn append_if(
        &mut self,
        route: &Route,
        update: pb::CursorUpdate,
        records: Bytes,
    ) -> Result<bool, Problem> {
        let request = pb::AppendRequest {
            stream: route.stream.clone(),
            stream_id: Some(self.history.stream_id),
            records,
            cursor: Some(update),
            ..pb::AppendRequest::default()
        };
        let session = self.session.take();
        let session = session.map_or_else(|| new_session(route), |(it, _)| it);
        let overtaken = [
            Reason::WrongCursor,
            Reason::Dropped,
            Reason::StreamRecreated,
        ];
        match session.append(request).await.await {
            Ok(_) => {
                self.session = Some((session, Instant::now()));
                Ok(true)
            }
            Err(refusal) if overtaken.contains(&refusal.reason()) => Ok(false),
            Err(refusal) => Err(refusal.into()),
        }
    }

    pub(super) fn close_idle_session(&mut self) {
        self.session
            .take_if(|(_, used_at)| used_at.elapsed() >= SESSION_TTL);
    }
}

/// Removes the cursor of an old identity if the stream has too many cursors.
async fn remove_old_cursor(route: &Route) -> Result<(), Problem> {
    let listed = route.client.list_cursors(&route.stream).await?;
    let remove = |cursor: &pb::Cursor| {
        route.client.change_cursors(pb::ChangeCursorsRequest {
            stream: route.stream.clone(),
            change: Some(Change::Remove(cursor.name.clone())),
        })
    };
    for cursor in cursors::removable(&listed) {
        // The Writer refuses to remove a cursor of another owner, so try each candidate.
        if remove(cursor).await.is_ok() {
            for companion in cursors::companions_of(&listed, &cursor.name) {
                remove(companion).await.ok();
            }
            let stream = route.stream.as_str();
            let value = cursor.value.as_str();
            let cursor = cursor.name.as_str();
            tracing::info!(stream, cursor, value, "removed the cursor of an old outbox");
            break;
        }
    }
    Ok(())
}
