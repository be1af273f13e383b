//! [`SchemaCheck`]: keeps commands out of the log that some replica's typed state machine could not apply.
//!
//! A replica stops at such a command, so the check protects availability, and safety does not depend on it. The members
//! report their schemas through the partition map, which therefore also knows those that are offline. Once all voters
//! have supported a version, it stays accepted, so that a node with an outdated application cannot stop all writes.

use crate::model::typed::ErasedSchema;
use crate::request::{Batch, InvalidReason, RequestError, UnavailableReason};
use tidelog_consensus::Replica;
use tidelog_metadata::StateMachineInfo;
use tidelog_types::{NodeId, SchemaMismatch, SchemaTag};

/// What a leader knows about the schemas of its partition's replicas.
pub(super) struct SchemaCheck<'a> {
    pub(super) leader: &'a Replica,
    /// The schema of the leader's own state machine, if it has a typed one.
    pub(super) own: Option<&'static ErasedSchema>,
    /// The reports in the partition map, if this node has the partition's entry.
    pub(super) reports: Option<&'a StateMachineInfo>,
}

impl SchemaCheck<'_> {
    /// Checks that every replica can apply the records of a valid batch. Any batch passes unless the partition has a
    /// typed state machine.
    pub(super) fn check(&self, batch: &Batch) -> Result<(), RequestError> {
        let Some(own) = self.own else {
            if self.reports.is_some_and(StateMachineInfo::is_typed) {
                // Such a leader is about to transfer its leadership.
                let reason = "the leader does not run the partition's typed state machine, so it cannot check commands";
                return Err(RequestError::unavailable(UnavailableReason::Other, reason));
            }
            return Ok(());
        };
        let local_node = self.leader.member().node;
        let mut last_checked = None;
        for record in batch.records() {
            let tag = SchemaTag::split(record).map(|(tag, _)| tag);
            if let Some(tag) = tag.filter(|tag| last_checked.replace(*tag) != Some(*tag)) {
                check_node(local_node, own.tag, tag)?;
                self.check_other_members(tag)?;
            }
            (own.check_record)(record)
                .map_err(|cause| rejection(InvalidReason::Schema, local_node, cause))?;
        }
        Ok(())
    }

    fn check_other_members(&self, command: SchemaTag) -> Result<(), RequestError> {
        let Some(reports) = self.reports.filter(|reports| !reports.has_agreed_on(command)) else {
            return Ok(());
        };
        let local_node = self.leader.member().node;
        let configuration = self.leader.configuration();
        let mut unknown_voters = 0;
        for node in configuration.members().into_iter().filter(|node| *node != local_node) {
            match reports.schema_of(node) {
                Some(schema) => check_node(node, schema, command)?,
                None => {
                    unknown_voters += usize::from(configuration.is_voter(node) && !reports.is_log_only(node))
                }
            }
        }
        // In a new partition the leader might be the only node with a wrong codec, and would then fill the log with
        // commands that the others can never apply. A minority is not awaited, because it may be down.
        // Without any report, the consistent core would still allow partitions to be added to the log.
        if !reports.is_typed() || 2 * unknown_voters >= configuration.voters().len() {
            let reason = "the partition's replicas have not reported the schemas of their state machines yet";
            return Err(RequestError::unavailable(UnavailableReason::Other, reason));
        }
        Ok(())
    }
}

fn check_node(node: NodeId, schema: SchemaTag, command: SchemaTag) -> Result<(), RequestError> {
    schema.check_reads(command).map_err(|cause| match cause {
        SchemaMismatch::Version { .. } => rejection(InvalidReason::NewerVersion, node, cause),
        SchemaMismatch::Name | SchemaMismatch::Codec => rejection(InvalidReason::Schema, node, cause),
    })
}

fn rejection(reason: InvalidReason, node: NodeId, cause: impl std::fmt::Display) -> RequestError {
    RequestError::invalid(reason, format!("a command was not appended, because node {node} {cause}"))
}
