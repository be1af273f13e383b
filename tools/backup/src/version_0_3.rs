//! Reads the backups that version 0.3 wrote, and converts them to the current form. They are the only way from that
//! version to this one.
//!
//! The types in this module are frozen copies of that version's formats. They consist of primitive types only, so that
//! no change elsewhere can alter how they are decoded. If a current type changes, change the conversion, and never the
//! copy. The names of files and the log entries in them need no conversion, because their formats are still the same.
//!
//! This version never adds a backup to a destination of 0.3 and never prunes one, because a cluster of 0.3 may still be
//! using it, and could not read the new entries.

use crate::entry::{Entry, PruneEntry};
use crate::file::{BackupFile, Fingerprint};
use crate::manifest::{
    BackupKind, Manifest, SavedCore, SavedLog, SavedPartition, SavedSet, SavedState, SavedUsers,
};
use crate::{Error, Store};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU64, NonZeroU128};
use std::ops::RangeInclusive;
use std::time::Duration;
use tidelog_metadata::{Account, DecoyKey, Grant, PermissionKind, Quota, ScramMechanism, Verifier};
use tidelog_protocol::{Bounds, Cursor};
use tidelog_types::{Fence, LogSettings, Offset, PrincipalId, RecoveryEpoch, ReplicatedMs, Suspended};

/// The formats of the entries that version 0.3 wrote. It chose 3 for a backup with users or a compacted log, and 2 for
/// all other entries. Version 0.2 wrote format 2 as well, so its backups cannot be told apart, and are read too.
pub(crate) const FORMATS: RangeInclusive<u32> = 2..=3;

/// Decodes the second line of an entry. Returns `None` if it is neither a manifest nor a prune.
pub(crate) fn decode_entry(body: &[u8]) -> Option<Entry> {
    match serde_json::from_slice::<OldManifest>(body) {
        Ok(manifest) => manifest.convert().map(Entry::Backup),
        Err(_) => serde_json::from_slice::<OldPrune>(body).ok().map(|prune| Entry::Prune(prune.convert())),
    }
}

/// Decodes the file with the metadata keys and the accounts. The users follow only if there are any.
pub(crate) fn decode_core(content: &[u8]) -> Option<SavedCore> {
    let (core, rest) = postcard::take_from_bytes::<OldCore>(content).ok()?;
    let users = if rest.is_empty() { OldUsers::default() } else { postcard::from_bytes(rest).ok()? };
    let keys = core.keys.into_iter().map(|(key, (value, owner))| (key, (value, PrincipalId(owner))));
    Some(SavedCore {
        keys: keys.collect(),
        accounts: core.accounts.into_iter().map(OldAccount::convert).collect::<Option<_>>()?,
        users: users.convert(),
    })
}

/// Returns the error for a backup whose format is below [`FORMATS`].
pub(crate) fn too_old_error(store: &Store, number: u64) -> Error {
    Error::Rejected(format!(
        "backup {number} in {} was written by Tidelog 0.1, which is too old for this version. Restore it with \
         version 0.3, and take a new backup of that cluster",
        store.destination()
    ))
}

/// Returns the error for an attempt to add a backup to a destination of version 0.3, or to prune it.
pub(crate) fn read_only_error(store: &Store) -> Error {
    Error::Rejected(format!(
        "{} contains backups of Tidelog 0.3 or earlier, which this version does not add to or prune. Nothing was \
         changed. Back up to a new destination, and delete this one when you no longer need it",
        store.destination()
    ))
}

#[derive(Deserialize)]
struct OldPrune {
    number: u64,
    cluster: String,
    kept: BTreeSet<u64>,
    condemned: BTreeSet<u64>,
}

impl OldPrune {
    fn convert(self) -> PruneEntry {
        PruneEntry { number: self.number, cluster: self.cluster, kept: self.kept, condemned: self.condemned }
    }
}

