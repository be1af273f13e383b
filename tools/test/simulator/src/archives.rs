//! The production archives of a cluster with tiered logs, which are [services](crate::services) of its nodes, and their
//! bucket. Chunks are so small, and the delay before a deletion so short, that a few seconds reach every path.

use crate::bucket::{self, Bucket};
use crate::checkers::{ArchiveChecker, CheckResult};
use crate::services::ServiceHost;
use crate::testbed::Testbed;
use std::time::Duration;
use tidelog_archive::Options;
use tidelog_archive::store::Store;
use tidelog_sim::Random;

pub(crate) const SWITCH: &str = "tiering";
/// The location of the bucket in the cluster's settings.
pub(crate) const URL: &str = "s3://archive";

/// The interval at which each node checks the bucket.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(400);

/// The archives of all nodes.
pub(crate) struct Archives {
    pub(crate) bucket: Bucket,
    options: Options,
    checker: ArchiveChecker,
}

impl Archives {
    /// If the cluster has tiered logs, gives each node an archive. The nodes must not have started yet.
    pub(crate) fn add_to(testbed: &mut Testbed, mut random: Random) {
        testbed.fault_counts.declare(bucket::ARCHIVE_FAULT_NAMES);
        testbed.fault_counts.declare(ArchiveChecker::EVENTS);
        if !testbed.profile.is_tiered {
            return;
        }
        let chunk_bytes = (4 << 10) << random.below(5);
        let options = Options {
            chunk_bytes,
            frame_bytes: chunk_bytes >> random.between((1, 4)),
            listing_len: 4 << (2 * random.below(3)),
            deletion_delay: Duration::from_millis(random.between((500, 3_000))),
            check_interval: CHECK_INTERVAL,
        };
        let checker = ArchiveChecker::new(options.deletion_delay);
        testbed.cluster.services.archives =
            Some(Archives { bucket: Bucket::for_archive(random), options, checker });
    }

    pub(crate) fn start(&self, node: u64, host: &mut ServiceHost) {
        let store = Store { objects: self.bucket.objects(host.cluster(), node as usize), directory: None };
        let open_store = move |_: &str| Ok(store.clone());
        host.tasks.spawn(tidelog_archive::run(
            host.handles.clone(),
            host.cluster(),
            self.options,
            open_store,
        )());
    }

    /// Lets the bucket's late changes take effect, and checks its objects. Called after each tick of a node.
    pub(crate) fn check(testbed: &mut Testbed, node: u64) -> CheckResult {
        let Testbed { cluster, world, checkers, fault_counts, .. } = testbed;
        let Some(Archives { bucket, checker, .. }) = &mut cluster.services.archives else { return Ok(()) };
        bucket.set_time(world.now());
        bucket.take_faults().into_iter().for_each(|name| fault_counts.record(name));
        // Otherwise there is no model of the committed logs.
        if checkers.checks_client_responses() {
            checker.observe_clock(world, node);
            checker.check(bucket, checkers, world.now())?;
            checker.take_events().into_iter().for_each(|name| fault_counts.record(name));
        }
        Ok(())
    }

    /// Ends the faults of a cluster's bucket, if it has one.
    pub(crate) fn end_faults(testbed: &Testbed) {
        testbed.cluster.services.archives.iter().for_each(|archives| archives.bucket.end_faults());
    }
}
