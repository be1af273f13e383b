//! A randomized test that runs producers and a consumer group through power losses, network partitions and leadership
//! transfers. `TIDELOG_TEST_ROUNDS` multiplies the number of seeds.

use crate::harness::*;
use futures_util::future::{join, join_all, select};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use tidelog::NodeId;

/// Returns the factor by which `TIDELOG_TEST_ROUNDS` lengthens the randomized tests. The default is 1.
pub(crate) fn rounds() -> u64 {
    std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |it| it.parse().unwrap())
}

pub(crate) struct Random(Xoshiro256PlusPlus);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(Xoshiro256PlusPlus::seed_from_u64(seed))
    }
    /// Returns a random number in `0..bound`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0.next_u32() as usize % bound
    }
}

/// The state that the test's clients share: what they have produced, consumed and committed.
#[derive(Default)]
struct History {
    /// The values that the producers got acknowledgements for, by offset.
    acknowledged: RefCell<BTreeMap<i64, String>>,
    /// The values that the consumers have fetched, by offset.
    consumed: RefCell<BTreeMap<i64, String>>,
    /// The highest offset that the consumer group has committed.
    committed_offset: Cell<i64>,
    active_producers: Cell<usize>,
    should_stop: Cell<bool>,
}

/// Runs an idempotent producer that keeps five batches in flight, and resends all five after any failure.
async fn produce(net: &Network, history: &History, producer: i64) {
    // There is no broker 0, so the first attempt fails and the producer looks up the leader.
    let mut connection = net.connect(0);
    let mut next_sequence = 0;
    let mut last_offset = -1;
    while !history.should_stop.get() {
        let values = Vec::from_iter(
            (next_sequence..next_sequence + 5).map(|sequence| format!("{producer}/{sequence}")),
        );
        let mut offsets = Vec::new();
        while offsets.len() < 5 {
            offsets.clear();
            (next_sequence..).zip(&values).for_each(|(sequence, value)| {
                let epoch = 0;
                connection.send(&produce_request(batch((producer, epoch, sequence), &[value])))
            });
            for _ in 0..5 {
                match connection.receive::<produce::Request>().await.map(produce_result) {
                    Some(Ok(offset)) => offsets.push(offset),
                    None | Some(Err(Code::NOT_LEADER | Code::REQUEST_TIMED_OUT)) => {}
                    Some(Err(code)) => panic!("unexpected produce error {code:?}"),
                }
            }
            if offsets.len() < 5 {
                connection = net.connect(net.leader().await);
            }
        }
        // Offsets must increase strictly in the order in which the batches were produced.
        assert!(offsets.iter().all(|offset| std::mem::replace(&mut last_offset, *offset) < *offset));
        history.acknowledged.borrow_mut().extend(offsets.into_iter().zip(values));
        next_sequence += 5;
        net.pause().await;
    }
    history.active_producers.update(|it| it - 1);
}