#[derive(Deserialize)]
struct OldManifest {
    number: u64,
    after_prune: u64,
    kind: String,
    cluster: String,
    cluster_name: String,
    began_ms: u64,
    fixed_ms: u64,
    recipients: Vec<String>,
    era: u64,
    keys: String,
    logs: Vec<OldLog>,
}

impl OldManifest {
    fn convert(self) -> Option<Manifest> {
        let kind = match &*self.kind {
            "complete" => BackupKind::Complete,
            "partial" => BackupKind::Partial,
            "stale" => BackupKind::Stale,
            _ => return None,
        };
        Some(Manifest {
            number: self.number,
            after_prune: self.after_prune,
            kind,
            cluster: self.cluster,
            cluster_name: self.cluster_name,
            began_ms: self.began_ms,
            metadata_read_ms: self.fixed_ms,
            recipients: self.recipients,
            recovery_epoch: RecoveryEpoch(self.era),
            keys: BackupFile(self.keys),
            logs: self.logs.into_iter().map(OldLog::convert).collect::<Option<_>>()?,
            is_version_0_3: true,
        })
    }
}

#[derive(Deserialize)]
struct OldLog {
    name: String,
    owner: u32,
    replicas: u32,
    settings: OldSettings,
    #[serde(default)]
    properties: BTreeMap<String, String>,
    partitions: Vec<OldPartition>,
}

impl OldLog {
    fn convert(self) -> Option<SavedLog> {
        Some(SavedLog {
            name: self.name,
            owner: PrincipalId(self.owner),
            replicas: self.replicas,
            settings: self.settings.convert()?,
            properties: unpack_properties(self.properties),
            partitions: self.partitions.into_iter().map(OldPartition::convert).collect::<Option<_>>()?,
        })
    }
}

/// Gives each Kafka topic config its own property. If a topic had many configs, version 0.3 packed those without an effect
/// into one property, as `name=value;name=value`. A separate property of the same name takes precedence.
fn unpack_properties(mut properties: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let packed = properties.remove("other.configs").unwrap_or_default();
    for (name, value) in packed.split(';').filter_map(|config| config.split_once('=')) {
        properties.entry(name.into()).or_insert_with(|| value.into());
    }
    // This had no effect in 0.3. Now it would ask for a bucket, and a compacted log could not be created with it.
    properties.remove("remote.storage.enable");
    properties
}

#[derive(Deserialize)]
struct OldSettings {
    retention_age_ms: Option<NonZeroU64>,
    retention_bytes: Option<NonZeroU64>,
    quota_bytes: Option<NonZeroU64>,
    record_bytes_max: u32,
    require_fence: bool,
    suspended: String,
    /// Missing from the manifests of version 0.2, on which a point-in-time restore may be based.
    #[serde(default)]
    until_snapshotted: bool,
}

impl OldSettings {
    fn convert(self) -> Option<LogSettings> {
        let suspended = match &*self.suspended {
            "nothing" => Suspended::Nothing,
            "retention" => Suspended::Retention,
            "everything" => Suspended::Everything,
            _ => return None,
        };
        Some(LogSettings {
            retention_age_ms: self.retention_age_ms,
            retention_bytes: self.retention_bytes,
            quota_bytes: self.quota_bytes,
            record_bytes_max: self.record_bytes_max,
            require_fence: self.require_fence,
            suspended,
            until_snapshotted: self.until_snapshotted,
        })
    }
}

#[derive(Deserialize)]
struct OldPartition {
    dir: String,
    bounds: OldBounds,
    carried: Option<OldSet>,
    last: u64,
    chain_bytes: u64,
    tokens: Vec<OldFence>,
    cursors: Vec<OldCursor>,
    #[serde(default)]
    cursor_tokens: BTreeMap<String, u64>,
    state: Option<OldState>,
    #[serde(default)]
    lost: bool,
}

