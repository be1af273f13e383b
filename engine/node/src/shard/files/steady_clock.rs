//! The steady clock: the time of day that a shard gives to its replicas instead of the host's wall clock, which may
//! jump.
//!
//! A log's timestamps come from the steady clocks of a majority. Replicated time therefore inherits the following
//! rules, even on a single node (invariant 37 in `docs/internals/invariants.md`):
//!
//! - While the node runs, the clock advances with the monotonic clock, and converges on the wall clock at a bounded
//!   slew rate.
//! - At startup it is set to the wall clock, but never to a time before the one saved in the file `time`.
//! - A wall clock that differs by more than a week is ignored, even at startup, until an operator
//!   accepts it. Such a difference is called a *step*. A node that was merely offline for that long needs no operator,
//!   because it adopts as much of the step as the timestamps that it receives from its leaders confirm.
//!
//! The file is needed because an idle log contains only old timestamps. `docs/internals/formats/identity.md` describes
//! its format.

use super::small_file::{self, SmallFile};
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::request::WaitStatus;
use std::time::Duration;
use tidelog_io::{Io, IoError, IoTag, Output};
use tidelog_types::envelope::FileFormat;
use tidelog_types::{Clock, Monotonic, ReplicatedMs, SLEW_DIVISOR, WallMs, filled};

pub(super) const TIME_FILE: &str = "time";
const FORMAT: FileFormat = FileFormat { magic: *b"TIDELOGT", version: 2 };

/// The minimum interval between comparisons with the wall clock.
const COMPARE_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum interval between writes of the file. After a restart, up to this much of the previous uptime may be
/// counted as downtime.
const SAVE_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Both clocks are read in whole milliseconds, so a difference up to this value is a rounding error.
const ROUNDING_MS: u64 = 2;
const MS_PER_HOUR: f64 = 3.6e6;

/// The time of day for a shard's replicas, which follows the wall clock at a bounded slew rate.
#[derive(Debug)]
pub(in crate::shard) struct SteadyClock {
    /// The largest difference to the wall clock that this clock follows.
    step_max: Duration,
    /// This clock's time minus the monotonic clock's, in milliseconds.
    offset_ms: i64,
    /// The host's clocks at the last reading.
    host: Clock,
    last_compared_at: Monotonic,
    /// The time since which the wall clock has been ignored because it differs by more than `step_max`.
    ignored_since: Option<Monotonic>,
    /// The time that was loaded from the file, until `start` consumes it.
    saved_time: Option<WallMs>,
    next_save_at: Monotonic,
    pub(in crate::shard) file: SmallFile,
}

impl SteadyClock {
    /// Creates a clock that shows the wall clock until [`Self::start`] is called.
    pub(in crate::shard) fn new(options: &Options, host: Clock) -> SteadyClock {
        let mut clock = SteadyClock {
            step_max: options.replication.time_step,
            offset_ms: 0,
            host,
            last_compared_at: host.now,
            ignored_since: None,
            saved_time: None,
            next_save_at: host.now,
            file: SmallFile::new(options, TIME_FILE, IoTag::time()),
        };
        clock.set(host.wall.0);
        clock
    }

    /// Loads the saved time from the file. No other operation may be in flight.
    pub(in crate::shard) fn load(&mut self, io: &mut dyn Io, options: &Options) -> Result<(), Error> {
        let Some(file) = small_file::read(io, options, TIME_FILE)? else { return Ok(()) };
        self.saved_time = decode(&file);
        if self.saved_time.is_none() {
            tracing::warn!(
                file = DataDir::file_name(TIME_FILE, options.shard),
                "the file is corrupt and will be rewritten"
            );
        }
        Ok(())
    }

    /// Sets the clock by comparing the wall clock with the last saved time. If the file is missing, `newest_timestamp`,
    /// the newest timestamp in the shard's log, is used instead.
    pub(in crate::shard) fn start(&mut self, host: Clock, newest_timestamp: ReplicatedMs) {
        (self.host, self.last_compared_at) = (host, host.now);
        let last_known_ms = self.saved_time.take().map_or(newest_timestamp.0, WallMs::get);
        let downtime = Duration::from_millis(host.wall.0.saturating_sub(last_known_ms));
        // A last known time of 0 means that the node has no history, so it has to trust the wall clock.
        self.set(if last_known_ms == 0 || downtime <= self.step_max {
            host.wall.0.max(last_known_ms)
        } else {
            last_known_ms
        });
        self.check_step();
    }

    /// Returns the clocks for the replicas, given a reading of the host's clocks.
    pub(in crate::shard) fn read(&mut self, host: Clock) -> Clock {
        self.host = host;
        let time = self.time_ms();
        if time.abs_diff(host.wall.0) <= ROUNDING_MS { host } else { Clock { wall: WallMs(time), ..host } }
    }

