//! The driver on a thread of its own, and another one that makes, recycles and removes files.
//!
//! Whoever appends little may drive in the place of the thread ([`Seat::turn`]): waking the thread and
//! being woken by it takes longer than the disk.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError, TryLockError, mpsc},
    thread::JoinHandle,
    time::Duration,
};

use pyramid_telemetry::health::BEAT_EVERY;
use tokio::time::Instant;

use crate::log::wal::driver::{Driver, FileWorker, Shared, Turn, do_work};

/// Who sits here drives. Empty once the log has stopped or failed.
#[derive(Clone, Debug)]
pub(crate) struct Seat(Arc<Mutex<Option<Driver>>>);

/// Starts both threads. They end when the log stops or fails.
pub(crate) fn start(mut driver: Driver) -> io::Result<(Seat, Vec<JoinHandle<()>>)> {
    let (works, wanted) = mpsc::sync_channel(1);
    driver.file_worker = FileWorker::Thread(works);
    let (shared, disk) = (Arc::clone(&driver.shared), Arc::clone(&driver.disk));
    let files = std::thread::Builder::new().name("wal-files".to_owned()).spawn(move || {
        while let Ok(work) = wanted.recv() {
            let mut began = Instant::now();
            let result = do_work(&disk, &shared.config, work, &mut || {
                let is_waited_for = shared.pace.rest(began.elapsed());
                began = Instant::now();
                is_waited_for
            });
            shared.inner().spare = Some((work.number, result));
            shared.wake();
        }
    })?;
    let (shared, opened_at) = (Arc::clone(&driver.shared), driver.opened_at);
    let seat = Seat(Arc::new(Mutex::new(Some(driver))));
    let own = seat.clone();
    let run = move || own.run(&shared, opened_at);
    let writer = std::thread::Builder::new().name("wal".to_owned()).spawn(run)?;
    Ok((seat, vec![writer, files]))
}

impl Seat {
    fn run(&self, shared: &Shared, opened_at: Instant) {
        loop {
            let mut driver = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let Turn::Idle(wake_at) = drive(&mut driver) else { return };
            // Also an idle thread shows now and then that it lives.
            let now = opened_at.elapsed();
            let wait = wake_at.map_or(BEAT_EVERY, |at| at.saturating_sub(now).min(BEAT_EVERY));
            let mut inner = shared.inner();
            inner.looks_at = now + wait;
            // Not before: whoever drives next may have to be looked after earlier.
            drop(driver);
            let is_quiet = |inner: &mut super::Inner| {
                inner.items.is_empty()
                    && inner.room_requests.is_empty()
                    && inner.spare.is_none()
                    && (!inner.is_stopping || inner.stop_was_told)
                    && inner.looks_at == now + wait
                    && !inner.is_closed
            };
            drop(
                shared
                    .wake
                    .wait_timeout_while(inner, wait, is_quiet)
                    .unwrap_or_else(PoisonError::into_inner),
            );
        }
    }

    /// Writes what is queued, on the thread that calls. `false`: somebody else does so now, or nobody
    /// can any more.
    pub(crate) fn turn(&self, shared: &Shared) -> bool {
        let mut driver = match self.0.try_lock() {
            Ok(driver) => driver,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return false,
        };
        match drive(&mut driver) {
            Turn::Stopped => false,
            Turn::Idle(wake_at) => {
                let mut inner = shared.inner();
                if let Some(at) = wake_at.filter(|at| *at < inner.looks_at) {
                    inner.looks_at = at;
                    drop(inner);
                    shared.wake();
                }
                true
            }
        }
    }
}

fn drive(seat: &mut Option<Driver>) -> Turn {
    let Some(driver) = seat else { return Turn::Stopped };
    let now: Duration = driver.opened_at.elapsed();
    let turn = driver.turn(now);
    if turn == Turn::Stopped {
        *seat = None;
    }
    turn
}