impl OldPartition {
    fn convert(self) -> Option<SavedPartition> {
        let cursor_tokens =
            self.cursor_tokens.into_iter().map(|(name, token)| Some((name.parse().ok()?, token)));
        Some(SavedPartition {
            dir: self.dir,
            bounds: self.bounds.convert(),
            carried: self.carried.map(OldSet::convert),
            last: Fingerprint(self.last),
            chain_bytes: self.chain_bytes,
            tokens: self.tokens.into_iter().map(OldFence::convert).collect(),
            cursors: self.cursors.into_iter().map(OldCursor::convert).collect::<Option<_>>()?,
            cursor_tokens: cursor_tokens.collect::<Option<_>>()?,
            state: self.state.map(OldState::convert),
            lost: self.lost,
        })
    }
}

#[derive(Deserialize)]
struct OldBounds {
    start: u64,
    end: u64,
    era: u64,
    sealed: bool,
}

impl OldBounds {
    fn convert(self) -> Bounds {
        Bounds {
            start: Offset(self.start),
            end: Offset(self.end),
            recovery_epoch: RecoveryEpoch(self.era),
            sealed: self.sealed,
        }
    }
}

#[derive(Deserialize)]
struct OldSet {
    start: u64,
    round: u64,
    oldest_tombstone: u64,
    files: Vec<String>,
}

impl OldSet {
    fn convert(self) -> SavedSet {
        SavedSet {
            start: Offset(self.start),
            cycle: self.round,
            oldest_tombstone: ReplicatedMs(self.oldest_tombstone),
            files: self.files.into_iter().map(BackupFile).collect(),
        }
    }
}

#[derive(Deserialize)]
struct OldFence {
    resource: NonZeroU128,
    token: u64,
}

impl OldFence {
    fn convert(self) -> Fence {
        Fence { resource: self.resource.into(), token: self.token }
    }
}

#[derive(Deserialize)]
struct OldCursor {
    name: String,
    offset: u64,
    bytes: u64,
    expires_in: Option<Duration>,
}

impl OldCursor {
    fn convert(self) -> Option<Cursor> {
        Some(Cursor {
            name: self.name.parse().ok()?,
            offset: Offset(self.offset),
            bytes: self.bytes,
            expires_in: self.expires_in,
        })
    }
}

#[derive(Deserialize)]
struct OldState {
    end: u64,
    pieces: Vec<String>,
}

impl OldState {
    fn convert(self) -> SavedState {
        SavedState { end: Offset(self.end), chunks: self.pieces.into_iter().map(BackupFile).collect() }
    }
}

// The remaining types are encoded with postcard, so the order of their fields and variants is part of the format.

#[derive(Deserialize)]
struct OldCore {
    /// The value and the owner of each metadata key.
    keys: BTreeMap<Vec<u8>, (Vec<u8>, u32)>,
    accounts: Vec<OldAccount>,
}

#[derive(Deserialize)]
struct OldAccount {
    name: String,
    revoked: bool,
    grants: Vec<OldGrant>,
    quotas: Vec<(OldQuota, u64)>,
}

impl OldAccount {
    fn convert(self) -> Option<Account> {
        let mut account = Account::default();
        account.name = self.name;
        account.revoked = self.revoked;
        account.grants = self.grants.into_iter().map(OldGrant::convert).collect::<Option<_>>()?;
        account.quotas = self.quotas.into_iter().map(|(quota, limit)| (quota.convert(), limit)).collect();
        Some(account)
    }
}

#[derive(Deserialize)]
struct OldGrant {
    /// The number of the permission, plus [`Self::EXACT_BIT`].
    code: u8,
    name: String,
}

impl OldGrant {
    /// Set if the name must match exactly, rather than as a prefix.
    const EXACT_BIT: u8 = 64;

    fn convert(self) -> Option<Grant> {
        let permission = match self.code & !OldGrant::EXACT_BIT {
            0 => PermissionKind::ReadLogs,
            1 => PermissionKind::AppendLogs,
            2 => PermissionKind::OwnLogs,
            3 => PermissionKind::ReadKeys,
            4 => PermissionKind::WriteKeys,
            5 => PermissionKind::ReadResources,
            6 => PermissionKind::WriteResources,
            7 => PermissionKind::Observe,
            8 => PermissionKind::Admin,
            _ => return None,
        };
        Some(Grant { permission, name: self.name, is_exact: self.code & OldGrant::EXACT_BIT != 0 })
    }
}

