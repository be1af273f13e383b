//! The rules that decide whether the sender of a command may send it, as far as they depend on the core's state.
//!
//! A client is bound by the ownership of leases and logs, and by its quotas and [fair shares](FairShare) of logs, keys
//! and leases. A node may report only about itself and its own replicas.

use crate::access::{PermissionKind, Quota};
use crate::catalog::LogInfo;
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
    ClientRules { map, keys, leases, client }.check_command(command)
}

/// The rules for one client, in the current state. The error of each check is the reason for the denial.
struct ClientRules<'a> {
    map: &'a PartitionMap,
    keys: &'a Keys,
    leases: &'a Leases,
    client: PrincipalId,
}

impl ClientRules<'_> {
    fn check_command(&self, command: &Command) -> Result<(), String> {
        match command {
            Command::Put { key, value, lease, .. } => self.check_put(key, value, *lease),
            Command::Grant { resource, holder, .. } => {
                self.check_claim(&Claim::Resource(resource.clone()), holder, 1)
            }
            Command::Join { group, holder, tasks, .. } => {
                self.check_claim(&Claim::Group(group.clone()), holder, *tasks)
            }
            Command::Renew(ids) => ids.iter().take(ITEMS_MAX).try_for_each(|id| self.check_lease_owner(*id)),
            Command::Revoke(id) => self.check_lease_owner(*id),
            Command::ReleaseTask { group, task, token } => {
                let group = self.leases.groups.get(group.as_bytes());
                let task = group.and_then(|group| group.tasks.get(*task as usize));
                task.filter(|task| task.token == *token)
                    .map_or(Ok(()), |task| self.check_lease_owner(task.lease))
            }
            Command::CreateLog { name, spec, .. } | Command::CreateTopic { name, spec, .. }
                if self.map.log_named(name).is_none() =>
            {
                self.check_quota(Quota::Logs, || self.own_logs().count() as u64 + 1)?;
                self.check_new_partitions(spec.partitions)
            }
            Command::AlterLog { log, spec, .. } | Command::GrowLog { log, spec, .. } => {
                let Some(log) = self.map.log(*log) else { return Ok(()) };
                self.check_log_owner(log)?;
                self.check_growth(log, spec.partitions)
            }
            Command::AlterTopic { log, .. } | Command::DeleteLog { log, .. } | Command::SealLog { log } => {
                self.map.log(*log).map_or(Ok(()), |log| self.check_log_owner(log))
            }
            _ => Ok(()),
        }
    }

    fn check_put(&self, key: &[u8], value: &[u8], lease: u64) -> Result<(), String> {
        let ClientRules { keys, client, .. } = *self;
        self.check_lease_owner(lease)?;
        let previous = keys.values.get(key);
        if previous.is_none_or(|old_value| old_value.owner != client) {
            self.check_quota(Quota::Keys, || keys.keys_by_owner.get(client) + 1)?;
        }
        let additional_bytes = entry_size(key, value)
            .saturating_sub(previous.map_or(0, |old_value| entry_size(key, &old_value.bytes)));
        self.check_fair_share(
            "bytes of keys and values",
            None,
            || keys.bytes_by_owner.get(client),
            additional_bytes,
            [keys.bytes(), KEY_SPACE_BYTES_MAX],
        )
    }

    fn check_claim(&self, claim: &Claim, holder: &str, tasks: u32) -> Result<(), String> {
        let ClientRules { map, leases, client, .. } = *self;
        if !map.access().may_hold(client, claim) {
            return Err("this client has no permission to hold the resource".into());
        }
        // A holder that already has a lease on the claim only renews it, so no quota applies.
        if let Some(id) = leases.held_by(claim, holder) {
            return self.check_lease_owner(id);
        }
        self.check_quota(Quota::Leases, || leases.leases_by_owner.get(client) + 1)?;
        self.check_fair_share(
            "leases",
            Some(Quota::Leases),
            || leases.leases_by_owner.get(client),
            1,
            [leases.lease_count, LEASES_MAX],
        )?;
        self.check_fair_share(
            "resources and tasks",
            matches!(claim, Claim::Resource(_)).then_some(Quota::Leases),
            || leases.held_resources.by_owner.get(client),
            leases.additional_resources(claim, tasks),
            [leases.held_resources.count, RESOURCES_MAX],
        )
    }

    fn check_lease_owner(&self, id: u64) -> Result<(), String> {
        match self.leases.leases.get(&lease_key(id)) {
            Some(lease) if lease.owner != self.client => {
                Err(format!("lease {id} belongs to another principal"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the permission again, because the node that received the command may not have known the log's name yet.
    fn check_log_owner(&self, log: &LogInfo) -> Result<(), String> {
        match self.map.access().account_of(self.client) {
            Some(account) if account.has_permission(PermissionKind::OwnLogs, Some(log.name.as_bytes())) => {
                Ok(())
            }
            _ => Err("this client does not own the log".into()),
        }
    }

    /// Checks that the client may raise the number of partitions of `log` to `partitions`.
    fn check_growth(&self, log: &LogInfo, partitions: u32) -> Result<(), String> {
        if partitions <= log.partitions.len() {
            return Ok(());
        }
        // Growing another client's log transfers its ownership, so all its partitions count against this client.
        let already_counted = if log.owner == self.client { log.partitions.len() } else { 0 };
        self.check_new_partitions(partitions - already_counted)
    }

    fn check_new_partitions(&self, additional: u32) -> Result<(), String> {
        let additional = u64::from(additional);
        let client_usage = || self.own_logs().map(|log| u64::from(log.partitions.len())).sum::<u64>();
        self.check_quota(Quota::Partitions, || client_usage() + additional)?;
        if self.limit(Quota::Partitions).is_none() && client_usage() + additional > PARTITIONS_WITHOUT_QUOTA {
            return Err(format!(
                "a client without a partition quota can have at most {PARTITIONS_WITHOUT_QUOTA} partitions. An admin \
                 can allow more with `tidelog quota set`"
            ));
        }
        self.check_fair_share(
            "partitions",
            Some(Quota::Partitions),
            client_usage,
            additional,
            [self.map.partition_count() as u64, PARTITIONS_MAX],
        )
    }

    fn check_quota(&self, quota: Quota, new_usage: impl FnOnce() -> u64) -> Result<(), String> {
        match self.limit(quota) {
            Some(limit) if new_usage() > limit => Err(quota.exceeded_message(limit)),
            _ => Ok(()),
        }
    }

    /// Checks that `additional` units are within the client's fair share. A quota replaces that share, but gives no
    /// access to the capacity that is reserved for admins and nodes.
    fn check_fair_share(
        &self,
        description: &str,
        quota: Option<Quota>,
        client_usage: impl Fn() -> u64,
        additional: u64,
        [total_usage, capacity]: [u64; 2],
    ) -> Result<(), String> {
        // Most requests would be fair even if this client owned everything in use, so its own usage rarely has to be
        // counted.
        let worst_case = FairShare {
            client_usage: total_usage + additional,
            total_usage: total_usage + additional,
            capacity: FairShare::unreserved(capacity),
        };
        let has_quota = || quota.is_some_and(|quota| self.limit(quota).is_some());
        let is_covered_by_quota = || has_quota() && worst_case.total_usage <= worst_case.capacity;
        let is_fair =
            || FairShare { client_usage: client_usage() + additional, ..worst_case }.allows_permanent_use();
        if additional == 0 || worst_case.allows_permanent_use() || is_covered_by_quota() || is_fair() {
            return Ok(());
        }
        Err(format!(
            "fair share exceeded: this client has {} {description} and requests {additional} more, but {total_usage} \
             of {capacity} are in use and the rest is reserved for other clients. Free some first",
            client_usage()
        ))
    }

    fn limit(&self, quota: Quota) -> Option<u64> {
        self.map.access().limit(self.client, quota)
    }

    fn own_logs(&self) -> impl Iterator<Item = &LogInfo> {
        self.map.logs().filter(|log| log.owner == self.client)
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
