//! The rules that decide whether the sender of a command may send it, as far as they depend on the core's state.
//!
//! A client is bound by the ownership of leases and logs, and by its quotas and [fair shares](FairShare) of logs, keys
//! and leases. A node may report only about itself and its own replicas.
//!
//! *The core* is the consistent core, the Raft group that stores the cluster's metadata.

use crate::access::{PermissionKind, Quota};
use crate::claim::Claim;
use crate::command::{Command, ITEMS_MAX};
use crate::fair_share::FairShare;
use crate::keys::{KEY_SPACE_BYTES_MAX, Keys, entry_size};
use crate::leases::{LEASES_MAX, Leases, RESOURCES_MAX, lease_key};
use crate::map::PartitionMap;
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{NodeId, PartitionId, PrincipalId};

/// The partition limit for a client that has no partition quota. Each partition needs an election when it is created
/// and whenever its leader fails, and only an admin knows how many elections the hosts can sustain.
const PARTITIONS_WITHOUT_QUOTA: u64 = 1024;

/// Checks a client's command against the ownership rules and quotas in the core's state. The error is the reason for
/// the denial. A command from [`PrincipalId::NONE`] (a node, or a client without TLS) is always allowed.
pub(crate) fn check(
    map: &PartitionMap,
    keys: &Keys,
    leases: &Leases,
    client: PrincipalId,
    command: &Command,
) -> Result<(), String> {
    if client == PrincipalId::NONE {
        return Ok(());
    }
    let access = map.access();
    let check_quota = |owner, quota, new_usage: &dyn Fn() -> u64| match access.limit(owner, quota) {
        Some(limit) if new_usage() > limit => Err(quota.exceeded_message(limit)),
        _ => Ok(()),
    };
    let check_lease_owner = |id: u64| match leases.leases.get(&lease_key(id)) {
        Some(lease) if lease.owner != client => Err(format!("lease {id} belongs to another principal")),
        _ => Ok(()),
    };
    // A quota replaces the client's fair share, but gives no access to the capacity that is reserved for admins and
    // nodes.
    let check_fair_share = |description: &str,
                            quota: Option<Quota>,
                            client_usage: &dyn Fn() -> u64,
                            additional: u64,
                            [total_usage, capacity]: [u64; 2]| {
        // Most requests would be fair even if this client owned everything in use, so its own usage rarely has to be
        // counted.
        let worst_case = FairShare {
            client_usage: total_usage + additional,
            total_usage: total_usage + additional,
            capacity: FairShare::unreserved(capacity),
        };
        let has_quota = || quota.is_some_and(|quota| access.limit(client, quota).is_some());
        if additional == 0
            || worst_case.allows_permanent_use()
            || has_quota() && worst_case.total_usage <= worst_case.capacity
            || (FairShare { client_usage: client_usage() + additional, ..worst_case }).allows_permanent_use()
        {
            return Ok(());
        }
        Err(format!(
            "fair share exceeded: this client has {} {description} and requests {additional} more, but {total_usage} \
             of {capacity} are in use and the rest is reserved for other clients. Free some first",
            client_usage()
        ))
    };
    // A holder that already has a lease on the claim only renews it, so no quota applies.
    let check_claim = |claim: Claim, holder: &str, tasks: u32| match leases.held_by(&claim, holder) {
        _ if !access.may_hold(client, &claim) => {
            Err("this client has no permission to hold the resource".into())
        }
        Some(id) => check_lease_owner(id),
        None => {
            check_quota(client, Quota::Leases, &|| leases.leases_by_owner.get(client) + 1)?;
            check_fair_share(
                "leases",
                Some(Quota::Leases),
                &|| leases.leases_by_owner.get(client),
                1,
                [leases.lease_count, LEASES_MAX],
            )?;
            let (additional, quota) = (
                leases.additional_resources(&claim, tasks),
                matches!(claim, Claim::Resource(_)).then_some(Quota::Leases),
            );
            check_fair_share(
                "resources and tasks",
                quota,
                &|| leases.held_resources.by_owner.get(client),
                additional,
                [leases.held_resources.count, RESOURCES_MAX],
            )
        }
    };
    let logs_of = |owner| map.logs().filter(move |log| log.owner == owner);
    let check_new_partitions = |owner, additional: u32| {
        let client_usage = || logs_of(owner).map(|log| u64::from(log.partitions.len())).sum();
        check_quota(owner, Quota::Partitions, &|| client_usage() + u64::from(additional))?;
        if access.limit(owner, Quota::Partitions).is_none()
            && client_usage() + u64::from(additional) > PARTITIONS_WITHOUT_QUOTA
        {
            return Err(format!(
                "a client without a partition quota can have at most {PARTITIONS_WITHOUT_QUOTA} partitions. An admin \
                 can allow more with `tidelog quota set`"
            ));
        }
        check_fair_share(
            "partitions",
            Some(Quota::Partitions),
            &client_usage,
            additional.into(),
            [map.partition_count() as u64, PARTITIONS_MAX],
        )
    };
    match command {
        Command::Put { key, value, lease, .. } => {
            check_lease_owner(*lease)?;
            let previous = keys.values.get(key);
            if previous.is_none_or(|old_value| old_value.owner != client) {
                check_quota(client, Quota::Keys, &|| keys.keys_by_owner.get(client) + 1)?;
            }
            let additional_bytes = entry_size(key, value)
                .saturating_sub(previous.map_or(0, |old_value| entry_size(key, &old_value.bytes)));
            check_fair_share(
                "bytes of keys and values",
                None,
                &|| keys.bytes_by_owner.get(client),
                additional_bytes,
                [keys.bytes(), KEY_SPACE_BYTES_MAX],
            )
        }
        Command::Grant { resource, holder, .. } => check_claim(Claim::Resource(resource.clone()), holder, 1),
        Command::Join { group, holder, tasks, .. } => {
            check_claim(Claim::Group(group.clone()), holder, *tasks)
        }
        Command::Renew(ids) => ids.iter().take(ITEMS_MAX).try_for_each(|id| check_lease_owner(*id)),
        Command::Revoke(id) => check_lease_owner(*id),
        Command::ReleaseTask { group, task, token } => {
            let task = leases.groups.get(group.as_bytes()).and_then(|group| group.tasks.get(*task as usize));
            task.filter(|task| task.token == *token).map_or(Ok(()), |task| check_lease_owner(task.lease))
        }
        Command::CreateLog { name, spec, .. } | Command::CreateTopic { name, spec, .. }
            if map.log_named(name).is_none() =>
        {
            check_quota(client, Quota::Logs, &|| logs_of(client).count() as u64 + 1)
                .and(check_new_partitions(client, spec.partitions))
        }
        Command::AlterLog { log, .. }
        | Command::GrowLog { log, .. }
        | Command::AlterTopic { log, .. }
        | Command::DeleteLog { log, .. }
        | Command::SealLog { log } => {
            let Some(log) = map.log(*log) else { return Ok(()) };
            // Check the permission again, because the node that received the command may not have known the log's name
            // yet.
            if !access.account_of(client).is_some_and(|account| {
                account.has_permission(PermissionKind::OwnLogs, Some(log.name.as_bytes()))
            }) {
                return Err("this client does not own the log".into());
            }
            match command {
                Command::AlterLog { spec, .. } | Command::GrowLog { spec, .. }
                    if spec.partitions > log.partitions.len() =>
                {
                    // Growing another client's log transfers its ownership, so all its partitions count against this
                    // client.
                    check_new_partitions(
                        client,
                        spec.partitions - if log.owner == client { log.partitions.len() } else { 0 },
                    )
                }
                _ => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

impl Command {
    /// Returns the part of a report that the node `sender` is allowed to make: the items about itself, and about
    /// partitions that it can lead. The map may predate the sender's leadership, so a membership report is also
    /// accepted if the reported voters include the sender.
    pub fn restrict_to_sender(mut self, sender: NodeId, map: &PartitionMap) -> Option<Command> {
        let has_replica = |partition: PartitionId| {
            map.entry(partition).is_some_and(|entry| entry.members.contains(sender))
                || map.move_request(partition).is_some_and(|request| request.has_desired_member(sender))
        };
        /// Keeps the items that satisfy `predicate`, and returns whether any are left.
        fn retain_any<T>(items: &mut Vec<T>, predicate: impl Fn(&T) -> bool) -> bool {
            items.retain(predicate);
            !items.is_empty()
        }
        let is_accepted = match &mut self {
            Command::ReportDisk { node, .. } | Command::ReportStateMachines { node, .. } => *node == sender,
            Command::ReportMembers(items) => {
                retain_any(items, |(id, members)| members.voters.contains(&sender) || has_replica(*id))
            }
            Command::ConfirmMoves(items) => retain_any(items, |(id, _)| has_replica(*id)),
            Command::ReportCommittedState(items) => retain_any(items, |(id, _)| has_replica(*id)),
            Command::ReportSizes(items) => retain_any(items, |(id, _)| has_replica(*id)),
            Command::RejectMove { partition, .. } => has_replica(*partition),
            _ => false,
        };
        is_accepted.then_some(self)
    }
}
