//! Measures the cost of a proposal in the consensus (Raft) state machine, from admission to commit. A `Replica`
//! performs no I/O, but requests it through `Effects`, so no disk or network is involved.
//!
//! `cargo bench -p tidelog-runner --bench propose`

#![allow(missing_docs)] // criterion's macros generate an undocumented public function

use core::time::Duration;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use tidelog_consensus::{Config, Configuration, Effects, Proposal, Replica, RestoredState};
use tidelog_types::{BatchHead, Clock, NodeId, PartitionId, Ticket, WallMs};

/// Returns a replica that is the only voter and the leader of its partition, with its effects and its clock.
fn leader() -> (Replica, Effects, Clock) {
    let config = Config {
        node: NodeId(1),
        partition: PartitionId(0),
        configuration: Configuration::new(vec![NodeId(1)]),
        election_timeout: Duration::from_millis(500),
        stall_timeout: Duration::from_millis(1000),
        heartbeat: Duration::from_millis(50),
        in_flight_messages_max: 64,
        in_flight_bytes_max: 64 << 20,
        uncommitted_entries_max: 1 << 20,
        uncommitted_bytes_max: 1 << 40,
        session_expiry: core::time::Duration::from_secs(3600),
        retained_fences_max: 1024,
        seed: 1,
    };
    let mut clock = Clock { wall: WallMs(1_700_000_000_000), ..Clock::default() };
    let mut replica = Replica::new(config, RestoredState::new(), clock);
    let mut effects = Effects::default();
    // Advance the clock from deadline to deadline, until the replica has elected itself and its high-water mark has
    // reached the end of its log.
    while !(replica.is_leader() && replica.watermarks().high_water == replica.log().last().index) {
        clock.now = replica
            .deadline_before(tidelog_types::Monotonic(u64::MAX))
            .max(clock.now.after(Duration::from_millis(1)));
        replica.tick(clock, &mut effects);
        complete_writes(&mut replica, &mut effects, clock);
    }
    (replica, effects, clock)
}

/// Reports all requested writes as durable, and discards the other effects.
fn complete_writes(replica: &mut Replica, effects: &mut Effects, clock: Clock) {
    while let Some(ticket) = last_ticket(effects) {
        effects.log_ops.clear();
        replica.on_durable(clock, ticket, effects);
    }
    effects.send_when_durable.clear();
    effects.send_now.clear();
    effects.committed = None;
}

/// Returns the ticket of the last requested log write. Reporting it as durable covers all earlier writes too.
fn last_ticket(effects: &Effects) -> Option<Ticket> {
    effects.log_ops.last().map(|op| op.ticket)
}

fn propose(c: &mut Criterion) {
    const PROPOSALS_PER_WRITE: u64 = 256;
    let (mut replica, mut effects, clock) = leader();
    let proposal = Proposal::Append {
        batch: BatchHead::ONE,
        session: None,
        fence: None,
        expected_end: None,
        record_bytes: 1088, // a payload of 1 KiB and the record header
        payload_crc: 0,
    };
    let mut group = c.benchmark_group("propose");
    group.throughput(Throughput::Elements(PROPOSALS_PER_WRITE));
    group.bench_function("a batch of 256, then durable", |b| {
        b.iter(|| {
            for _ in 0..PROPOSALS_PER_WRITE {
                replica
                    .propose(clock, proposal, &mut effects)
                    .expect("a leader with no uncommitted entries admits proposals");
            }
            complete_writes(&mut replica, &mut effects, clock);
        });
    });
    group.finish();
}

criterion_group!(benches, propose);
criterion_main!(benches);
