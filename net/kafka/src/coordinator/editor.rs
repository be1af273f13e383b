//! Changes a consumer group from outside its coordinator, as `tidelog group seek` and `tidelog group delete` do.
//!
//! The editor takes the coordinator's place for one append. It acquires the partition's exclusive writer, reads the
//! groups, and appends only if the log still ends where it ended before that read. The coordinator's appends have the
//! same condition, so it cannot store or confirm anything that is based on the older state, and loads the groups again.
//! The section "Changes by an operator" of `docs/internals/design/kafka.md` has the full argument.

use super::records::{Commit, GroupRecord, StoredGroup, read_groups};
use tidelog_metadata::LogInfo;
use tidelog_node::{Batch, Error, Fence, Offset, Partition, Pending, RequestError};
use tidelog_protocol::{Operation, Reply, Request};
use tidelog_types::{AppendOptions, SessionKey};

/// How often an edit is attempted while the coordinator keeps writing to the partition.
const ATTEMPTS_MAX: u128 = 8;

/// A change to a group without members. It is stored atomically.
#[derive(Clone, Debug, Default)]
pub struct GroupEdit(Vec<GroupRecord>);

/// The reason why an edit was not stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EditRejection {
    /// The group does not exist.
    NotFound,
    /// The group has this many members.
    HasMembers(usize),
    /// The coordinator has written to the partition during every attempt.
    Contended,
}

impl GroupEdit {
    /// Returns the edit that deletes a group with all its offsets.
    pub fn deletion() -> GroupEdit {
        GroupEdit(vec![GroupRecord::Deleted])
    }

    /// Sets the committed offset of one partition of `log`.
    pub fn set_offset(&mut self, log: &LogInfo, number: u32, offset: Offset) {
        let commit = Commit {
            topic: log.topic_id(),
            log: log.id,
            offset: offset.0.cast_signed(),
            leader_epoch: -1,
            metadata: String::new(),
            // A load lowers this to the timestamp of the entry, so the editor's clock plays no part.
            time_ms: u64::MAX,
        };
        self.0.push(GroupRecord::Offset((log.name.clone(), number.cast_signed()), Some(commit)));
    }

    /// Checks that a group may be edited.
    ///
    /// # Errors
    /// If the group does not exist, or has members.
    pub fn check(group: Option<&StoredGroup>) -> Result<(), EditRejection> {
        match group.ok_or(EditRejection::NotFound)?.members().len() {
            0 => Ok(()),
            count => Err(EditRejection::HasMembers(count)),
        }
    }

    /// Applies the edit to `group`, which `partition` of `__consumer_offsets` stores. `key` must be random.
    ///
    /// # Errors
    /// If a request fails. The edit may then have been stored if the error's outcome is unknown.
    pub fn apply(
        &self,
        partition: &Partition,
        group: &str,
        key: SessionKey,
    ) -> Pending<Result<(), EditRejection>> {
        let batch = Batch::from_iter(self.0.iter().map(|record| record.encode(group)));
        let partition = partition.clone();
        let group = group.to_owned();
        Pending::from_future(async move {
            for number in 0..ATTEMPTS_MAX {
                match attempt(&partition, &group, SessionKey(key.0 ^ number), batch.clone()).await {
                    // The coordinator has appended, acquired the writer or trimmed the log in the meantime.
                    Err(Error::Rejected(
                        RequestError::Mismatch { .. }
                        | RequestError::TokenTooOld { .. }
                        | RequestError::Truncated { .. },
                    )) => {}
                    result => return result,
                }
            }
            Ok(Err(EditRejection::Contended))
        })
    }
}

async fn attempt(
    partition: &Partition,
    group: &str,
    key: SessionKey,
    batch: Batch,
) -> Result<Result<(), EditRejection>, Error> {
    // This first check only spares the coordinator from being fenced in vain.
    if let Err(rejection) = GroupEdit::check(read_groups(partition).await?.get(group)) {
        return Ok(Err(rejection));
    }
    let fence = acquire_writer(partition, key).await?;
    let end = partition.describe().await?.bounds.end;
    if let Err(rejection) = GroupEdit::check(read_groups(partition).await?.get(group)) {
        return Ok(Err(rejection));
    }
    partition.append_with(AppendOptions::new().fence(fence).expect(end), batch).await.map(|_| Ok(()))
}

/// Acquires the exclusive writer of a partition, which fences its previous holder.
pub(super) fn acquire_writer(partition: &Partition, key: SessionKey) -> Pending<Fence> {
    let operation = Operation::AcquireWriter { key, token: None, window: 1 };
    partition.request(Request::operate(partition.id(), operation), |reply| {
        let Reply::WriterAcquired(acquired) = reply else { return Err(Error::unexpected_reply()) };
        Ok(Fence::writer(acquired.token))
    })
}
