//! The steady clock: the time of day that a shard gives its replicas in place of the host's wall clock.
//!
//! Replicated time is the time that the steady clocks of a majority have reached, so their rules are its rules
//! (invariant 37), also on a single node:
//!
//! - While the node runs, the clock advances with the monotonic clock. It approaches the wall clock by a bounded slew.
//! - At a start it takes the wall clock, but does not go back behind the time in the file `time`.
//! - A wall clock that differs by more than `replication.time_step` is ignored, at a start too, until an operator accepts
//!   it. A node that was away needs no operator: it adopts as much of the step as the timestamps in its log show.
//!
//! The file is needed because an idle log has only old timestamps. `docs/formats/identity.md` has its format.

use super::small_file::{self, SmallFile};
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::request::WaitStatus;
use std::time::Duration;
use tidelog_io::{Io, IoError, IoTag, Output};
use tidelog_types::envelope::FileFormat;
use tidelog_types::{Clock, Monotonic, ReplicatedMs, SLEW_PART, WallMs, filled};

pub(super) const FILE: &str = "time";
const FORMAT: FileFormat = FileFormat { magic: *b"TIDELOGT", version: 2 };

/// The minimum time between two comparisons with the wall clock.
const COMPARE_EVERY: Duration = Duration::from_millis(200);
/// The longest time between two writes of the file. A start may count this much uptime before it as downtime.
const SAVE_EVERY: Duration = Duration::from_secs(3600);
/// The two clocks are read in whole milliseconds, so a difference up to this is rounding.
const ROUNDING_MS: u64 = 2;

/// The time of day for a shard's replicas, which follows the wall clock by a bounded slew.
#[derive(Debug)]
pub(in crate::shard) struct SteadyClock {
    step_max: Duration,
    /// This clock's time minus the monotonic clock's, in milliseconds.
    offset_ms: i64,
    /// The host's clocks at the last reading.
    host: Clock,
    compared: Monotonic,
    /// The time since which the wall clock differs by more than `step_max`.
    ignores_since: Option<Monotonic>,
    /// The time in the file, until the start.
    saved: Option<WallMs>,
    save_at: Monotonic,
    file: SmallFile,
}

impl SteadyClock {
    /// A clock that shows the wall clock until [`Self::start`].
    pub(in crate::shard) fn new(options: &Options, host: Clock) -> SteadyClock {
        let mut clock = SteadyClock {
            step_max: options.replication.time_step,
            offset_ms: 0,
            host,
            compared: host.now,
            ignores_since: None,
            saved: None,
            save_at: host.now,
            file: SmallFile::new(options, FILE, IoTag::time()),
        };
        clock.set(host.wall.0);
        clock
    }

    /// Reads the file, while no other operation is under way.
    pub(in crate::shard) fn load(&mut self, io: &mut dyn Io, options: &Options) -> Result<(), Error> {
        let Some(file) = small_file::read(io, options, FILE)? else { return Ok(()) };
        self.saved = decode(&file);
        if self.saved.is_none() {
            tracing::warn!(
                file = DataDir::file_name(FILE, options.shard),
                "the file is damaged, and is written again"
            );
        }
        Ok(())
    }

    /// Compares the wall clock with the last time that the shard knew. `newest`, the newest timestamp in its log, is
    /// used if the file is missing.
    pub(in crate::shard) fn start(&mut self, host: Clock, newest: ReplicatedMs) {
        (self.host, self.compared) = (host, host.now);
        let known = self.saved.take().map_or(newest.0, WallMs::get);
        let downtime = Duration::from_millis(host.wall.0.saturating_sub(known));
        self.set(if known == 0 || downtime <= self.step_max { host.wall.0.max(known) } else { known });
        self.note_step();
    }

    /// Returns the clocks for the replicas, given a reading of the host's clocks.
    pub(in crate::shard) fn read(&mut self, host: Clock) -> Clock {
        self.host = host;
        let time = self.time();
        if time.abs_diff(host.wall.0) <= ROUNDING_MS { host } else { Clock { wall: WallMs(time), ..host } }
    }

    /// The host's wall clock at the last reading.
    pub(in crate::shard) fn wall(&self) -> WallMs {
        self.host.wall
    }

