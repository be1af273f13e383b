//! The appends of a log owner: batches sent through the production `Writer`, and non-idempotent appends without a
//! fencing token, which must be rejected once a writer has been acquired.

use super::{LOG_NAMES, OwnerEvent, OwnerState, reader};
use crate::checkers::{AwaitedAppend, ensure};
use crate::payload::FIRST_WRITER_ID;
use crate::wal_reader::kind;
use std::collections::VecDeque;
use std::time::Duration;
use tidelog::Appended;
use tidelog_net::client::writes::WriterOptions;
use tidelog_net::client::{Error, Partition, Pending, RequestError, Writer};

/// The range of the number of batches that one writer sends.
const BATCHES_PER_WRITER: (u64, u64) = (5, 60);
/// The range of the number of appends in a burst.
const BURST_APPENDS: (u64, u64) = (2, 40);
/// The maximum number of batches whose outcomes have not been awaited yet.
const IN_FLIGHT_MAX: usize = 12;

fn random_payload_len(owner: &OwnerState) -> usize {
    owner.below(if owner.one_in(30) { 20 << 10 } else { 1 << 10 }) as usize
}

/// Performs and checks one non-idempotent append.
pub(super) async fn append(owner: &OwnerState, partition: &Partition) {
    let append = new_append(owner, partition).await;
    let outcome = partition.append(append.append_id.batch(random_payload_len(owner))).await;
    check_append(owner, append, outcome).await;
}

/// Sends many non-idempotent appends of one small record at once, so that the client coalesces them and the leader packs
/// them into shared entries.
pub(super) async fn append_burst(owner: &OwnerState, partition: &Partition) {
    let mut appends = Vec::new();
    for _ in 0..owner.between(BURST_APPENDS) {
        appends.push(new_append(owner, partition).await);
    }
    let record_bytes_max = 64 << owner.below(7);
    let outcomes = appends
        .iter()
        .map(|append| partition.append(append.append_id.payload(owner.below(record_bytes_max) as usize)));
    let outcomes = futures_util::future::join_all(outcomes).await;
    for (append, outcome) in appends.into_iter().zip(outcomes) {
        check_append(owner, append, outcome).await;
    }
}

async fn new_append(owner: &OwnerState, partition: &Partition) -> AwaitedAppend {
    let id = partition.id().0;
    let append_id = owner.new_append_id(owner.id, owner.next_number());
    owner.check(move |checkers| Ok(AwaitedAppend::non_idempotent(id, append_id, &checkers.history))).await
}

async fn check_append(owner: &OwnerState, append: AwaitedAppend, outcome: Result<Appended, Error>) {
    match outcome {
        Ok(appended) => {
            owner
                .check(move |checkers| {
                    let (history, commits) = checkers.history_and_commits();
                    history.check_append(&append, &appended, commits)
                })
                .await;
        }
        Err(error) => check_append_error(owner, append, error).await,
    }
}

async fn check_append_error(owner: &OwnerState, append: AwaitedAppend, error: Error) {
    owner.check_error(append.partition, error.clone()).await;
    owner.check(move |checkers| checkers.check_append_error(&append, &error)).await;
}

/// Opens a writer. If that acquires the partition's writer, an entry with the new fencing token must be committed at
/// the end offset that the writer reports.
async fn open_writer(
    owner: &OwnerState,
    partition: &Partition,
    options: WriterOptions,
) -> Result<Writer, Error> {
    let id = partition.id().0;
    let writer = partition.writer_with(options).await?;
    let (Some(fence), end) = (writer.fence(), writer.end()) else { return Ok(writer) };
    owner
        .check(move |checkers| {
            let (catalog, commits) = checkers.catalog_and_commits();
            // In the entry that acquires the writer, word 3 is the writer's fencing token.
            let is_committed = commits.has_evidence(id, |(kind, offset, words)| {
                (kind, offset, words[3]) == (kind::ACQUIRE_WRITER, end.0, fence.token)
            });
            ensure(44, is_committed, || {
                format!(
                    "partition {id}: no committed entry at offset {end} acquires the writer with {fence:?}"
                )
            })?;
            catalog.check_writer_acquired(id, fence.token)
        })
        .await;
    owner.count_event(OwnerEvent::WriterAcquired);
    Ok(writer)
}

