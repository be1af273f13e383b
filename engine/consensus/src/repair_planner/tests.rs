use super::*;
use crate::LogOpKind;
use crate::partition::fixtures::{clock, entry, follower};

/// A follower of nodes 2 and 3 with its planner.
struct Follower {
    replica: Replica,
    planner: RepairPlanner,
    budget: FetchBudget,
    effects: Effects,
    clock: Clock,
}

fn range(index: u64) -> CorruptRange {
    CorruptRange { first: Index(index), last: Index(index), generation: Generation(1) }
}

impl Follower {
    fn new(replica: Replica) -> Follower {
        let (planner, budget, effects) = Default::default();
        Follower { replica, planner, budget, effects, clock: clock(0) }
    }

    /// Returns a follower with ten committed entries, of which those at the given indexes are corrupt.
    fn with_corrupt(indexes: &[u64]) -> Follower {
        Follower::new(follower(|log| indexes.iter().for_each(|index| log.corrupt_range(range(*index)))))
    }

    fn step<T>(&mut self, call: impl FnOnce(&mut RepairPlanner, RepairStep<'_>) -> T) -> T {
        let Follower { replica, planner, budget, effects, clock } = self;
        call(planner, RepairStep { replica, machine: None, clock: *clock, effects, budget })
    }

    /// Returns the first index and the source of the request that is due, if any.
    fn fetch(&mut self) -> Option<(u64, Member)> {
        match self.step(|planner, step| planner.next_fetch(step))? {
            (RepairMessage::Fetch { first, .. }, sources) => Some((first.0, sources[0])),
            other => panic!("{other:?} is no request for entries"),
        }
    }

    /// Lets `from` respond that its copy of an entry is corrupt too, and returns the delay until the next request.
    fn miss(&mut self, from: Member, index: u64) -> Duration {
        let entry = Position::new(Index(index), Generation(1));
        let report = MissingReport {
            entry,
            reason: crate::MissingReason::Unusable,
            committed: Index(10),
            durable_generation: Generation(1),
        };
        self.step(|planner, step| planner.on_missing(step, from, report));
        self.planner.next_fetch_at.since(self.clock.now)
    }

    fn wait(&mut self, duration: Duration) {
        self.clock.now = self.clock.now.after(duration);
    }
}

#[test]
fn next_fetch_is_delayed_after_miss_but_not_after_repair() {
    let mut follower = Follower::with_corrupt(&[3, 7]);
    let (_, source) = follower.fetch().unwrap();
    assert_eq!(follower.miss(source, 3), RETRY_DELAY);
    assert_eq!(follower.fetch(), None);

    follower.wait(RETRY_DELAY);
    let (_, source) = follower.fetch().unwrap();
    let metas = [entry(3, 1, 1)];
    let first = metas[0].position;
    assert_eq!(
        [1, 2].map(|count| follower.planner.accepts(&follower.replica, first, count, &metas)),
        [true, false]
    );
    assert!(follower.step(|planner, step| planner.on_fetched(
        step,
        source,
        first,
        Entries::from_metas(&metas)
    )));
    assert_eq!(follower.effects.log_ops[0].kind, LogOpKind::Repair { first: Index(3), last: Index(3) });
    assert_eq!(follower.fetch().unwrap().0, 7);
}

#[test]
fn unavailable_range_does_not_delay_next_range() {
    let mut follower = Follower::with_corrupt(&[3, 7]);
    let requests = [(); 5].map(|()| {
        let (first, source) = follower.fetch().expect("a fetch is due");
        assert_eq!(follower.fetch(), None, "one request at a time");
        follower.wait(FETCH_TIMEOUT);
        (first, source.node.0)
    });
    // Each request is shown as the first index of its range and the node that was asked.
    assert_eq!(requests, [(3, 2), (3, 3), (7, 2), (7, 3), (3, 2)]);
}

/// Regression: a thousand torn partitions kept their nodes too busy to respond to `tidelog recover plan`.
#[test]
fn torn_tail_that_no_peer_supplies_is_requested_less_often() {
    let mut follower = Follower::new(follower(|log| log.suspect_range(range(11))));
    let ask_both_peers = |follower: &mut Follower| {
        [(); 2].map(|()| {
            follower.wait(RETRY_DELAY);
            let (_, source) = follower.fetch().unwrap();
            follower.miss(source, 11)
        })
    };
    assert_eq!(ask_both_peers(&mut follower), [RETRY_DELAY, RETRY_DELAY]);
    follower.wait(Duration::from_secs(3600));
    assert_eq!(ask_both_peers(&mut follower), [RETRY_DELAY, ROUND_RETRY_DELAY]);
}

#[test]
fn entry_is_unrepairable_only_when_missing_on_every_peer() {
    let mut follower = Follower::with_corrupt(&[3, 7]);
    let [second, third] = follower.replica.repair_sources()[..] else { panic!("there are two peers") };
    let unrepairable = |follower: &Follower| follower.planner.unrepairable(&follower.replica);
    follower.miss(second, 3);
    follower.miss(third, 7);
    assert_eq!(unrepairable(&follower), None);
    follower.miss(third, 3);
    assert_eq!(unrepairable(&follower), Some(range(3)));
    assert!(follower.step(|planner, step| planner.mark_corrupt(step, range(9))));
    assert_eq!(unrepairable(&follower), None);
}

#[test]
fn request_of_closed_replica_leaves_the_budget_at_its_deadline() {
    let mut budget = FetchBudget::default();
    let now = Monotonic(0);
    assert!((0..FETCHES_MAX as u64).all(|partition| budget.acquire(PartitionId(partition), now)));
    assert!(!budget.acquire(PartitionId(100), now));
    assert!(budget.acquire(PartitionId(100), now.after(FETCH_TIMEOUT)));
}
