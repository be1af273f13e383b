//! The optional features of a seed's cluster and of its workload. Each has a [switch](crate::switches), and draws its
//! settings from the stream of that switch, so that turning one off leaves the others as they are.

use super::{BatchSize, CoreAppProfile, DRIFT_PPM, Profile, Tuning, panic_occasionally};
use crate::state_machine::StateMachineProfile;
use crate::switches::Switches;
use std::time::Duration;
use tidelog_sim::Random;

impl Profile {
    /// Adds the features whose switches are on, as far as the cluster can have them together.
    pub(crate) fn add_features(&mut self, switches: &Switches) {
        self.choose_sizes(switches);
        self.resizes_segments = switches.is_on("resized-segments", 15);
        self.choose_retention(switches);
        self.choose_workloads(switches);
        self.choose_operations(switches);
        self.choose_clocks(switches);
        if self.state_machines {
            self.choose_state_machines(switches);
            // Such a cache has room for the results of at most fifty entries.
            self.result_cache_bytes = switches
                .is_on("small-result-cache", 30)
                .then(|| switches.random("small-result-cache").below(8 << 10) as usize);
        }
        if self.has_spare_state_copy() && switches.is_on("failing-core", 12) {
            self.failing_cores.extend(switches.random("failing-core").pick(&self.nodes));
            self.core_fault = panic_occasionally;
        }
        if switches.is_on("tuning", 25) {
            self.tuning = Tuning::draw(&mut switches.random("tuning"));
        }
        // A log with a state machine cannot be tiered.
        self.is_tiered = !self.state_machines && switches.is_on(crate::archives::SWITCH, 15);
        self.certificates = switches.is_on("certificates", 20);
    }

    /// Chooses the load, and limits that are so small that a few seconds of that load reach each of them repeatedly.
    fn choose_sizes(&mut self, switches: &Switches) {
        let random = &mut switches.random("sizes");
        self.request_interval_factor = if switches.is_on("heavy-load", 2) { 1 } else { 6 };
        (self.batch_size, self.payload_max) = if switches.is_on("large-batches", 1) {
            (BatchSize::Large, 1 << 20)
        } else if switches.is_on("medium-batches", 8) {
            (BatchSize::Medium, 80 << 10)
        } else {
            (BatchSize::Small, 12 << 10)
        };
        self.clients = random.between((2, 3));
        self.cache_bytes = (16 << 10) << random.below(7);
        self.checkpoint_every = (64 << 10) << random.below(3);
        self.in_flight_bytes = (8 << 10) << random.below(6);
        self.uncommitted_entries = 16 << random.below(6);
        self.snapshot_bytes = (12 << 10) << random.below(3);
        self.snapshot_interval = Some(Duration::from_millis(random.between((500, 3_000))));
        self.removed_age = Duration::from_millis(random.between((500, 2_000)));
        // Each heartbeat, and each partition in a tick, costs CPU time without doing anything new.
        if !switches.is_on("frequent-heartbeats", 20) {
            self.heartbeat = self.election_timeout / 5;
        }
        if !switches.is_on("many-partitions", 35) {
            self.partitions = self.partitions.min(2);
        }
        if self.batch_size == BatchSize::Large {
            self.cache_bytes = self.cache_bytes.max(64 << 10);
            self.checkpoint_every = 256 << 10;
        }
        if switches.is_on("shards", 12) {
            let random = &mut switches.random("shards");
            self.shards = (0..=self.nodes.len()).map(|_| random.between((1, 4)) as u32).collect();
        }
    }

    /// Chooses what removes entries, and how much space the WAL may use.
    fn choose_retention(&mut self, switches: &Switches) {
        let random = &mut switches.random("retention");
        let bytes = (8 << 10) << random.below(5);
        let age = Duration::from_millis(random.between((500, 4_000)));
        let lag_limit = ((2 << 10) << random.below(5), Duration::from_millis(random.between((100, 1_000))));
        // Most clusters get a few segments at most, so that segment rewrites run all the time.
        let budget_segments = [0, 0, 0, 1, 1, 2, 4, u64::MAX][random.below(8) as usize];
        self.retention.bytes = switches.is_on("retention-by-size", 20).then_some(bytes);
        self.retention.age = switches.is_on("retention-by-age", 12).then_some(age);
        if self.replication >= 3 && switches.is_on("lag-limit", 20) {
            self.follower_lag_limit = Some(lag_limit);
        }
        if self.retention.bytes.is_some() && switches.is_on("small-disks", 20) {
            // A disk's size is a number of segments, and a few small ones could not hold the consistent core.
            self.batch_size = self.batch_size.max(BatchSize::Medium);
            let shard_bytes = self.needed_bytes() + random.between((0, 8)) * self.segment_bytes();
            let shards_max = self.shards.iter().copied().max().unwrap_or(1);
            self.disk_bytes = Some(shard_bytes * u64::from(shards_max));
        }
        self.wal_budget_bytes = budget_segments.saturating_mul(self.segment_bytes());
    }

