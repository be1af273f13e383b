//! Idle periods, which test the expiry of sessions.
//!
//! From time to time, clients append nothing to a partition for longer than the session expiry, and the first append
//! afterwards uses one of the partition's old sessions. That case is special, because no other entry in the log proves
//! yet that the session has expired.

use tidelog_sim::Random;

/// The longest session expiry for which idle periods are scheduled. Longer ones would take up too much of a run.
const EXPIRY_MAX_NS: u64 = 3_000_000_000;
/// The time allowed for the first use of a session and its response, before other appends resume.
const FIRST_USE_NS: u64 = 500_000_000;
/// One in this many client requests starts an idle period, if one is allowed to start.
const START_ONE_IN: u64 = 50;

#[derive(Debug)]
struct IdlePeriod {
    partition: u64,
    /// The time at which a session may first be used or, once `is_session_used` is set, the time at which it was used.
    /// Other appends resume `FIRST_USE_NS` later.
    until_ns: u64,
    is_session_used: bool,
}

/// Schedules the idle periods of a run.
#[derive(Debug)]
pub(crate) struct IdlePeriods {
    expiry_ns: u64,
    current: Option<IdlePeriod>,
    /// The earliest start of the next idle period.
    next_start_ns: u64,
    /// The number of times that a session was the first to append after an idle period.
    first_uses: u64,
}

impl IdlePeriods {
    /// Creates the schedule for sessions that expire after `expiry_ns`.
    pub(crate) fn new(expiry_ns: u64) -> IdlePeriods {
        let next_start_ns = if expiry_ns <= EXPIRY_MAX_NS { 0 } else { u64::MAX };
        IdlePeriods { expiry_ns, current: None, next_start_ns, first_uses: 0 }
    }

    /// Ends the current idle period and prevents further ones.
    pub(crate) fn disable(&mut self) {
        (self.current, self.next_start_ns) = (None, u64::MAX);
    }

    /// Returns how often a session was the first to append after an idle period.
    pub(crate) fn first_uses(&self) -> u64 {
        self.first_uses
    }

    /// Returns the partition to which clients must not append at the moment.
    pub(crate) fn idle_partition(&mut self, now_ns: u64) -> Option<u64> {
        self.current = self.current.take().filter(|period| now_ns < period.until_ns + FIRST_USE_NS);
        self.current.as_ref().map(|period| period.partition)
    }

    /// Returns the partition that has been idle for long enough and is waiting for one of its sessions to be used.
    pub(crate) fn awaiting_first_use(&self, now_ns: u64) -> Option<u64> {
        self.current
            .as_ref()
            .filter(|period| !period.is_session_used && now_ns >= period.until_ns)
            .map(|period| period.partition)
    }

    /// Records the first use of a session after the idle period. Other appends wait for its outcome.
    pub(crate) fn record_first_use(&mut self, now_ns: u64) {
        if let Some(period) = &mut self.current {
            (period.is_session_used, period.until_ns) = (true, now_ns);
            self.first_uses += 1;
        }
    }

    /// Randomly starts an idle period. Called before each request of a client that has sessions in `partitions`.
    pub(crate) fn maybe_start(&mut self, now_ns: u64, partitions: &[u64], random: &mut Random) {
        if self.current.is_some() || now_ns < self.next_start_ns || random.below(START_ONE_IN) != 0 {
            return;
        }
        let Some(partition) = random.pick(partitions).copied() else { return };
        let duration_ns = self.expiry_ns + random.between((0, self.expiry_ns / 4));
        self.current = Some(IdlePeriod { partition, until_ns: now_ns + duration_ns, is_session_used: false });
        self.next_start_ns = now_ns + 3 * duration_ns;
    }
}
