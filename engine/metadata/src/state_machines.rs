//! The partition map's record of which nodes run a state machine for each partition.
//!
//! The application on each node decides which partitions have a state machine there, so only the replicas know. A
//! replica without one is log-only, and so is not a copy of the state. The planner uses the replicas' reports to avoid
//! moves that could never finish. Whether a move is safe is decided by the partition's leader.
//!
//! A typed state machine also reports its schema, so that the leader can reject commands that a replica could not
//! apply.

use crate::members::Members;
use serde::{Deserialize, Serialize};
use tidelog_types::{NodeId, SchemaTag};

/// A node's report about its state machine for one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StateMachineReport {
    /// The node's replica has a state machine, with this schema if it is typed.
    Running(Option<SchemaTag>),
    /// The node's replica has no state machine.
    LogOnly,
    /// The node has no replica, and may now run a different application than at its last report.
    Unknown,
}

/// The state machines of one partition, as the nodes have reported them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StateMachineInfo {
    /// Whether any replica has reported a state machine for the partition. Only an operator can reset this flag.
    pub has_state_machine: bool,
    /// The nodes that are known to run no state machine for the partition, although other nodes do. They need not be
    /// members.
    pub log_only_nodes: Vec<NodeId>,
    /// `None` unless a member runs a typed state machine.
    schemas: Option<Box<Schemas>>,
}

/// The schemas of a partition's typed state machines.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Schemas {
    /// The schema that each member has last reported.
    reported: Vec<(NodeId, SchemaTag)>,
    /// The newest schema that all voters have supported at the same time.
    agreed: Option<SchemaTag>,
}

impl StateMachineInfo {
    /// Whether a replica on this node would hold only the log, and no copy of the state.
    pub fn is_log_only(&self, node: NodeId) -> bool {
        self.log_only_nodes.contains(&node)
    }

    /// Whether any member has reported a typed state machine.
    pub fn is_typed(&self) -> bool {
        self.schemas.is_some()
    }

    /// The schema that this node has last reported, if its state machine is typed.
    pub fn schema_of(&self, node: NodeId) -> Option<SchemaTag> {
        let mut reported = self.schemas.as_ref()?.reported.iter();
        reported.find(|(reporter, _)| *reporter == node).map(|(_, schema)| *schema)
    }

    /// Whether all voters have at some time been able to apply a command with this tag.
    pub fn has_agreed_on(&self, command: SchemaTag) -> bool {
        self.schemas
            .as_ref()
            .and_then(|schemas| schemas.agreed)
            .is_some_and(|agreed| agreed.check_reads(command).is_ok())
    }

    /// Whether a report would change anything.
    pub(crate) fn is_changed_by(&self, node: NodeId, report: StateMachineReport) -> bool {
        match report {
            StateMachineReport::Running(schema) => {
                !self.has_state_machine || self.is_log_only(node) || self.schema_of(node) != schema
            }
            StateMachineReport::LogOnly => self.has_state_machine && !self.is_log_only(node),
            StateMachineReport::Unknown => self.is_log_only(node),
        }
    }

    /// Records a node's report. A `LogOnly` report is ignored as long as no replica has reported a state machine.
    pub(crate) fn record(&mut self, node: NodeId, report: StateMachineReport, members: &Members) {
        // The removal of the last outdated voter may have brought about an agreement, which this report must not undo.
        self.update_agreed_schema(&members.voters);
        self.has_state_machine |= matches!(report, StateMachineReport::Running(_));
        self.log_only_nodes.retain(|other| *other != node);
        self.log_only_nodes
            .extend((self.has_state_machine && report == StateMachineReport::LogOnly).then_some(node));
        if let Some(schemas) = &mut self.schemas {
            schemas.reported.retain(|(other, _)| *other != node && members.contains(*other));
        }
        if let StateMachineReport::Running(Some(schema)) = report {
            self.schemas.get_or_insert_default().reported.push((node, schema));
        }
        self.schemas.take_if(|schemas| schemas.reported.is_empty());
        self.update_agreed_schema(&members.voters);
    }

    fn update_agreed_schema(&mut self, voters: &[NodeId]) {
        let reports =
            voters.iter().filter(|voter| !self.is_log_only(**voter)).map(|voter| self.schema_of(*voter));
        let Some(reports) = reports.collect::<Option<Vec<_>>>() else { return };
        let is_common = |tag: &SchemaTag| reports.iter().all(|schema| schema.check_reads(*tag).is_ok());
        if let Some(common) =
            reports.iter().copied().find(is_common).filter(|common| !self.has_agreed_on(*common))
        {
            self.schemas.get_or_insert_default().agreed = Some(common);
        }
    }

    /// Whether moving a replica from `from` to `to` would lose a copy of the state.
    pub(crate) fn loses_state_copy(&self, from: NodeId, to: NodeId) -> bool {
        self.is_log_only(to) && !self.is_log_only(from)
    }

    /// The number of `nodes` that are not known to be log-only.
    pub(crate) fn count_state_copies(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| !self.is_log_only(**node)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(version: u16) -> SchemaTag {
        SchemaTag::new("bank", "postcard", version)
    }

    fn report(
        info: &mut StateMachineInfo,
        node: u64,
        schema: SchemaTag,
        (voters, learners): (&[u64], &[u64]),
    ) {
        let ids = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect();
        let members = Members { voters: ids(voters), learners: ids(learners), ..Members::default() };
        info.record(NodeId(node), StateMachineReport::Running(Some(schema)), &members);
    }

    #[test]
    fn version_is_agreed_once_all_voters_run_it_and_survives_a_downgrade() {
        let mut info = StateMachineInfo::default();
        let agreed_versions = [(1, 2), (2, 1), (3, 2), (2, 2), (3, 1)].map(|(node, version)| {
            report(&mut info, node, tag(version), (&[1, 2, 3], &[]));
            (1..=3).filter(|version| info.has_agreed_on(tag(*version))).count()
        });
        assert_eq!(agreed_versions, [0, 0, 1, 2, 2]);
    }

    #[test]
    fn outdated_learner_does_not_undo_the_agreement_that_a_removal_has_brought() {
        let mut info = StateMachineInfo::default();
        report(&mut info, 1, tag(1), (&[1, 2], &[]));
        report(&mut info, 2, tag(2), (&[1, 2], &[]));
        report(&mut info, 3, tag(1), (&[2], &[3]));
        assert!(info.has_agreed_on(tag(2)) && info.schema_of(NodeId(1)).is_none());
    }

    #[test]
    fn voters_with_different_codecs_agree_on_nothing() {
        let mut info = StateMachineInfo::default();
        let json = SchemaTag::new("bank", "json", 1);
        report(&mut info, 1, tag(1), (&[1, 2], &[]));
        report(&mut info, 2, json, (&[1, 2], &[]));
        assert!(!info.has_agreed_on(tag(1)) && !info.has_agreed_on(json));
    }
}