#[derive(Deserialize)]
enum OldQuota {
    Connections,
    BytesPerSecond,
    Logs,
    Partitions,
    Sessions,
    Keys,
    Leases,
}

impl OldQuota {
    fn convert(self) -> Quota {
        match self {
            OldQuota::Connections => Quota::Connections,
            OldQuota::BytesPerSecond => Quota::BytesPerSecond,
            OldQuota::Logs => Quota::Logs,
            OldQuota::Partitions => Quota::Partitions,
            OldQuota::Sessions => Quota::Sessions,
            OldQuota::Keys => Quota::Keys,
            OldQuota::Leases => Quota::Leases,
        }
    }
}

#[derive(Default, Deserialize)]
struct OldUsers {
    decoy_key: [u8; 32],
    verifiers: BTreeMap<String, Vec<OldVerifier>>,
}

impl OldUsers {
    fn convert(self) -> SavedUsers {
        let verifiers = self
            .verifiers
            .into_iter()
            .map(|(name, verifiers)| (name, verifiers.into_iter().map(OldVerifier::convert).collect()));
        SavedUsers { decoy_key: DecoyKey(self.decoy_key), verifiers: verifiers.collect() }
    }
}

#[derive(Deserialize)]
struct OldVerifier {
    mechanism: OldMechanism,
    iterations: u32,
    salt: Vec<u8>,
    stored_key: Vec<u8>,
    server_key: Vec<u8>,
}

#[derive(Deserialize)]
enum OldMechanism {
    Sha256,
    Sha512,
}

impl OldVerifier {
    fn convert(self) -> Verifier {
        let mechanism = match self.mechanism {
            OldMechanism::Sha256 => ScramMechanism::Sha256,
            OldMechanism::Sha512 => ScramMechanism::Sha512,
        };
        Verifier {
            mechanism,
            iterations: self.iterations,
            salt: self.salt,
            stored_key: self.stored_key,
            server_key: self.server_key,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_topic_configs_become_properties() {
        let properties = |pairs: &[(&str, &str)]| {
            BTreeMap::from_iter(pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())))
        };
        let packed = properties(&[
            ("flush.ms", "7"),
            ("other.configs", "flush.ms=5;preallocate=true;remote.storage.enable=true"),
        ]);
        assert_eq!(unpack_properties(packed), properties(&[("flush.ms", "7"), ("preallocate", "true")]));
    }

    /// The recorded backups have only some of the permissions and quotas, so this test covers the others.
    #[test]
    fn all_permissions_and_quotas_are_converted() {
        let grants = (0..9).flat_map(|code| [code | 64, 1, b'a']);
        let quotas = (0..7).flat_map(|code| [code, 10 + code]);
        // No keys, and one account named "c" that is not revoked.
        let content =
            Vec::from_iter([0, 1, 1, b'c', 0, 9].into_iter().chain(grants).chain([7]).chain(quotas));
        let account = decode_core(&content).unwrap().accounts.remove(0);
        let permissions = [
            PermissionKind::ReadLogs,
            PermissionKind::AppendLogs,
            PermissionKind::OwnLogs,
            PermissionKind::ReadKeys,
            PermissionKind::WriteKeys,
            PermissionKind::ReadResources,
            PermissionKind::WriteResources,
            PermissionKind::Observe,
            PermissionKind::Admin,
        ];
        assert_eq!(account.grants, permissions.map(|permission| Grant::exact(permission, "a")).into());
        let quotas = [
            Quota::Connections,
            Quota::BytesPerSecond,
            Quota::Logs,
            Quota::Partitions,
            Quota::Sessions,
            Quota::Keys,
            Quota::Leases,
        ];
        assert_eq!(account.quotas, quotas.into_iter().zip(10..).collect());
    }
}
