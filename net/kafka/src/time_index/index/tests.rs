use super::*;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

const RECORD_BYTES: u64 = SPAN_BYTES / 4;
const EPOCH: RecoveryEpoch = RecoveryEpoch(0);

/// A partition whose batches have one record each, so that a page has four of them.
#[derive(Default)]
struct Log {
    /// The timestamp at each offset, or `None` if that record has been removed.
    records: Vec<Option<i64>>,
    bounds: Bounds,
    index: TimeIndex,
}

impl Log {
    /// Appends records that the index does not learn of.
    fn push(&mut self, timestamps: impl IntoIterator<Item = i64>) {
        self.records.extend(timestamps.into_iter().map(Some));
        self.bounds.end = Offset(self.records.len() as u64);
    }

    fn produce(&mut self, timestamps: impl IntoIterator<Item = i64>) {
        for timestamp in timestamps {
            self.index.add_appended(self.bounds.recovery_epoch, span(self.bounds.end.0, timestamp));
            self.push([timestamp]);
        }
    }

    fn records_from(&self, from: Offset) -> impl Iterator<Item = (Offset, i64)> {
        let records = self.records.iter().enumerate().skip(from.0 as usize);
        records.filter_map(|(offset, timestamp)| Some((Offset(offset as u64), (*timestamp)?)))
    }

    /// Returns the answer, and the number of pages that were read for it.
    fn look_up(&mut self, target: Target) -> (Option<(Offset, i64)>, usize) {
        self.index.observe(self.bounds);
        for pages in 0..10 + 3 * self.records.len() {
            let Some(Step { from, min_ms, .. }) = self.index.next_step(target, self.bounds.end) else {
                return (None, pages);
            };
            let page = Vec::from_iter(self.records_from(from).take(4));
            if let Some(found) = page.iter().find(|record| min_ms.is_some_and(|min_ms| record.1 >= min_ms)) {
                return (Some(*found), pages + 1);
            }
            let summaries = page.iter().map(|record| span(0, record.1).summary);
            let offsets =
                Offsets { start: from, end: page.get(3).map_or(self.bounds.end, |last| last.0.next()) };
            let summary = summaries.fold(Summary::EMPTY, Summary::merge);
            self.index.add_read(self.bounds.recovery_epoch, Span { offsets, summary });
        }
        panic!("the lookup of {target:?} does not end")
    }

    fn search_all_records(&self, target: Target) -> Option<(Offset, i64)> {
        let records = || self.records_from(self.bounds.start);
        let min_ms = match target {
            Target::AtLeast(min_ms) => min_ms,
            Target::Highest => records().map(|record| record.1).max()?.max(0),
        };
        records().find(|record| record.1 >= min_ms)
    }
}

fn span(offset: u64, max_ms: i64) -> Span {
    Span { offsets: Offsets::new(Offset(offset), 1), summary: Summary { max_ms, bytes: RECORD_BYTES } }
}

#[test]
fn lookups_equal_full_search_whatever_happens_to_log_and_index() {
    for seed in 0..30 {
        let mut log = Log::default();
        let mut random = rand_xoshiro::SplitMix64::seed_from_u64(seed);
        let mut below = |bound: u64| random.next_u64() % bound.max(1);
        for _ in 0..150 {
            let timestamps = Vec::from_iter((0..below(6)).map(|_| below(300) as i64 - 5));
            let inside = log.bounds.start.plus(below(log.bounds.end.0 - log.bounds.start.0));
            match below(20) {
                0..8 => log.produce(timestamps),
                8..12 => log.push(timestamps),
                12 => log.bounds.start = inside,
                13..16 => log.records.iter_mut().skip(inside.0 as usize).take(9).for_each(|it| *it = None),
                16 => log.index.coarsen(),
                17 => log.index = TimeIndex::default(),
                18 => {
                    log.records.truncate(inside.0 as usize);
                    log.bounds.recovery_epoch.0 += 1;
                    log.push(timestamps);
                }
                _ => log.push([i64::MAX]),
            }
            if below(3) == 0 {
                let target = if below(3) == 0 { Target::Highest } else { Target::AtLeast(below(310) as i64) };
                assert_eq!(log.look_up(target).0, log.search_all_records(target), "seed {seed}, {target:?}");
            }
        }
    }
}

#[test]
fn lookup_reads_one_page_of_produced_records_and_reads_other_records_only_once() {
    let mut produced = Log::default();
    let mut copied = Log::default();
    produced.produce(0..4000);
    copied.push(0..4000);
    assert_eq!(copied.look_up(Target::AtLeast(4000)), (None, 1000));
    for mut log in [produced, copied] {
        assert_eq!(log.look_up(Target::AtLeast(3002)), (Some((Offset(3002), 3002)), 1));
        assert_eq!(log.look_up(Target::Highest), (Some((Offset(3999), 3999)), 1));
        assert_eq!((log.look_up(Target::AtLeast(4000)), log.index.span_count()), ((None, 0), 1000));
    }
}

/// An index of the running maximum would send every later lookup to the start of the log.
#[test]
fn trimmed_record_from_the_future_costs_one_more_page_once() {
    let mut log = Log::default();
    log.produce([i64::MAX].into_iter().chain(1..400));
    log.bounds.start = Offset(1);
    let found = Some((Offset(399), 399));
    assert_eq!([(); 2].map(|()| log.look_up(Target::Highest)), [(found, 2), (found, 1)]);
}

#[test]
fn appends_that_complete_out_of_order_share_a_span_and_retries_change_nothing() {
    let mut index = TimeIndex::default();
    for (offset, timestamp) in [(2, 7), (0, 5), (1, 6), (2, 0), (1, 9)] {
        index.add_appended(EPOCH, span(offset, timestamp));
    }
    let summary = Summary { max_ms: 7, bytes: 3 * RECORD_BYTES };
    assert_eq!(index.spans, [Span { offsets: Offsets::new(Offset(0), 3), summary }]);
}

#[test]
fn records_of_earlier_recovery_epoch_are_not_indexed() {
    let mut index = TimeIndex::default();
    index.add_appended(EPOCH, span(0, 1));
    index.observe(Bounds { end: Offset(2), recovery_epoch: RecoveryEpoch(1), ..Bounds::default() });
    index.add_appended(EPOCH, span(0, 1));
    index.add_read(EPOCH, span(1, 1));
    index.observe(Bounds { start: Offset(2), end: Offset(9), ..Bounds::default() });
    assert_eq!((index.span_count(), index.first_gap(Target::Highest)), (0, Some(Offset(0))));
}

#[test]
fn coarsening_drops_spans_between_gaps_and_keeps_the_rest() {
    let mut log = Log::default();
    for _ in 0..50 {
        log.produce([1]);
        log.push([1]);
    }
    log.produce(100..500);
    assert_eq!(log.index.span_count(), 150);
    log.index.coarsen();
    assert!(log.index.span_count() <= 75);
    // The first 100 records are 25 pages.
    assert_eq!(log.look_up(Target::AtLeast(500)), (None, 25));
}
