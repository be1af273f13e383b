//! The appends of an owner: through the production `Writer`, and plain ones that a take-over must keep out.

use super::{NAMES, OwnerEvent, OwnerState, keeper, reader};
use crate::checkers::{AwaitedAppend, ensure};
use crate::payload::WRITERS_FROM;
use crate::platter::kind;
use std::collections::VecDeque;
use std::time::Duration;
use tidelog::Appended;
use tidelog_net::client::writes::WriterOptions;
use tidelog_net::client::{Error, Partition, Pending, RequestError, Writer};

/// The range of the number of batches that one writer sends.
const SENDS: (u64, u64) = (5, 60);
/// The most batches whose outcomes are not awaited yet.
const OPEN_MAX: usize = 12;

fn len(desk: &OwnerState) -> usize {
    desk.below(if desk.one_in(30) { 20 << 10 } else { 1 << 10 }) as usize
}

/// Makes one plain append.
pub(super) async fn append(desk: &OwnerState, partition: &Partition) {
    let (id, ident) = (partition.id().0, desk.ident(desk.id, desk.next_number()));
    let append = desk.check(move |checkers| Ok(AwaitedAppend::plain(id, ident, &checkers.history))).await;
    match partition.append(ident.batch(len(desk))).await {
        Ok(done) => {
            desk.check(move |checkers| {
                let (history, commits) = checkers.clients();
                history.acked(&append, &done, commits)
            })
            .await;
        }
        Err(error) => failed(desk, append, error).await,
    }
}

async fn failed(desk: &OwnerState, append: AwaitedAppend, error: Error) {
    keeper::failed(desk, append.partition, error.clone()).await;
    desk.check(move |checkers| checkers.failed(&append, &error)).await;
}

/// Opens a writer. A take-over must have a committed entry with its token, at the end that it reports.
async fn open(desk: &OwnerState, partition: &Partition, options: WriterOptions) -> Result<Writer, Error> {
    let (id, writer) = (partition.id().0, partition.writer_with(options).await?);
    let (Some(fence), end) = (writer.fence(), writer.end()) else { return Ok(writer) };
    desk.check(move |checkers| {
        let (catalog, commits) = checkers.logs();
        let found = commits.proves(id, |(kind, at, numbers)| {
            (kind, at, numbers[3]) == (kind::TAKE_OVER, end.0, fence.token)
        });
        ensure(44, found, || {
            format!("partition {id}: no committed entry at offset {end} takes over with {fence:?}")
        })?;
        catalog.took_over(id, fence.token)
    })
    .await;
    desk.count_event(OwnerEvent::TookOver);
    Ok(writer)
}

/// Sends a run of batches through one writer. Some come in bursts, so that the writer packs them.
pub(super) async fn write(desk: &OwnerState) {
    let Some(partition) = desk.partition() else { return };
    let id = partition.id().0;
    let newest =
        desk.check(move |checkers| Ok(checkers.commits_mut().state(id).and_then(|it| it.writer))).await;
    let options = match desk.below(6) {
        0 | 1 if newest.is_none() => WriterOptions::shared(),
        // Both owners may choose the same token, or one that is not higher.
        2 => WriterOptions::take_over_with(newest.unwrap_or(1) + desk.below(2)),
        _ => WriterOptions::take_over(),
    };
    let timeout = Duration::from_millis(desk.between((500, 5_000)));
    let options =
        options.timeout(timeout).entries_in_flight(desk.between((1, 4)) as usize).entry_bytes(64 << 10);
    let mut writer = match open(desk, &partition, options).await {
        Ok(writer) => writer,
        Err(error) => return keeper::failed(desk, id, error).await,
    };
    let (client, fence) = (WRITERS_FROM * desk.id + desk.next_number(), writer.fence());
    let mut open = VecDeque::new();
    for number in (1..=desk.between(SENDS)).take_while(|_| desk.acts.get()) {
        let ident = desk.ident(client, number);
        let plain = desk.check(move |checkers| Ok(AwaitedAppend::plain(id, ident, &checkers.history))).await;
        let expected =
            (open.is_empty() && (number > 1 || fence.is_some()) && desk.one_in(4)).then(|| writer.end_at());
        let sending = match expected {
            Some(end) => writer.send_expecting(end, ident.batch(len(desk))),
            None => writer.send(ident.batch(len(desk))),
        };
        let Ok(outcome) = sending.await else { break };
        open.push_back((AwaitedAppend { expected, fence, ..plain }, outcome));
        if desk.one_in(3) {
            desk.pause((0, 40)).await;
        }
        if open.len() == OPEN_MAX || desk.one_in(8) {
            judge(desk, &mut open).await;
        }
    }
    // The writer closes its session behind the sends that are still open.
    drop(writer);
    judge(desk, &mut open).await;
}

/// Awaits and checks the outcomes of a writer's batches. After the first failure, all later batches must fail too.
async fn judge(desk: &OwnerState, open: &mut VecDeque<(AwaitedAppend, Pending<Appended>)>) {
    let mut has_failed = false;
    while let Some((append, outcome)) = open.pop_front() {
        match outcome.await {
            Ok(Appended { offsets, .. }) => {
                desk.check(move |checkers| {
                    ensure(44, !has_failed, || {
                        format!("{append:?} succeeded after an earlier batch had failed")
                    })?;
                    let (history, commits) = checkers.clients();
                    history.written(&append, offsets, commits)
                })
                .await;
                desk.count_event(OwnerEvent::Written);
            }
            // The error describes the batch that failed first.
            Err(error) if has_failed => {
                if error.outcome() == tidelog::Outcome::NotDone {
                    desk.check(move |checkers| checkers.denied(&append, &error.to_string())).await;
                }
            }
            Err(error) => {
                has_failed = true;
                if matches!(error, Error::Refused(RequestError::TokenTooOld { .. })) {
                    desk.count_event(OwnerEvent::Fenced);
                }
                failed(desk, append, error).await;
            }
        }
    }
}

/// Takes over and reads every partition of the logs that exist.
pub(super) async fn prove(desk: &OwnerState) {
    for name in NAMES {
        let mut proven = 0;
        loop {
            match desk.client.cluster().open_log(name).await {
                Ok(log) => {
                    let Some(partition) = log.get_partition(proven) else { break };
                    if open(desk, &partition, WriterOptions::take_over()).await.is_ok() {
                        reader::read(desk, &partition).await;
                        proven += 1;
                        continue;
                    }
                }
                Err(Error::NoSuchLog { .. }) => break,
                Err(_) => {}
            }
            desk.pause((50, 100)).await;
        }
    }
}
