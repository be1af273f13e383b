//! The partitions that `tidelog read` and `tidelog tail` cover: one partition, or all partitions of a log.

use super::lookup::{NamedPartition, PartitionArgs, open_log, partition_in};
use crate::failure::Failure;
use crate::logging;
use std::time::Duration;
use tidelog::{Cluster, Error, Log};
use tidelog_types::LogName;

/// The help of `--partition` for the commands that use a [`ReadSelection`].
pub(super) const PARTITION_HELP: &str = "Read only this partition. Default: all partitions";

/// The partitions that a command reads.
pub(super) struct ReadSelection {
    /// The log, if all its partitions are selected, including those that it gains later.
    whole_log: Option<(LogName, Log)>,
    /// The partitions that are known so far, in the order of their numbers.
    partitions: Vec<NamedPartition>,
}

impl ReadSelection {
    /// Looks up the partitions.
    pub(super) fn find(
        args: &PartitionArgs,
        cluster: &Cluster,
        timeout: Duration,
    ) -> Result<ReadSelection, Failure> {
        let Some(name) = args.whole_log() else {
            let partition = args.find(cluster, timeout)?;
            return Ok(ReadSelection { whole_log: None, partitions: vec![partition] });
        };
        let log = open_log(cluster, &name, timeout).map_err(|error| cannot_open(&name, &error))?;
        if log.uses_cached_catalog() {
            logging::eprint_line(&format!(
                "warning: the consistent core did not respond, so partitions that were recently added to the log {name} may be missing"
            ));
        }
        let mut selection = ReadSelection { whole_log: Some((name, log)), partitions: Vec::new() };
        selection.discover_partitions()?;
        Ok(selection)
    }

    pub(super) fn is_whole_log(&self) -> bool {
        self.whole_log.is_some()
    }

    pub(super) fn partitions(&self) -> &[NamedPartition] {
        &self.partitions
    }

    /// Fails if `flag` is given and several partitions are selected. `flag` describes a flag that has a meaning only
    /// within one partition, such as an offset.
    pub(super) fn check_single_partition_flag(&self, flag: Option<&str>) -> Result<(), Failure> {
        let (Some(flag), [first, _, ..]) = (flag, &self.partitions[..]) else { return Ok(()) };
        let log = &first.log;
        let count = self.partitions.len();
        Err(Failure::usage(format!("{flag} applies to one partition, but the log {log} has {count}"))
            .advise(format!("choose one with --partition (0 to {}) or --routing-key", count - 1)))
    }

    /// Adds the partitions that the log has gained since the last call, and returns them. This does not block, because
    /// the log's handle learns of them in the background.
    pub(super) fn discover_partitions(&mut self) -> Result<&[NamedPartition], Failure> {
        let known_count = self.partitions.len();
        if let Some((name, log)) = &self.whole_log {
            for number in known_count as u64..log.partition_count().into() {
                self.partitions.push(partition_in(log, name, number)?);
            }
        }
        Ok(&self.partitions[known_count..])
    }

    /// Asks the cluster for the log's partitions now, so that the next [`Self::discover_partitions`] misses none.
    pub(super) fn refresh(&self, cluster: &Cluster, timeout: Duration) -> Result<(), Failure> {
        let Some((name, _)) = &self.whole_log else { return Ok(()) };
        // All handles of a log share one list of partitions, so opening the log again updates this selection's handle.
        match open_log(cluster, name, timeout) {
            Ok(_) | Err(Error::NoSuchLog { .. }) => Ok(()),
            Err(error) => Err(cannot_open(name, &error)),
        }
    }
}

fn cannot_open(name: &LogName, error: &Error) -> Failure {
    Failure::failed(format!("cannot open the log {name}: {error}"))
}
