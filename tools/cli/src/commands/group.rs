//! `tidelog group`: shows Kafka consumer groups, by reading the internal log in which they are stored. A Kafka topic is
//! a Tidelog log of the same name.

use super::CommonArgs;
use super::lookup::open_log;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::output::count;
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog::logs::Bounds;
use tidelog::{Error, Log, RequestError};
use tidelog_kafka::{StoredGroup, partition_of_group, read_groups};
use tidelog_types::LogName;

pub(crate) const EXAMPLES: &str = "Example:
  tidelog group list --cluster 127.0.0.1:7101

The members shown are those of the last completed rebalance. A group's lag is the number of records between its \
committed offsets and the ends of the partitions. With TLS, these commands require an admin's certificate.";
const DESCRIBE_EXAMPLES: &str = "Example:
  tidelog group describe billing --cluster 127.0.0.1:7101";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// List the consumer groups, with their member counts and lag
    #[command(after_help = EXAMPLES)]
    List(CommonArgs),
    /// Show a group's members, and its committed offset and lag in each partition
    #[command(after_help = DESCRIBE_EXAMPLES)]
    Describe {
        /// Name of the consumer group (Kafka's group.id)
        group: String,
        #[command(flatten)]
        common: CommonArgs,
    },
}

/// One consumer group in the output.
#[derive(Serialize)]
struct GroupLine {
    group: String,
    /// Kafka's generation id of the group, which each rebalance raises.
    generation: i32,
    /// The total lag of the partitions with a committed offset. `None` if such a partition does not respond.
    lag: Option<u64>,
    members: Vec<MemberLine>,
    partitions: Vec<PartitionLine>,
}

#[derive(Serialize)]
struct MemberLine {
    id: String,
    /// Kafka's `group.instance.id`, if the member is static.
    instance: Option<String>,
    client_id: String,
    host: String,
}

#[derive(Serialize)]
struct PartitionLine {
    log: String,
    partition: i32,
    /// The offset at which the group resumes, if it has committed one.
    offset: Option<i64>,
    /// The partition's end offset, if the partition responds.
    end: Option<u64>,
    lag: Option<u64>,
    /// The id of the member that the partition is assigned to.
    member: Option<String>,
}

/// A topic's log, and the offset bounds of each partition, or `None` for a partition that does not respond.
type TopicBounds = (Log, Vec<Option<Bounds>>);

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let (name_filter, common) = match &command {
        Command::List(common) => (None, common),
        Command::Describe { group, common } => (Some(group), common),
    };
    let cluster = common.connect()?;
    // Yields `None` if there is no such log, which includes topic names that are not valid log names.
    let open_if_exists = |name: &str| match name.parse().map(|name| open_log(&cluster, &name, common.timeout))
    {
        Err(_) | Ok(Err(Error::NoSuchLog { .. })) => Ok(None),
        Ok(opened) => opened.map(Some),
    };
    let lines = load_groups(&open_if_exists, name_filter).map_err(|error| match error {
        Error::Rejected(RequestError::Denied { .. }) => Failure::failed(
            "permission denied: only an admin may read \
            consumer groups",
        )
        .advise("use an admin's certificate, or a Kafka client"),
        _ => Failure::failed(format!("cannot read the consumer groups: {error}")),
    })?;
    if let Some(name) = name_filter.filter(|_| lines.is_empty()) {
        return Err(Failure::failed(format!("there is no consumer group {name:?}"))
            .advise("`tidelog group list` shows the groups"));
    }
    allow_closed_stdout(
        lines
            .iter()
            .try_for_each(|line| common.print(line, || line.describe(name_filter.is_some())))
            .map(|()| Exit::Success),
    )
}

