//! The compaction cycles that a log owner runs, with the requests that the Kafka gateway uses.
//!
//! The two owners compact the same logs, so their cycles overlap with each other, and with trims, cursors and changes
//! of the settings. A cycle ignores all of that, and leaves it to the leader to reject the cycle if it must.
//! An owner often abandons its cycle, and usually continues one that it finds.

use super::{OwnerEvent, OwnerState};
use crate::checkers::is_superseded;
use tidelog_net::ClientRequest;
use tidelog_net::client::{ConsistencyLevel, Error, Partition};
use tidelog_protocol::carried::{SetBuilder, StoredRecord};
use tidelog_protocol::{Bounds, Operation, Request, Write};
use tidelog_types::{Carried, Compaction, Cycle, Index, Offset, OffsetAndEpoch, Offsets, ReplicatedMs};

/// Runs a cycle on a random partition. A cycle that fails needs no check, because it must change nothing.
pub(super) async fn compact(owner: &OwnerState) {
    let Some(partition) = owner.pick_partition() else { return };
    if let Ok(true) = run_cycle(owner, &partition).await {
        owner.count_event(OwnerEvent::Compacted);
    }
}

/// Returns whether the cycle has ended successfully.
async fn run_cycle(owner: &OwnerState, partition: &Partition) -> Result<bool, Error> {
    let id = partition.id();
    let number = owner.random.borrow_mut().bits();
    let (set, open) = owner
        .check(move |checkers| {
            let commits = checkers.commits_mut();
            Ok((commits.state(id.0).and_then(|state| state.set), commits.ledger(id.0).open_cycle))
        })
        .await;
    let description = partition.describe().await?;
    let Bounds { start, recovery_epoch, .. } = description.bounds;
    let mut builder = match open.filter(|_| !owner.one_in(8)) {
        Some(open) => {
            let cycle = Cycle { number: open.number, end: Offset(open.end), ..Cycle::default() };
            let offsets = Offsets::new(Offset(open.covered_end), 0);
            let last = Carried {
                offsets,
                cycle,
                newest: ReplicatedMs(open.newest_ms),
                batch_bytes: 0,
                record_time: Default::default(),
            };
            SetBuilder::after(last, recovery_epoch, |_, _| None)
        }
        None => {
            SetBuilder::new(number, Offsets { start, end: description.bounds.end }, recovery_epoch, |_, _| {
                None
            })
        }
    };
    let end = builder.cycle().end;
    let mut from = builder.remaining().start.max(start);
    while from < end {
        let page = partition.read_page(from..end, ConsistencyLevel::Linearizable).await?;
        if page.next.offset <= from || page.bounds.recovery_epoch != recovery_epoch {
            return Ok(false);
        }
        for record in page.records.iter().filter(|record| !is_superseded(record.offset.0, end.0)) {
            let survivor = StoredRecord::native(record.offset, record.timestamp, &record.payload);
            builder.push(&survivor).expect("a native record can be carried");
            // Without these early ends, a set would never have more than one entry.
            if record.offset.next() == end || owner.one_in(16) {
                builder
                    .finish(record.offset.next(), record.timestamp)
                    .expect("a native record can be carried");
            }
        }
        for entries in builder.take_entries() {
            owner
                .client
                .request(ClientRequest::new(Request::Write(Write::Import { partition: id, entries })))
                .await?;
            if owner.one_in(8) {
                return Ok(false);
            }
        }
        from = page.next.offset;
    }
    let compaction = Compaction {
        cycle: builder.cycle().number,
        end: OffsetAndEpoch::new(end, recovery_epoch),
        replaces: Index(set.map_or(0, |set| set.last)),
        settings_version: description.settings_version,
        ..Compaction::default()
    };
    owner.client.request(ClientRequest::new(Request::operate(id, Operation::Compact(compaction)))).await?;
    Ok(true)
}