/// Sends a series of batches through one writer. Some are sent in bursts, so that the writer packs them into one entry.
pub(super) async fn write(owner: &OwnerState) {
    let Some(partition) = owner.pick_partition() else { return };
    let id = partition.id().0;
    let current_token = owner
        .check(move |checkers| Ok(checkers.commits_mut().state(id).and_then(|state| state.writer)))
        .await;
    let options = match owner.below(6) {
        0 | 1 if current_token.is_none() => WriterOptions::shared(),
        // Both owners may choose the same token, or a token that is not higher than the current one.
        2 => WriterOptions::exclusive_with_token(current_token.unwrap_or(1) + owner.below(2)),
        _ => WriterOptions::exclusive(),
    };
    let timeout = Duration::from_millis(owner.between((500, 5_000)));
    let options =
        options.timeout(timeout).entries_in_flight(owner.between((1, 4)) as usize).entry_bytes(32 << 10);
    let writer = match open_writer(owner, &partition, options).await {
        Ok(writer) => writer,
        Err(error) => return owner.check_error(id, error).await,
    };
    let client = FIRST_WRITER_ID * owner.id + owner.next_number();
    let fence = writer.fence();
    let mut in_flight = VecDeque::new();
    for number in (1..=owner.between(BATCHES_PER_WRITER)).take_while(|_| owner.may_operate.get()) {
        let append_id = owner.new_append_id(client, number);
        let base_append = owner
            .check(move |checkers| Ok(AwaitedAppend::non_idempotent(id, append_id, &checkers.history)))
            .await;
        let expected = (in_flight.is_empty() && (number > 1 || fence.is_some()) && owner.one_in(4))
            .then(|| writer.end_at());
        let send_future = match expected {
            Some(end) => writer.send_expecting(end, append_id.batch(random_payload_len(owner))),
            None => writer.send(append_id.batch(random_payload_len(owner))),
        };
        let Ok(outcome) = send_future.await else { break };
        in_flight.push_back((AwaitedAppend { expected, fence, ..base_append }, outcome));
        if owner.one_in(3) {
            owner.sleep((0, 40)).await;
        }
        if in_flight.len() == IN_FLIGHT_MAX || owner.one_in(8) {
            check_outcomes(owner, &mut in_flight).await;
        }
    }
    // The writer closes its session after the sends that are still in flight.
    drop(writer);
    check_outcomes(owner, &mut in_flight).await;
}

/// Awaits and checks the outcomes of a writer's batches. After the first failure, all later batches must fail too.
async fn check_outcomes(owner: &OwnerState, in_flight: &mut VecDeque<(AwaitedAppend, Pending<Appended>)>) {
    let mut has_failed = false;
    while let Some((append, outcome)) = in_flight.pop_front() {
        match outcome.await {
            Ok(appended) => {
                owner
                    .check(move |checkers| {
                        ensure(44, !has_failed, || {
                            format!("{append:?} succeeded after an earlier batch had failed")
                        })?;
                        let (history, commits) = checkers.history_and_commits();
                        history.check_writer_batch(&append, &appended, commits)
                    })
                    .await;
                owner.count_event(OwnerEvent::Written);
            }
            // The reason in this error belongs to the batch that failed first, so only its outcome is checked.
            Err(error) if has_failed => {
                if error.outcome() == tidelog::Outcome::NotDone {
                    owner
                        .check(move |checkers| checkers.record_not_appended(&append, &error.to_string()))
                        .await;
                }
            }
            Err(error) => {
                has_failed = true;
                if matches!(error, Error::Rejected(RequestError::TokenTooOld { .. })) {
                    owner.count_event(OwnerEvent::Fenced);
                }
                check_append_error(owner, append, error).await;
            }
        }
    }
}

/// Verifies that every partition of the existing logs is usable, by acquiring its writer and reading from it.
pub(super) async fn verify_partitions(owner: &OwnerState) {
    for name in LOG_NAMES {
        let mut partition_number = 0;
        loop {
            match owner.client.cluster().open_log(name).await {
                Ok(log) => {
                    let Some(partition) = log.get_partition(partition_number) else { break };
                    if open_writer(owner, &partition, WriterOptions::exclusive()).await.is_ok() {
                        reader::read(owner, &partition).await;
                        partition_number += 1;
                        continue;
                    }
                }
                Err(Error::NoSuchLog { .. }) => break,
                Err(_) => {}
            }
            owner.sleep((50, 100)).await;
        }
    }
}
