//! [`ShardServices`]: the components of a shard that only its housekeeping and its rare inputs change. A *rare input*
//! is any input that is not on the path of an append, such as an admin request or a lost connection.

use super::MachineFactory;
use super::disk_watch::DiskWatch;
use super::files::peer_files::PeerFiles;
use super::files::scrubber::FileScrubber;
use super::files::steady_clock::SteadyClock;
use super::open_wal::OpenWal;
use super::replica_manager::ReplicaManager;
use super::replica_manager::state_machines::StateMachines;
use super::scheduler::Task;
use super::status::monitor::Monitor;
use super::stop::StopState;
use super::wal_state::WalView;
use crate::control::ControlPlane;
use crate::mailbox::inbox_receiver::InboxReceiver;
use crate::model::options::Options;
use crate::model::view::NodeView;
use crate::replica::PartitionReplica;
use crate::services::ApplyThreads;
use std::sync::Arc;
use tidelog_consensus::DiskHealth;
use tidelog_types::{Clock, Monotonic};

/// The components that outlive the WAL, and that an append at most reads.
pub(super) struct ShardServices {
    /// The latest view that the node has published.
    pub(super) node: Arc<NodeView>,
    pub(super) replica_manager: ReplicaManager,
    pub(super) stop: StopState,
    pub(super) disk: DiskWatch,
    pub(super) monitor: Monitor,
    pub(super) control: ControlPlane,
    pub(super) steady_clock: SteadyClock,
    pub(super) peer_files: PeerFiles,
    pub(super) scrubber: FileScrubber,
}

impl ShardServices {
    pub(super) fn new(
        options: &Options,
        clock: Clock,
        inbox: &InboxReceiver,
        machine_factory: MachineFactory,
        threads: ApplyThreads,
    ) -> ShardServices {
        let state_machines = StateMachines::new(machine_factory, threads);
        ShardServices {
            node: Arc::default(),
            replica_manager: ReplicaManager::new(options, state_machines, Arc::clone(&inbox.lifecycle)),
            stop: StopState::NotRequested,
            disk: DiskWatch::new(options, clock.now),
            monitor: Monitor::new(options, &inbox.metrics),
            control: ControlPlane::new(options),
            steady_clock: SteadyClock::new(options, clock),
            peer_files: PeerFiles::new(options),
            scrubber: FileScrubber::new(options),
        }
    }

    /// The number of small files and snapshots that are known to be corrupt, and have not been replaced yet.
    pub(super) fn corrupt_file_count(&self) -> u64 {
        let small_files = [&self.peer_files.peers, &self.peer_files.addresses, &self.steady_clock.file];
        small_files.into_iter().filter(|file| file.is_corrupt()).count() as u64
            + u64::from(self.scrubber.is_identity_corrupt())
            + self.monitor.corrupt_snapshot_count()
    }

    /// The health that the replicas report for the disk. A node that gives up its leaderships reports a healthy disk as
    /// [yielding](DiskHealth::Yielding), so that other nodes are preferred as leaders.
    pub(super) fn reported_disk_health(&self) -> DiskHealth {
        match self.disk.health.disk_state().health {
            health if self.control.balancer.is_drained_or_full() => health.max(DiskHealth::Yielding),
            health => health,
        }
    }

    /// Lists all tasks of the housekeeping. A service that is not listed runs only when the others do, which is at
    /// least once a second.
    pub(super) fn tasks(&self, wal: WalView<'_>, now: Monotonic) -> TaskList {
        let always = [
            Task { name: "the stop", deadline: self.stop.deadline(), has_work: self.stop.has_begun() },
            Task::timer("the files about peers", self.peer_files.deadline()),
            Task::timer("the query of the free space", self.disk.space.deadline()),
        ];
        match wal {
            WalView::Open(open) => TaskList {
                always,
                open_wal: Some(open.tasks(now)),
                running_services: Some(self.running_tasks(open, now)),
                offline_wal: None,
            },
            WalView::Offline(wal) => {
                let opening =
                    Task { name: "the opening of the WAL", deadline: wal.deadline(now), has_work: true };
                TaskList { always, open_wal: None, running_services: None, offline_wal: Some(opening) }
            }
        }
    }

    /// The tasks of these services that need an open WAL.
    fn running_tasks(&self, open: &OpenWal, now: Monotonic) -> [Task; 5] {
        let control = &self.control;
        let has_catalog_steps = self.replica_manager.has_pending_steps;
        let is_disk_slow = open.is_blocked() || self.disk.health.stalled_ms() > 0;
        let core = open.core().and_then(PartitionReplica::core);
        [
            Task::polled(
                "the health of the disk",
                is_disk_slow || open.disk.health != self.reported_disk_health(),
            ),
            Task {
                name: "the catalog",
                deadline: has_catalog_steps.then_some(now),
                has_work: !open.catalog.is_caught_up(self.node.map.as_ref())
                    || !open.pending_drops.is_empty(),
            },
            Task {
                name: "the controller",
                deadline: control.controller.deadline(),
                has_work: !control.commands.is_empty()
                    || core.is_some_and(|core| !control.controller.has_published(core)),
            },
            Task::timer(
                "the balancing of leaders",
                control.balancer.deadline().filter(|_| !self.stop.has_begun()),
            ),
            Task::timer("the scrubbing of files", self.scrubber.deadline()),
        ]
    }
}

/// The tasks of a shard's housekeeping, grouped by the state of the WAL in which they exist. Listing them allocates
/// nothing.
pub(super) struct TaskList {
    always: [Task; 3],
    open_wal: Option<[Task; 5]>,
    running_services: Option<[Task; 5]>,
    offline_wal: Option<Task>,
}

impl TaskList {
    pub(super) fn iter(&self) -> impl Iterator<Item = Task> {
        self.always
            .iter()
            .chain(self.open_wal.iter().flatten())
            .chain(self.running_services.iter().flatten())
            .chain(&self.offline_wal)
            .copied()
    }
}
