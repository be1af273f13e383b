//! Lulls: from time to time, clients append nothing to a partition for longer than a session lives, and then
//! use one of its sessions first. No other entry proves the expiry of that session then.

use tidelog_sim::Random;

/// The longest session expiry with which lulls happen. Longer lulls would leave too little of a run.
const EXPIRY_MAX_NS: u64 = 3_000_000_000;
/// The time allowed for the first use of a session and its answer, before other appends resume.
const FIRST_NS: u64 = 500_000_000;
/// One in this many client requests begins a lull, if one may begin.
const ONE_IN: u64 = 50;

#[derive(Debug)]
struct Lull {
    partition: u64,
    until_ns: u64,
    used: bool,
}

/// Schedules the lulls of a run.
#[derive(Debug)]
pub(crate) struct Lulls {
    expiry_ns: u64,
    lull: Option<Lull>,
    /// The earliest time of the next lull.
    next_ns: u64,
    /// Sessions used first after a lull.
    used: u64,
}

impl Lulls {
    /// Creates the schedule for sessions that expire after `expiry_ns`.
    pub(crate) fn new(expiry_ns: u64) -> Lulls {
        let next_ns = if expiry_ns <= EXPIRY_MAX_NS { 0 } else { u64::MAX };
        Lulls { expiry_ns, lull: None, next_ns, used: 0 }
    }

    /// Ends the current lull and prevents further ones.
    pub(crate) fn end(&mut self) {
        (self.lull, self.next_ns) = (None, u64::MAX);
    }

    /// Sessions that were used first after a lull.
    pub(crate) fn used(&self) -> u64 {
        self.used
    }

    /// The partition to which nothing is to be appended now.
    pub(crate) fn quiet(&mut self, now_ns: u64) -> Option<u64> {
        self.lull = self.lull.take().filter(|lull| now_ns < lull.until_ns + FIRST_NS);
        self.lull.as_ref().map(|lull| lull.partition)
    }

    /// Returns the partition whose lull has lasted long enough, until one of its sessions is used.
    pub(crate) fn awaits(&self, now_ns: u64) -> Option<u64> {
        self.lull.as_ref().filter(|lull| !lull.used && now_ns >= lull.until_ns).map(|lull| lull.partition)
    }

    /// Records the first use of a session after the lull. Other appends wait for its outcome.
    pub(crate) fn use_first(&mut self, now_ns: u64) {
        if let Some(lull) = &mut self.lull {
            (lull.used, lull.until_ns) = (true, now_ns);
            self.used += 1;
        }
    }

    /// May begin a lull. Called before a request of a client with sessions in `partitions`.
    pub(crate) fn draw(&mut self, now_ns: u64, partitions: &[u64], random: &mut Random) {
        if self.lull.is_some() || now_ns < self.next_ns || random.below(ONE_IN) != 0 {
            return;
        }
        let Some(partition) = random.pick(partitions).copied() else { return };
        let lasts_ns = self.expiry_ns + random.between((0, self.expiry_ns / 4));
        self.lull = Some(Lull { partition, until_ns: now_ns + lasts_ns, used: false });
        self.next_ns = now_ns + 3 * lasts_ns;
    }
}