    fn choose_workloads(&mut self, switches: &Switches) {
        self.state_machines = switches.is_on("state-machines", 35);
        self.embedded = switches.is_on("embedded-apps", 10);
        self.tails = if switches.is_on("tails", 20) { switches.random("tails").between((1, 2)) } else { 0 };
        if self.replication > 1 && switches.is_on("core-apps", 10) {
            let random = &mut switches.random("core-apps");
            // Without state machines the core takes no snapshots, each of which would copy the entire history.
            let can_flood = !self.state_machines && self.disk_bytes.is_none();
            self.core_apps = CoreAppProfile {
                count: random.between((2, 3)),
                tasks: random.between((1, 8)) as u32,
                flood: can_flood && switches.is_on("key-flood", 0),
            };
        }
        if switches.is_on("log-owners", 8) {
            self.owners = 2;
            let extra_bytes = 6 * self.segment_bytes();
            self.disk_bytes = self.disk_bytes.map(|bytes| bytes + extra_bytes);
        }
    }

    /// Chooses what happens to the members of the cluster.
    fn choose_operations(&mut self, switches: &Switches) {
        // With a lag limit, a replica may be missing entries that the others have removed. That replica and a hostile
        // member would together be a majority of three, so the two features are never combined.
        self.has_hostile_member = self.replication >= 3
            && !self.limits_follower_lag()
            && self.shards.is_empty()
            && switches.is_on("hostile-member", 10);
        self.membership_changes =
            !self.has_hostile_member && self.replication >= 2 && switches.is_on("member-changes", 25);
        self.leader_transfers = switches.is_on("transfers", 30);
        if self.can_add_nodes() && switches.is_on("join", 15) {
            self.joined_node = Some(self.nodes.len() as u64 + 1);
        }
        // A state machine depends on its snapshots only if its log is compacted, so make sure that it usually is.
        if self.state_machines && !self.has_retention() && switches.is_on("retention-for-snapshots", 75) {
            self.retention.bytes = Some(self.snapshot_bytes);
        }
    }

    fn choose_clocks(&mut self, switches: &Switches) {
        self.lease_drift_ppm = switches.is_on("leader-leases", 50).then_some(DRIFT_PPM);
        // Leader leases depend on bounded clock drift, so they rule out extreme drift. The consistent core's leases
        // also use clocks, but their holders are protected by fencing tokens.
        if self.lease_drift_ppm.is_none() && switches.is_on("extreme-drift", 25) {
            self.extreme_drift_ppm = Some(switches.random("extreme-drift").between((10_000, 100_000)));
        }
    }

    /// Chooses the kinds of state machines. In some clusters one node loses its state, or the last node runs none.
    pub(crate) fn choose_state_machines(&mut self, switches: &Switches) {
        let random = &mut switches.random("state-machines");
        let loses_state = self.has_spare_state_copy() && switches.is_on("state-loss", 40);
        let has_log_only_node =
            self.has_spare_state_copy() && !loses_state && switches.is_on("log-only-node", 50);
        self.state_machine_profile = StateMachineProfile {
            on_disk: [0, 2, 4, 4][random.below(4) as usize],
            on_shard: [0, 0, 2, 4][random.below(4) as usize],
            delay_max: Duration::from_micros([0, 200, 2_000, 20_000][random.below(4) as usize]),
            retries: random.coin(),
            state_loss_node: random.pick(&self.nodes).copied().filter(|_| loses_state),
            log_only_from: self.nodes.last().copied().filter(|_| has_log_only_node),
        };
    }

    /// Whether a node that lacks a state always has a peer with that state, and disk space for the peer's snapshot.
    fn has_spare_state_copy(&self) -> bool {
        self.replication >= 3 && !self.has_hostile_member && self.disk_bytes.is_none()
    }
}

impl Tuning {
    fn draw(random: &mut Random) -> Tuning {
        let (write_interval_ms, padding_delay_us) =
            [(0, 0), (0, 100), (1, 2_000), (5, 0)][random.below(4) as usize];
        Tuning {
            // Most batches have 4 to 8 KiB, so a threshold of 6 KiB yields a mix of zero-filled and merely allocated
            // segments.
            allocate_from: if random.coin() { 0 } else { 6 << 10 },
            batch_delay: Duration::from_micros([0, 100, 2_000, 10_000][random.below(4) as usize]),
            batch_bytes_target: [4 << 10, 64 << 10, 4 << 20][random.below(3) as usize],
            starts_small: random.coin(),
            write_interval: Duration::from_millis(write_interval_ms),
            padding_delay: Duration::from_micros(padding_delay_us),
            leader_first: random.coin(),
        }
    }
}
