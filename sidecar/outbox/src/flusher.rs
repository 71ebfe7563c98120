//! Carries out the flushes that `pyramid sub wait` requests through the Writer.
//!
//! One open call for each Writer receives the requests, so the database notices nothing until there is
//! one. A flush sends no row itself: it hurries the poller and the sender, and watches the result.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join, join_all, select_all};
use pyramid_client::Client;
use pyramid_protocol::StreamName;
use pyramid_protocol::outbox::cursor_name;
use pyramid_protocol::pb::v1::{self as pb, FlushTicket};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::cursors;
use crate::duty::Role;
use crate::flush::Flush;
use crate::poller::{LastPoll, PollerLink};
use crate::problem::Problem;
use crate::shared::Shared;

/// The time after which the routes are looked up again, if a stream has none.
const ROUTE_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a refusal, such as that of a Writer which is too old for flushes.
const REFUSAL_DELAY: Duration = Duration::from_secs(2);
/// The time between two checks is this part of the flush's age, within limits.
const AGE_DIVISOR: u32 = 8;
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(4);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A standby checks only this often, because the sender normally responds, and has the larger budget.
const STANDBY_INTERVAL: Duration = Duration::from_millis(500);

/// The flushes of one stream.
struct Flusher<'a> {
    shared: &'a Shared,
    stream: &'a str,
    poller: PollerLink,
    ticket: watch::Sender<Option<FlushTicket>>,
}

/// Serves the requests for all streams. Never returns.
pub(crate) async fn run(shared: &Shared, streams: &[StreamName], links: Vec<PollerLink>) {
    let flusher = |(stream, poller)| Flusher {
        shared,
        stream: StreamName::as_str(stream),
        poller,
        ticket: watch::Sender::new(None),
    };
    let flushers: Vec<_> = streams.iter().zip(links).map(flusher).collect();
    let receive = async {
        loop {
            receive_requests(&flushers).await;
        }
    };
    join(receive, join_all(flushers.iter().map(Flusher::run))).await;
}

/// Returns once one of the Writers has responded. The other calls can end without a loss, because a
/// Writer keeps the last ticket of each stream.
async fn receive_requests(flushers: &[Flusher<'_>]) {
    let mut by_writer: Vec<(Client, Vec<(String, &Flusher<'_>)>)> = Vec::new();
    let mut calls = Vec::new();
    for flusher in flushers {
        let Ok(route) = flusher.shared.host.route(flusher.stream) else {
            calls.push(flusher.wait_for_route().boxed());
            continue;
        };
        match by_writer.iter_mut().find(|(it, _)| *it == route.client) {
            Some((_, streams)) => streams.push((route.stream, flusher)),
            None => by_writer.push((route.client, vec![(route.stream, flusher)])),
        }
    }
    for (client, streams) in &by_writer {
        calls.push(receive_from(client, streams).boxed());
    }
    select_all(calls).await;
}

async fn receive_from(client: &Client, streams: &[(String, &Flusher<'_>)]) {
    let known = streams.iter().map(|(name, flusher)| pb::StreamFlush {
        stream: name.clone(),
        ticket: *flusher.ticket.borrow(),
    });
    let request = pb::WaitForFlushRequest {
        streams: known.collect(),
    };
    let response = match client.wait_for_flush(request).await {
        Ok(response) => response,
        Err(error) => {
            tracing::debug!(%error, "cannot wait for a request to flush the outbox");
            return sleep(REFUSAL_DELAY).await;
        }
    };
    for requested in response.streams {
        for (_, flusher) in streams.iter().filter(|(it, _)| *it == requested.stream) {
            match requested.ticket {
                Some(ticket) => drop(flusher.ticket.send_replace(Some(ticket))),
                None => flusher.announce(),
            }
        }
    }
}

impl Flusher<'_> {
    async fn wait_for_route(&self) {
        while self.shared.host.route(self.stream).is_err() {
            sleep(ROUTE_INTERVAL).await;
        }
        self.announce();
    }

    /// Makes the outbox known to a stream that has just become reachable.
    fn announce(&self) {
        self.shared.status.request_report(self.stream);
        self.poller.hurry();
    }

    /// Flushes for each new ticket. Never returns.
    async fn run(&self) {
        let status = &self.shared.status;
        let mut tickets = self.ticket.subscribe();
        let mut identity = status.identity();
        loop {
            let ticket = *tickets.borrow_and_update();
            identity.mark_unchanged();
            if let Some(ticket) = ticket
                && let Some((database_id, result)) = self.flush(&identity).await
            {
                status.set_flush_result(self.stream, &database_id, ticket, result);
            }
            // A result holds only for one identity, under which the Writer keeps it.
            tokio::select! {
                _ = tickets.changed() => {}
                _ = identity.changed() => {}
            }
        }
    }

    /// Returns once the stream has all rows that are committed now, or an attempt to send has failed.
    /// Returns `None` if the database's identity changes first. A newer ticket does not interrupt the
    /// flush, or frequent requests would keep each other from completing.
    async fn flush(
        &self,
        identity: &watch::Receiver<String>,
    ) -> Option<(String, Result<(), Problem>)> {
        let database_id = identity.borrow().clone();
        let started_at = Instant::now();
        let database = &self.shared.database;
        database.expect_flushes();
        let mut flush = Flush::default();
        let mut has_hurried = false;
        let mut has_failed = false;
        let result = loop {
            self.yield_to_sender().await;
            if identity.has_changed().unwrap_or(true) {
                return None;
            }
            // An earlier error may be fixed by now, so only a new attempt counts.
            match self.shared.status.readiness(self.stream, started_at) {
                Err(problem) if !problem.is_transient() => break Err(problem),
                Ok(true) => match self.check(&mut flush, &database_id).await {
                    Ok(true) => break Ok(()),
                    Ok(false) => has_failed = false,
                    // The first failure may only show that the server has closed the connection.
                    Err(problem) if has_failed && !problem.is_transient() => break Err(problem),
                    Err(_) => has_failed = true,
                },
                Ok(false) | Err(_) => {}
            }
            if !std::mem::replace(&mut has_hurried, true) {
                self.poller.hurry();
            }
            let interval = started_at.elapsed() / AGE_DIVISOR;
            let interval = interval.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
            sleep(interval.max(database.budget_delay())).await;
        };
        Some((database_id, result))
    }

    async fn yield_to_sender(&self) {
        let mut table = self.poller.table.clone();
        let is_standby =
            |it: &LastPoll| matches!(it, LastPoll::Polled(it) if it.state.role == Role::Standby);
        let is_sender = table.wait_for(|it| !is_standby(it)).map(drop);
        timeout(STANDBY_INTERVAL, is_sender).await.ok();
    }

    /// Returns whether the flush is complete.
    async fn check(&self, flush: &mut Flush, database_id: &str) -> Result<bool, Problem> {
        let route = self.shared.host.route(self.stream)?;
        let listed = route.client.list_cursors(&route.stream).await?;
        let cursor = cursors::value_of(&listed, &cursor_name(database_id));
        let database = &self.shared.database;
        sleep(database.budget_delay()).await;
        let progress = database
            .progress(self.stream, &cursor, flush.goal())
            .await?;
        // The poller finds the new identity, which starts the flush again.
        if progress.database_id.as_deref().unwrap_or_default() != database_id {
            self.poller.hurry();
            return Ok(false);
        }
        // Only the reason of this problem is reported.
        match progress.capture.and_then(|it| it.problem(self.stream, "")) {
            Some(problem) => Err(problem),
            None => Ok(flush.step(progress)),
        }
    }
}