    /// The host's wall clock at the last reading.
    pub(in crate::shard) fn wall(&self) -> WallMs {
        self.host.wall
    }

    /// How many milliseconds the wall clock is ahead of this clock. Negative if the wall clock lags.
    pub(in crate::shard) fn step_ms(&self) -> i64 {
        let step = signed(self.host.wall.0) - signed(self.time_ms());
        if step.unsigned_abs() <= ROUNDING_MS { 0 } else { step }
    }

    /// Slews the clock, and writes the file when that is due. A shard ticks at least once per second, so the clock
    /// needs no deadline. `newest_timestamp` returns the newest timestamp in the shard's log.
    pub(in crate::shard) fn tick(
        &mut self,
        io: &mut dyn Io,
        newest_timestamp: impl FnOnce() -> ReplicatedMs,
    ) {
        let now = self.host.now;
        if now >= self.next_save_at {
            self.next_save_at = now.after(SAVE_INTERVAL_MAX.min(self.step_max / 8));
            self.file.store(io, encode(WallMs(self.time_ms())));
        }
        if now < self.last_compared_at.after(COMPARE_INTERVAL) {
            return;
        }
        self.file.tick(io);
        let elapsed = now.since(std::mem::replace(&mut self.last_compared_at, now));
        if !self.exceeds_step_max() {
            let slew_max_ms = i64::try_from((elapsed / SLEW_DIVISOR).as_millis()).unwrap_or(i64::MAX);
            self.offset_ms += self.step_ms().clamp(-slew_max_ms, slew_max_ms);
        } else {
            // The wall clock is ignored, but a time that both it and the log have reached is confirmed by other nodes.
            let confirmed_ms = newest_timestamp().0.min(self.host.wall.0);
            if Duration::from_millis(confirmed_ms.saturating_sub(self.time_ms())) > self.step_max / 2 {
                self.set(confirmed_ms);
                self.next_save_at = now;
            }
        }
        self.check_step();
    }

    /// Sets this clock to the wall clock, at an operator's request. Returns the step in milliseconds.
    pub(in crate::shard) fn accept_wall_clock(&mut self) -> i64 {
        let step_ms = self.step_ms();
        if step_ms != 0 {
            tracing::info!(step_ms, "the node's time follows its wall clock again");
        }
        self.set(self.host.wall.0);
        (self.ignored_since, self.next_save_at) = (None, self.host.now);
        step_ms
    }

    /// Handles a completed operation on the file.
    pub(in crate::shard) fn complete(&mut self, io: &mut dyn Io, result: Result<Output, IoError>) {
        self.file.complete(io, result);
    }

    /// If the wall clock is being ignored, returns the status line that asks the operator to act.
    pub(in crate::shard) fn wait_status(&self) -> Option<WaitStatus> {
        let since = self.ignored_since?;
        let step_ms = self.step_ms();
        let hours = step_ms.unsigned_abs() as f64 / MS_PER_HOUR;
        let direction = if step_ms > 0 { "ahead" } else { "behind" };
        Some(filled!(WaitStatus {
            kind: "time".into(),
            subject: "the node's time".into(),
            waits_for: format!(
                "the wall clock, which is {hours:.1} hours {direction}, to be corrected or confirmed by an operator"
            ),
            waited_ms: u64::try_from(self.host.now.since(since).as_millis()).unwrap_or(u64::MAX),
            command: "tidelog cluster accept-time".into(),
        }))
    }

    fn time_ms(&self) -> u64 {
        (self.host.now.0 / 1_000_000).saturating_add_signed(self.offset_ms)
    }

    fn set(&mut self, time_ms: u64) {
        self.offset_ms = signed(time_ms) - signed(self.host.now.0 / 1_000_000);
    }

    fn exceeds_step_max(&self) -> bool {
        Duration::from_millis(self.step_ms().unsigned_abs()) > self.step_max
    }

    /// Records whether the wall clock is ignored, and logs a warning when that begins.
    fn check_step(&mut self) {
        if !self.exceeds_step_max() {
            self.ignored_since = None;
        } else if self.ignored_since.is_none() {
            self.ignored_since = Some(self.host.now);
            tracing::warn!(
                step_ms = self.step_ms(),
                "the wall clock differs from the node's time by more than a week, and is ignored. Correct the clock. If it is right, run `tidelog cluster accept-time`"
            );
        }
    }
}

/// Converts a time to a signed number, capped so that sums and differences of two such numbers cannot overflow.
fn signed(ms: u64) -> i64 {
    ms.min(1 << 61).cast_signed()
}

fn encode(time: WallMs) -> Vec<u8> {
    FORMAT.encode(&time)
}

/// Returns `None` if the file is corrupt or has another format version.
pub(super) fn decode(file: &[u8]) -> Option<WallMs> {
    FORMAT.decode(file).ok()
}
