//! The compaction cycles that a log owner runs, with the requests that the Kafka gateway uses.
//!
//! The two owners compact the same logs, so their cycles overlap with each other, and with trims, cursors and changes
//! of the settings. A cycle ignores all of that, and leaves it to the leader to reject the cycle if it must.

use super::{OwnerEvent, OwnerState};
use crate::checkers::is_superseded;
use tidelog_net::ClientRequest;
use tidelog_net::client::{ConsistencyLevel, Error, Partition};
use tidelog_protocol::carried::{SetBuilder, StoredRecord};
use tidelog_protocol::{Operation, Request, Write};
use tidelog_types::{Compaction, Index, OffsetAndEpoch};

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
    let cycle = owner.random.borrow_mut().bits();
    let set =
        owner.check(move |checkers| Ok(checkers.commits_mut().state(id.0).and_then(|state| state.set))).await;
    let description = partition.describe().await?;
    let start = description.bounds.start;
    let end = description.bounds.end;
    let mut builder = SetBuilder::new(cycle, start);
    let mut from = start;
    while from < end {
        let page = partition.read_page(from..end, ConsistencyLevel::Linearizable).await?;
        if page.next.offset <= from || page.bounds.recovery_epoch != description.bounds.recovery_epoch {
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
        }
        from = page.next.offset;
    }
    let compaction = Compaction {
        cycle,
        end: OffsetAndEpoch::new(end, description.bounds.recovery_epoch),
        replaces: Index(set.map_or(0, |set| set.last)),
        settings_version: description.settings_version,
        ..Compaction::default()
    };
    owner.client.request(ClientRequest::new(Request::operate(id, Operation::Compact(compaction)))).await?;
    Ok(true)
}
