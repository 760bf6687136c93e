//! Holds the schedule to the bounds in `docs/server/storage.md`, on a model of a store and its disk.

use super::*;

/// What clients write in one tick.
const STEP: u64 = MIB;
/// What a checkpoint writes in one tick.
const SAVE_STEP: u64 = 8 * STEP;

#[derive(Default)]
struct Model {
    disk: u64,
    state: u64,
    /// With tiny values, the state is several times as large as its keys and values.
    overhead: u64,
    /// The size of the state at the last checkpoint, and at the one before if that is kept.
    saved: u64,
    older: u64,
    log: u64,
    saving: Option<Saving>,
}

#[derive(Clone, Copy)]
struct Saving {
    state: u64,
    log: u64,
    written: u64,
}

impl SaveSizes for Model {
    fn state_bytes(&self) -> u64 {
        self.state
    }

    fn next_file_bytes(&self) -> u64 {
        self.state / self.overhead
    }

    fn last_file_bytes(&self) -> u64 {
        self.saved / self.overhead
    }

    fn written_bytes(&self) -> u64 {
        self.saving.map_or(0, |saving| saving.written)
    }

    fn free_bytes(&self) -> u64 {
        self.disk.saturating_sub(self.used())
    }
}

impl Model {
    fn used(&self) -> u64 {
        (self.saved + self.older) / self.overhead + self.written_bytes() + self.log
    }

    fn restart(&mut self) -> SaveSchedule {
        self.saving = None;
        let mut schedule = SaveSchedule::new(64 * MIB, 100);
        schedule.loaded(self.saved);
        schedule.grew(self.log);
        schedule
    }

    /// Returns the log between two checkpoints, by the manual's table.
    fn interval(&self) -> u64 {
        MIB * match self.state.min(self.saved) / MIB {
            0..4 => 8,
            data @ 4..32 => 2 * data,
            32..64 => 64,
            data => data,
        }
    }

    fn tick(&mut self, schedule: &mut SaveSchedule, seed: u64) {
        schedule.tick(self);
        if let Some(mut saving) = self.saving.take() {
            let file = saving.state / self.overhead;
            saving.written = file.min(saving.written + SAVE_STEP);
            if saving.written > self.free_bytes() {
                // The reserve is for the present data, so the next attempt fits.
                assert!(self.state < saving.state, "seed {seed}: the reserve is too small");
                return schedule.failed(Some(self.free_bytes()));
            }
            if saving.written < file {
                self.saving = Some(saving);
            } else {
                self.older = std::mem::replace(&mut self.saved, saving.state);
                self.log -= saving.log;
                schedule.succeeded();
            }
        }

        if is_disk_low(self) {
            self.older = 0;
        }
        if self.saving.is_some() {
            return;
        }
        if schedule.is_due(0, self) {
            let needs_space = is_disk_low(self) || schedule.lacks_space();
            assert!(self.log >= self.interval() || needs_space, "seed {seed}: too early");
            schedule.begin(self, true);
            self.saving = Some(Saving { state: self.state, log: self.log, written: 0 });
        } else if !schedule.lacks_space() {
            assert!(self.log < self.interval(), "seed {seed}: {} MiB of log", self.log / MIB);
        }
    }
}

#[test]
fn the_log_and_the_space_stay_bounded_while_data_grows_stays_or_shrinks() {
    let mut refusals = 0;
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let disk = (rng.u64(100..200) * MIB) << rng.u32(0..9);
        let mut model = Model { disk, overhead: rng.u64(1..=3), ..Model::default() };
        let mut schedule = model.restart();
        let mut peak = 0;

        for _ in 0..6 {
            let growth = [1, 1, 0, -1, -50][rng.usize(..5)] * (STEP * model.overhead) as i64;
            for _ in 0..rng.u32(..1500) {
                // The write needs space in the log, and in the two checkpoints of the reserve.
                if model.free_bytes() >= reserved_bytes(&model) + 3 * STEP {
                    model.state = model.state.saturating_add_signed(growth);
                    model.log += STEP;
                    schedule.grew(STEP);
                } else {
                    assert!(3 * peak / model.overhead > disk, "seed {seed}: refused too early");
                    refusals += 1;
                }

                model.tick(&mut schedule, seed);
                peak = peak.max(model.state);
                let allowed = disk.min(5 * peak.max(64 * MIB));
                assert!(model.used() <= allowed, "seed {seed}: {} MiB", model.used() / MIB);
            }
            if rng.bool() {
                schedule = model.restart();
            }
        }
    }
    assert!(refusals > 0, "some disks are too small");
}
