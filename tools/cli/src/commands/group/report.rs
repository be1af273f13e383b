//! [`GroupReport`]: the members, offsets and lag of one consumer group, as `group list` and `group describe` show them.

use super::store::GroupStore;
use crate::failure::Failure;
use crate::output::{OutputArgs, count, escaped, or_dash};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_kafka::StoredGroup;

pub(super) const LIST_COLUMNS: [&str; 4] = ["group", "state", "lag", "logs"];

#[derive(Serialize)]
pub(super) struct GroupReport {
    group: String,
    /// Kafka's generation id of the group, which each rebalance raises.
    generation: i32,
    /// The total lag of the partitions. `None` if a partition does not respond.
    lag: Option<u64>,
    members: Vec<MemberLine>,
    /// All partitions of the logs in which the group has a committed offset or an assigned partition.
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
    partition: u32,
    /// The offset at which the group resumes, if it has committed one.
    offset: Option<i64>,
    /// The partition's end offset, if the partition responds.
    end: Option<u64>,
    lag: Option<u64>,
    /// The id of the member that the partition is assigned to.
    member: Option<String>,
}

impl GroupReport {
    pub(super) fn new(
        store: &mut GroupStore,
        name: &str,
        group: &StoredGroup,
    ) -> Result<GroupReport, Failure> {
        let members = group.members();
        // The id of the member that each topic and partition index is assigned to.
        let mut owners = BTreeMap::<&str, BTreeMap<i32, &String>>::new();
        for member in &members {
            for topic in &member.assigned {
                let indexes = topic.partitions.iter().map(|index| (*index, &member.id));
                owners.entry(&topic.name).or_default().extend(indexes);
            }
        }
        let committed_topics = group.offsets.keys().map(|(topic, _)| topic.as_str());
        let mut partitions = Vec::new();
        for log in BTreeSet::from_iter(committed_topics.chain(owners.keys().copied())) {
            let Some(topic) = store.topic(log)? else { continue };
            let lines = Vec::from_iter((0..).zip(&topic.bounds).map(|(partition, bounds)| {
                let bounds = bounds.as_ref().ok();
                let offset = topic.committed_offset(group, partition);
                let resume_at = offset.and_then(|offset| u64::try_from(offset).ok()).unwrap_or(0);
                let member = owners.get(log).and_then(|owners| owners.get(&partition.cast_signed()));
                PartitionLine {
                    log: log.into(),
                    partition,
                    offset,
                    end: bounds.map(|bounds| bounds.end.get()),
                    // Records before the start of the log have been removed, so they do not count as lag.
                    lag: bounds
                        .map(|bounds| bounds.end.get().saturating_sub(bounds.start.get().max(resume_at))),
                    member: member.map(|id| (*id).clone()),
                }
            }));
            // Otherwise the group has only read a deleted topic of the same name.
            if lines.iter().any(|line| line.offset.is_some() || line.member.is_some()) {
                partitions.extend(lines);
            }
        }
        let members = members.into_iter().map(|member| MemberLine {
            id: member.id,
            instance: member.instance,
            client_id: member.client_id,
            host: member.host,
        });
        Ok(GroupReport {
            group: name.into(),
            generation: group.membership.generation,
            lag: partitions.iter().map(|partition| partition.lag).sum(),
            members: members.collect(),
            partitions,
        })
    }

    pub(super) fn list_cells(&self) -> Vec<String> {
        let state = match self.members.len() {
            0 => "empty".into(),
            members => format!("active, {}", count(members as u64, "member")),
        };
        let mut logs = Vec::from_iter(self.partitions.iter().map(|partition| partition.log.as_str()));
        logs.dedup();
        vec![self.group.clone(), state, or_unknown(self.lag), logs.join(",")]
    }

    /// Describes the group and its members. Control characters are escaped, because clients choose the names.
    pub(super) fn summary(&self) -> String {
        let members = count(self.members.len() as u64, "member");
        let heading = format!("{}: {members}, lag {}", self.group, or_unknown(self.lag));
        let members = self.members.iter().map(|MemberLine { id, instance, client_id, host }| {
            let instance =
                instance.as_ref().map_or(String::new(), |instance| format!(", instance {instance}"));
            format!("  member {id} on {host}, client {client_id}{instance}")
        });
        Vec::from_iter([heading].into_iter().chain(members).map(|line| escaped(line.as_bytes()))).join("\n")
    }

    pub(super) fn print_partitions(&self, output: OutputArgs) -> std::io::Result<()> {
        output.print_table(&["partition", "offset", "end", "lag", "member"], &self.partitions, |line| {
            vec![
                format!("{}/{}", line.log, line.partition),
                or_dash(line.offset),
                or_unknown(line.end),
                or_unknown(line.lag),
                or_dash(line.member.as_ref()),
            ]
        })
    }
}

fn or_unknown(number: Option<u64>) -> String {
    number.map_or("unknown".into(), |number| number.to_string())
}
