//! [`GroupStore`] reads and changes the consumer groups of a cluster, and looks up the logs that they consume.

use crate::commands::CommonArgs;
use crate::commands::lookup::open_log;
use crate::failure::Failure;
use crate::output::count;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::logs::Bounds;
use tidelog::{Cluster, Error, Log, Partition, RequestError};
use tidelog_kafka::{EditRejection, GroupEdit, StoredGroup, partition_of_group, read_groups};
use tidelog_types::{LogName, SessionKey};

/// A log, with the offsets of each partition, or the reason why that partition did not respond.
pub(super) struct Topic {
    pub(super) log: Log,
    pub(super) bounds: Vec<Result<Bounds, Error>>,
}

impl Topic {
    /// Returns the offset at which `group` resumes in a partition, if it has committed one.
    pub(super) fn committed_offset(&self, group: &StoredGroup, number: u32) -> Option<i64> {
        let info = self.log.info();
        // A commit for a deleted topic of the same name does not count.
        let commit = group.offsets.get(&(info.name.clone(), number.cast_signed()));
        let commit = commit.filter(|commit| commit.topic == info.topic_id())?;
        Some(commit.resume_offset(info.id, &self.log.partition(number)).wait().unwrap_or(commit.offset))
    }
}

pub(super) struct GroupStore {
    cluster: Cluster,
    timeout: Duration,
    /// The partitions of `__consumer_offsets`, which exists once a Kafka client has used a group.
    partitions: Vec<Partition>,
    /// The topics that have been looked up so far.
    topics: BTreeMap<String, Option<Topic>>,
}

impl GroupStore {
    pub(super) fn open(args: &CommonArgs) -> Result<GroupStore, Failure> {
        let cluster = args.connect()?;
        let log = open_if_exists(&cluster, LogName::GROUPS, args.timeout).map_err(cannot_read)?;
        let partitions = log.iter().flat_map(Log::partitions).collect();
        Ok(GroupStore { cluster, timeout: args.timeout, partitions, topics: BTreeMap::new() })
    }

    pub(super) fn all_groups(&self) -> Result<BTreeMap<String, StoredGroup>, Failure> {
        let mut groups = BTreeMap::new();
        for partition in &self.partitions {
            groups.extend(groups_in(partition)?);
        }
        Ok(groups)
    }

    pub(super) fn group(&self, name: &str) -> Result<StoredGroup, Failure> {
        groups_in(self.partition_of(name)?)?
            .remove(name)
            .ok_or_else(|| rejected(name, EditRejection::NotFound))
    }

    /// Like [`Self::group`], but fails if an edit would be rejected now.
    pub(super) fn editable_group(&self, name: &str) -> Result<StoredGroup, Failure> {
        let group = self.group(name)?;
        GroupEdit::check(Some(&group)).map(|()| group).map_err(|rejection| rejected(name, rejection))
    }

    pub(super) fn edit(&self, name: &str, edit: &GroupEdit) -> Result<(), Failure> {
        let key = SessionKey(u128::from(tidelog_io::random()) << 64 | u128::from(tidelog_io::random()));
        let result = edit.apply(self.partition_of(name)?, name, key).wait().map_err(|error| {
            Failure::failed(format!("cannot change the consumer group {name:?}: {error}"))
                .advise("check its state with `tidelog group describe`")
        })?;
        result.map_err(|rejection| rejected(name, rejection))
    }

    /// Returns a topic, or `None` if it does not exist.
    pub(super) fn topic(&mut self, name: &str) -> Result<Option<&Topic>, Failure> {
        if !self.topics.contains_key(name) {
            let describe = |log: Log| {
                let bounds = log.describe().wait()?.into_iter().map(|(_, result)| Ok(result?.bounds));
                Ok(Topic { bounds: bounds.collect(), log })
            };
            let topic = open_if_exists(&self.cluster, name, self.timeout)
                .and_then(|log| log.map(describe).transpose())
                .map_err(|error| Failure::failed(format!("cannot describe the log {name}: {error}")))?;
            self.topics.insert(name.into(), topic);
        }
        Ok(self.topics[name].as_ref())
    }

    fn partition_of(&self, name: &str) -> Result<&Partition, Failure> {
        let partition = self.partitions.get(partition_of_group(name) as usize);
        partition.ok_or_else(|| rejected(name, EditRejection::NotFound))
    }
}

/// Returns `None` if there is no such log, which includes topic names that are not valid log names.
fn open_if_exists(cluster: &Cluster, name: &str, timeout: Duration) -> Result<Option<Log>, Error> {
    match name.parse().map(|name| open_log(cluster, &name, timeout)) {
        Err(_) | Ok(Err(Error::NoSuchLog { .. })) => Ok(None),
        Ok(opened) => opened.map(Some),
    }
}

fn groups_in(partition: &Partition) -> Result<BTreeMap<String, StoredGroup>, Failure> {
    let result = match read_groups(partition).wait() {
        // The group coordinator has just rewritten the groups and trimmed the old records, so read again.
        Err(Error::Rejected(RequestError::Truncated { .. })) => read_groups(partition).wait(),
        result => result,
    };
    result.map_err(cannot_read)
}

fn cannot_read(error: Error) -> Failure {
    if error.is_denied() {
        Failure::failed("permission denied: only an admin may read or change consumer groups")
            .advise("use an admin's certificate, or a Kafka client")
    } else {
        Failure::failed(format!("cannot read the consumer groups: {error}"))
    }
}

fn rejected(name: &str, rejection: EditRejection) -> Failure {
    let (reason, advice) = match rejection {
        EditRejection::NotFound => {
            (format!("there is no consumer group {name:?}"), "`tidelog group list` shows the groups")
        }
        EditRejection::HasMembers(members) => (
            format!(
                "the consumer group {name:?} has {}, so it cannot be changed",
                count(members as u64, "member")
            ),
            "stop its consumers. One that has crashed stays a member until its session timeout has passed",
        ),
        EditRejection::Contended => (
            format!("the coordinator of the consumer group {name:?} kept writing, so nothing was changed"),
            "run the command again",
        ),
    };
    Failure::failed(reason).advise(advice)
}
