//! What breaks, and when it is mended.

use std::time::Duration;

use pyramid_storage::object_store::{Call, Fault as StoreFault, FaultRates};
use pyramid_writer::log::disk::Disk;
use rand::RngExt;

use super::{DOWN_MAX, HELD_MAX, Next, World};
use crate::simulation::founding;
use crate::simulation::machine::Crash;
use crate::simulation::plan::Fault;

/// A pusher comes back after at most so long: longer than its leases last.
const POD_DOWN_MAX: Duration = Duration::from_secs(5);

impl World {
    /// Breaks one thing, of those that this run breaks.
    pub(super) fn break_something(&mut self) -> anyhow::Result<()> {
        if self.plan.faults.is_empty() {
            return Ok(());
        }
        let chosen = self.rng.random_range(0..self.plan.faults.len());
        let Some(fault) = self.plan.faults.get(chosen).copied() else { return Ok(()) };
        tracing::info!(?fault, "breaks");
        if self.does_break(fault)? {
            *self.faults.entry(fault).or_default() += 1;
        }
        Ok(())
    }

    /// `false` if there is nothing to break: it is down already.
    fn does_break(&mut self, fault: Fault) -> anyhow::Result<bool> {
        let is_writer_down = self.is_due(Next::StartWriter);
        match fault {
            Fault::StopWriter | Fault::KillWriter | Fault::PowerCut | Fault::FailingDisk
                if is_writer_down =>
            {
                return Ok(false);
            }
            Fault::StopWriter => self.machine.stop(),
            Fault::KillWriter => self.crash_soon(Crash::Kill),
            Fault::PowerCut => self.crash_soon(Crash::PowerCut),
            Fault::FailingDisk => {
                self.crash = if self.rng.random() { Crash::Kill } else { Crash::PowerCut };
                self.machine.fail_soon();
            }
            Fault::FullDisk => {
                // It has just crashed.
                let Ok(volume) = self.machine.disk.volume() else { return Ok(false) };
                let used = volume.total_bytes - volume.free_bytes;
                let left = self.rng.random_range(0..2 * self.plan.sizes.segment_bytes);
                self.machine.disk.set_capacity(Some(used + left));
                self.later(Duration::from_secs(5), Next::RoomOnDisk);
            }
            Fault::ClockJump => self.jump_clock(),
            Fault::Store => {
                let mut rate = || self.rng.random_range(0..150);
                let rates = FaultRates {
                    fail_before: rate(),
                    timeout_after: rate(),
                    not_found: rate(),
                    cut_body: rate(),
                    wrong_bit: rate(),
                    delay: rate(),
                };
                self.machine.store.fail_at_random(rates, self.rng.random());
                if self.rng.random_range(0..4) == 0 {
                    self.machine.store.fail_next(Call::Put, StoreFault::Hang);
                }
                self.later(Duration::from_secs(5), Next::StoreIsWell);
            }
            Fault::CutConnection => return Ok(self.network.cut_one()),
            Fault::HeldNetwork => {
                let time = self.up_to(HELD_MAX);
                self.network.hold(time);
            }
            Fault::KillPusher => {
                let pod = self.rng.random_range(0..self.plan.pods);
                if self.is_due(Next::StartPusher(pod)) {
                    return Ok(false);
                }
                self.end_pusher(pod);
                self.later(POD_DOWN_MAX, Next::StartPusher(pod));
            }
            Fault::KillApplication | Fault::LostDatabase if self.is_due(Next::StartApplication) => {
                return Ok(false);
            }
            Fault::KillApplication => self.kill_application()?,
            Fault::LostDatabase => {
                self.kill_application()?;
                self.application.lose_database();
            }
            Fault::NewKek => self.machine.key_file.rotate(self.rng.random())?,
        }
        Ok(true)
    }

    /// Sets the Writer's wall clock forward or back, by minutes or by hours.
    pub(super) fn jump_clock(&mut self) {
        let unit_ms = if self.rng.random() { 60_000 } else { 3_600_000 };
        self.machine.clock.jump(self.rng.random_range(-25 * unit_ms..=25 * unit_ms));
    }

    /// A Writer that has just been started may crash again, before it has read all of its disk.
    pub(super) fn break_start(&mut self) {
        let crashes = [(Fault::KillWriter, Crash::Kill), (Fault::PowerCut, Crash::PowerCut)];
        for (fault, crash) in crashes {
            if self.plan.faults.contains(&fault) && self.rng.random_range(0..4) == 0 {
                self.crash = crash;
                self.machine.crash_soon();
                self.later(Duration::from_millis(200), Next::Crash(crash));
                return;
            }
        }
    }

    /// Now, or at one of the next operations of the disk.
    fn crash_soon(&mut self, crash: Crash) {
        if self.rng.random() {
            self.crash_writer(crash);
        } else {
            self.crash = crash;
            self.machine.crash_soon();
            self.later(Duration::from_millis(200), Next::Crash(crash));
        }
    }

    /// At once, or in its own time.
    pub(super) fn end_pusher(&mut self, pod: usize) {
        let is_killed = self.rng.random();
        if let Some(pusher) = self.pushers.get_mut(pod) {
            if is_killed { pusher.kill() } else { pusher.stop() }
        }
    }

    fn kill_application(&mut self) -> anyhow::Result<()> {
        self.application.kill();
        for stream in founding::STREAMS {
            self.application.record_effects(stream, false)?;
        }
        self.later(DOWN_MAX, Next::StartApplication);
        Ok(())
    }
}