/// Runs a group member for one generation of the group. Only the member that is the group's leader consumes. Returns
/// `None` on any error, after which the caller rejoins the group.
async fn consume(net: &Network, history: &History, member_id: &mut String) -> Option<()> {
    let coordinator = &mut net.connect(net.coordinator().await);
    let join_response = coordinator.call(&join_request(member_id, None)).await?;
    *member_id = if join_response.code == Code::UNKNOWN_MEMBER_ID {
        String::new()
    } else {
        join_response.member.clone()
    };
    let sync_response =
        coordinator.call(&sync_request(to_result(join_response.code, &join_response).ok()?)).await?;
    assert_eq!(to_result(sync_response.code, sync_response.assignment).ok()?, *member_id);
    let last_known_commit = history.committed_offset.get();
    let mut next_offset = fetch_committed_offset(coordinator).await?.ok()?.max(0);
    assert!(next_offset >= last_known_commit, "the committed offset went backwards");
    let partition_leader = &mut net.connect(net.leader().await);
    let mut session = 0;
    let mut session_epoch = 0;
    loop {
        net.pause().await;
        to_result(coordinator.call(&heartbeat_request(&join_response)).await?.code, ()).ok()?;
        if join_response.leader != *member_id {
            continue;
        }
        let request = fetch::Request { session, session_epoch, ..fetch_request(next_offset, 1 << 20) };
        let response = partition_leader.call(&request).await?;
        assert!(response.session != 0, "the fetch session has ended with {:?}", response.code);
        (session, session_epoch) = (response.session, session_epoch + 1);
        // A session omits a partition that has not changed.
        let records = if response.topics.is_empty() { Ok(Vec::new()) } else { fetched_records(response) };
        for (offset, value) in records.inspect_err(|code| assert_eq!(*code, Code::NOT_LEADER)).ok()? {
            // Offsets are consecutive, and a record that is consumed again has the same value as before.
            assert!(
                offset == next_offset
                    && *history.consumed.borrow_mut().entry(offset).or_insert(value.clone()) == value
            );
            next_offset += 1;
        }
        let committed_offset = to_result(
            coordinator.call(&commit_request(&join_response, next_offset)).await?.topics[0].partitions[0]
                .code,
            next_offset,
        )
        .ok()?;
        history.committed_offset.update(|it| it.max(committed_offset));
    }
}

#[test]
#[ignore = "a randomized search: `cargo xtask sim` runs it"]
fn acknowledged_records_are_consumed_once_and_commits_never_regress() {
    const BROKERS: i32 = 3;
    for seed in 0..3 * rounds() {
        let mut harness = Harness::new(seed, BROKERS, &[]);
        let mut random = Random::new(seed);
        let history = &History { active_producers: 2.into(), ..Default::default() };
        let net = &harness.net.clone();
        let log = harness.log();
        let run_member = async |mut member_id| loop {
            consume(net, history, &mut member_id).await;
        };
        // Two producers, and two group members that start without a member ID.
        let clients = &mut only_when_woken(async {
            _ = join(
                join_all([1, 2].map(|producer_id| produce(net, history, producer_id))),
                join_all([""; 2].map(|member_id| run_member(member_id.to_string()))),
            )
            .await
        });
        let mut run_for = |harness: &mut Harness, time| {
            drop(harness.run(select(&mut *clients, Box::pin(net.cluster.backend().clock().sleep(time)))))
        };
        for _ in 0..10 {
            run_for(&mut harness, SECOND / 1000 * random.below(3000) as u32);
            // Wait for a write to become durable, so that the fault hits while batches are in flight.
            let durable_before = harness.cluster.replica(NodeId(1), log.id()).watermarks().durable;
            for _ in 0..1000 {
                if harness.cluster.replica(NodeId(1), log.id()).watermarks().durable == durable_before {
                    run_for(&mut harness, SECOND / 5000);
                }
            }
            let node = 1 + random.below(3) as i32;
            let mut powered_off = Vec::new();
            // Inject one fault: a power loss of one node or of all nodes, a network partition, or a leadership
            // transfer.
            match random.below(4) {
                0 => powered_off.push(node),
                1 => powered_off.extend(1..=3),
                2 => harness.cluster.isolate(NodeId(node as u64)),
                _ => drop(log.transfer_leadership(None)),
            }
            powered_off.iter().for_each(|node| harness.lose_power(*node));
            run_for(&mut harness, SECOND / 1000 * random.below(3000) as u32);
            harness.cluster.heal();
            powered_off.iter().for_each(|node| harness.start(*node));
        }
        history.should_stop.set(true);
        let is_finished = || {
            history.active_producers.get() == 0
                && history.committed_offset.get() >= history.acknowledged.borrow().len() as i64
        };
        assert!(
            (0..60).any(|_| {
                run_for(&mut harness, SECOND);
                is_finished()
            }),
            "seed {seed}: the group did not commit all acknowledged records within a minute"
        );
        assert!(
            history.committed_offset.get() > 100 && history.consumed == history.acknowledged,
            "seed {seed}"
        );
    }
}