    /// How far the wall clock is ahead of this one; negative if it is behind.
    pub(in crate::shard) fn step_ms(&self) -> i64 {
        let step = signed(self.host.wall.0) - signed(self.time());
        if step.unsigned_abs() <= ROUNDING_MS { 0 } else { step }
    }

    /// Slews the clock, and writes the file when that is due. A shard has a turn at least once a second, so the clock needs
    /// no deadline. `newest` finds the newest timestamp in the shard's log.
    pub(in crate::shard) fn tick(&mut self, io: &mut dyn Io, newest: impl FnOnce() -> ReplicatedMs) {
        let now = self.host.now;
        if now >= self.save_at {
            self.save_at = now.after(SAVE_EVERY.min(self.step_max / 8));
            self.file.store(io, encode(WallMs(self.time())));
        }
        if now < self.compared.after(COMPARE_EVERY) {
            return;
        }
        self.file.tick(io);
        let elapsed = now.since(std::mem::replace(&mut self.compared, now));
        if !self.is_beyond_bound() {
            let slew = i64::try_from((elapsed / SLEW_PART).as_millis()).unwrap_or(i64::MAX);
            self.offset_ms += self.step_ms().clamp(-slew, slew);
        } else {
            let agreed = newest().0.min(self.host.wall.0);
            if Duration::from_millis(agreed.saturating_sub(self.time())) > self.step_max / 2 {
                self.set(agreed);
                self.save_at = now;
            }
        }
        self.note_step();
    }

    /// Sets this clock to the wall clock. Returns the step.
    pub(in crate::shard) fn accept(&mut self) -> i64 {
        let step_ms = self.step_ms();
        if step_ms != 0 {
            tracing::info!(step_ms, "the node's time is that of its wall clock again");
        }
        self.set(self.host.wall.0);
        (self.ignores_since, self.save_at) = (None, self.host.now);
        step_ms
    }

    /// Handles a completed operation on the file.
    pub(in crate::shard) fn complete(&mut self, io: &mut dyn Io, result: Result<Output, IoError>) {
        self.file.complete(io, result);
    }

    /// The wait for an operator, if the wall clock is ignored.
    pub(in crate::shard) fn wait(&self) -> Option<WaitStatus> {
        let (since, step_ms) = (self.ignores_since?, self.step_ms());
        let (hours, side) =
            (step_ms.unsigned_abs() as f64 / 3.6e6, if step_ms > 0 { "ahead" } else { "behind" });
        Some(filled!(WaitStatus {
            kind: "time".into(),
            subject: "the node's time".into(),
            waits_for: format!(
                "a correction of the wall clock, which is {hours:.1} hours {side}, or the confirmation that the clock is right"
            ),
            waited_ms: u64::try_from(self.host.now.since(since).as_millis()).unwrap_or(u64::MAX),
            command: "tidelog cluster accept-time".into(),
        }))
    }

    fn time(&self) -> u64 {
        (self.host.now.0 / 1_000_000).saturating_add_signed(self.offset_ms)
    }

    fn set(&mut self, time: u64) {
        self.offset_ms = signed(time) - signed(self.host.now.0 / 1_000_000);
    }

    fn is_beyond_bound(&self) -> bool {
        Duration::from_millis(self.step_ms().unsigned_abs()) > self.step_max
    }

    fn note_step(&mut self) {
        if !self.is_beyond_bound() {
            self.ignores_since = None;
        } else if self.ignores_since.is_none() {
            self.ignores_since = Some(self.host.now);
            tracing::warn!(
                step_ms = self.step_ms(),
                "the wall clock differs from the node's time by more than replication.time_step, and is ignored. Correct the clock. If it is right, run `tidelog cluster accept-time`"
            );
        }
    }
}

/// A time as a signed number. Sums and differences of two such numbers do not overflow.
fn signed(ms: u64) -> i64 {
    ms.min(1 << 61).cast_signed()
}

fn encode(time: WallMs) -> Vec<u8> {
    FORMAT.encode(&time)
}

/// Returns `None` if the file is damaged, or of another version.
pub(super) fn decode(file: &[u8]) -> Option<WallMs> {
    FORMAT.decode(file).ok()
}