/// Reads all groups, or only the group `name_filter`, and the offset bounds of their topics.
fn load_groups(
    open_if_exists: &dyn Fn(&str) -> Result<Option<Log>, Error>,
    name_filter: Option<&String>,
) -> Result<Vec<GroupLine>, Error> {
    let mut groups = BTreeMap::new();
    let mut topics = BTreeMap::new();
    for (number, partition) in (0..).zip(open_if_exists(LogName::GROUPS)?.iter().flat_map(Log::partitions)) {
        if name_filter.is_none_or(|name| partition_of_group(name) == number) {
            groups.extend(match read_groups(&partition).wait() {
                // The group coordinator has just rewritten the groups and trimmed the old records, so read again.
                Err(Error::Rejected(RequestError::Truncated { .. })) => read_groups(&partition).wait()?,
                result => result?,
            });
        }
    }
    groups.retain(|name, _| name_filter.is_none_or(|name_filter| name_filter == name));
    for (name, _) in groups.values().flat_map(|group| partition_owners(group).into_keys()) {
        if !topics.contains_key(&name)
            && let Some(log) = open_if_exists(&name)?
        {
            let bounds =
                log.describe().wait()?.into_iter().map(|(_, description)| Some(description.ok()?.bounds));
            topics.insert(name, (log, bounds.collect()));
        }
    }
    Ok(groups.into_iter().map(|(name, group)| GroupLine::new(name, group, &topics)).collect())
}

/// Returns the topic and partition index of each partition that the group has a committed offset for, or has assigned
/// to a member. The value is the id of that member, if there is one.
fn partition_owners(group: &StoredGroup) -> BTreeMap<(String, i32), Option<String>> {
    let mut owners = BTreeMap::from_iter(group.offsets.keys().map(|key| (key.clone(), None)));
    for (id, member) in
        group.membership.members.iter().filter(|_| group.membership.protocol_type == "consumer")
    {
        for topic in member.assigned().iter().filter(|topic| topic.name.len() <= LogName::BYTES_MAX) {
            owners.extend(
                topic.partitions.iter().map(|index| ((topic.name.clone(), *index), Some(id.clone()))),
            );
        }
    }
    owners
}

impl GroupLine {
    fn new(name: String, group: StoredGroup, topics: &BTreeMap<String, TopicBounds>) -> GroupLine {
        let partitions = Vec::from_iter(partition_owners(&group).into_iter().filter_map(|(key, member)| {
            let topic = &key.0;
            let partition_index = key.1;
            let (log, partition_bounds) = topics.get(topic)?;
            let bounds = *partition_bounds.get(usize::try_from(partition_index).ok()?)?;
            // Ignore a commit for a deleted topic of the same name.
            let commit = group.offsets.get(&key).filter(|commit| commit.topic == log.info().topic_id());
            let resume_offset = commit.and_then(|commit| {
                commit
                    .resume_offset(log.info().id, &log.partition(partition_index.cast_unsigned()))
                    .wait()
                    .ok()
            });
            // Records before the start of the log have been removed, so they do not count as lag.
            let lag = resume_offset.zip(bounds).map(|(offset, bounds)| {
                bounds.end.get().saturating_sub(bounds.start.get().max(offset.try_into().unwrap_or(0)))
            });
            Some(PartitionLine {
                log: topic.clone(),
                partition: partition_index,
                offset: resume_offset.or(commit.map(|commit| commit.offset)),
                end: bounds.map(|bounds| bounds.end.get()),
                lag,
                member,
            })
        }));
        let members = group.membership.members.into_iter().map(|(id, member)| MemberLine {
            id,
            instance: member.instance,
            client_id: member.client_id,
            host: member.host,
        });
        let lag = partitions
            .iter()
            .filter(|partition| partition.offset.is_some())
            .map(|partition| partition.lag)
            .sum();
        GroupLine {
            group: name,
            generation: group.membership.generation,
            lag,
            members: members.collect(),
            partitions,
        }
    }

    /// Formats the group as text. Control characters are escaped, because clients choose the names.
    fn describe(&self, detailed: bool) -> String {
        let or_unknown = |number: Option<u64>| number.map_or("unknown".into(), |number| number.to_string());
        let mut text = format!(
            "{}: {}, lag {}",
            self.group.escape_debug(),
            count(self.members.len() as u64, "member"),
            or_unknown(self.lag)
        );
        if detailed {
            text.extend(
                self.members
                    .iter()
                    .map(|member| format!("\n  member {} on {}", member.id.escape_debug(), member.host)),
            );
            for PartitionLine { log, partition, offset, end, lag, member } in &self.partitions {
                let offset = offset.map_or("no committed offset".into(), |offset| {
                    format!("offset {offset}, lag {}", or_unknown(*lag))
                });
                text += &format!(
                    "\n  {log}/{partition}: {offset}, end {}, {}",
                    or_unknown(*end),
                    member.as_deref().unwrap_or("unassigned").escape_debug()
                );
            }
        }
        text
    }
}
