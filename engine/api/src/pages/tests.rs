//! Tests of readers and tails against a model of a node at the far end of a link, in simulated time.

use crate::backend::{Backend, Clock, OpenLogs, Responder, SendOptions};
use crate::reads::{Start, Stream, TailError, TailEvent};
use crate::{Error, Partition, Record};
use bytes::Bytes;
use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use core::time::Duration;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use tidelog_protocol::{Bounds, Read, Records, Reply, Request, RequestError, Response};
use tidelog_types::{
    BatchHead, Generation, Index, LogId, Monotonic, Offset, Offsets, PartitionId, RecordHeader, RecordKind,
    RecoveryEpoch, checksum, filled, frame_record,
};

/// The page size of the readers, which is 1/64 of the default to keep the tests cheap.
const PAGE_BYTES: u32 = 16 << 10;
const FAR: Duration = Duration::from_millis(80);

#[derive(Debug, Default)]
struct NodeModel {
    entries: Vec<(Offsets, Bytes)>,
    bounds: Bounds,
    /// The offset at which the current recovery epoch began.
    recovered_at: Offset,
    /// If this is not 0, no page continues past a multiple of it, as a page from the disk may end with its segment.
    segment_records: u64,
    round_trip: Duration,
    bytes_per_second: u64,
    /// The time at which the link has carried all responses so far.
    link_free_at: Monotonic,
    /// The responses in transit, each with its arrival time.
    responses: VecDeque<(Monotonic, Responder, Result<Reply, Error>)>,
    is_down: bool,
    sent_bytes: usize,
    reads_in_flight_max: usize,
}

impl NodeModel {
    /// Appends an entry. Each of its records is filled with the number of the recovery epoch.
    fn append(&mut self, record_count: u32, record_bytes: usize) {
        let mut payload = Vec::new();
        let record = vec![self.bounds.recovery_epoch.0 as u8; record_bytes];
        (0..record_count).for_each(|_| frame_record(&mut payload, &record));
        let generation = Generation(1 + self.bounds.recovery_epoch.0 * Generation::PER_RECOVERY_EPOCH);
        let header = RecordHeader {
            offset: self.bounds.end,
            batch: BatchHead::framed(record_count),
            generation,
            prev_generation: generation,
            index: Index(self.entries.len() as u64 + 2),
            payload_len: payload.len() as u32,
            payload_crc: checksum(&payload),
            ..RecordHeader::new(RecordKind::Data, PartitionId(0))
        };
        let mut bytes = vec![0; header.record_bytes()];
        header.encode(&mut bytes);
        bytes[header.header_bytes()..][..payload.len()].copy_from_slice(&payload);
        self.entries.push((header.offsets(), bytes.into()));
        self.bounds.end = header.offsets().end;
    }

    fn log_bytes(&self) -> usize {
        self.entries.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    fn read(&mut self, from: Start, to: Option<Offset>, bytes_max: usize) -> Response {
        let bounds = self.bounds;
        let first = match from {
            Start::At(at)
                if at.recovery_epoch.is_some_and(|epoch| epoch < bounds.recovery_epoch)
                    && at.offset > self.recovered_at =>
            {
                return Err(RequestError::Diverged { from: self.recovered_at });
            }
            Start::At(at) if at.offset < bounds.start => {
                return Err(RequestError::Truncated { first: bounds.start });
            }
            Start::At(at) if at.offset > bounds.end => {
                return Err(RequestError::BeyondEnd { requested: at.offset, end: bounds.end });
            }
            Start::At(at) => at.offset,
            _ => bounds.start,
        };
        let segment_end = first.next().0.checked_next_multiple_of(self.segment_records).map(Offset);
        let to = to.into_iter().chain(segment_end).fold(bounds.end, Offset::min);
        let mut offsets = Offsets::new(first, 0);
        let mut records = Vec::new();
        let mut bytes = 0;
        for (entry_offsets, entry) in &self.entries[self.entries.partition_point(|(it, _)| it.end <= first)..]
        {
            if offsets.end >= to || bytes > 0 && bytes + entry.len() > bytes_max {
                break;
            }
            (offsets.end, bytes) = (entry_offsets.end.min(to), bytes + entry.len());
            records.push(entry.clone());
        }
        self.sent_bytes += bytes;
        self.link_free_at = self
            .link_free_at
            .after(Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.bytes_per_second));
        Ok(Reply::Records(Box::new(filled!(Records {
            offsets,
            bounds,
            records,
            round_trip: self.round_trip
        }))))
    }
}

#[derive(Debug)]
struct FarNode {
    model: Mutex<NodeModel>,
    clock: Clock,
    open_logs: OpenLogs,
}

impl Backend for FarNode {
    fn for_partition(self: Arc<Self>, _: PartitionId) -> Arc<dyn Backend> {
        self
    }

    fn submit(&self, request: Request, _: &SendOptions, responder: Responder) -> Option<&tidelog_io::Waker> {
        let Request::Read(Read::Records { from, to, bytes_max, .. }) = request else {
            panic!("unexpected request: {request:?}")
        };
        let mut model = self.model();
        let now = self.clock.now();
        model.link_free_at = model.link_free_at.max(now);
        let (arrives_at, response) = if model.is_down {
            (now.after(Duration::from_secs(5)), Err(Error::Unavailable { reason: "timed out".into() }))
        } else {
            let response = model.read(from, to, bytes_max as usize).map_err(Error::from);
            (model.link_free_at.after(model.round_trip), response)
        };
        model.responses.push_back((arrives_at, responder, response));
        model.reads_in_flight_max = model.reads_in_flight_max.max(model.responses.len());
        None
    }

    fn on_read_dropped(&self, _: PartitionId) {}

    fn reads_locally(&self) -> bool {
        false
    }

    fn cluster_tag(&self) -> Option<u32> {
        None
    }

    fn clock(&self) -> &Clock {
        &self.clock
    }

    fn open_logs(&self) -> &OpenLogs {
        &self.open_logs
    }
}

impl FarNode {
    /// Returns a node behind a link that carries `pages_per_second` pages of [`PAGE_BYTES`], and a handle to its log.
    fn new(round_trip: Duration, pages_per_second: u64) -> (Arc<FarNode>, Partition) {
        let bytes_per_second = pages_per_second * u64::from(PAGE_BYTES);
        let model = Mutex::new(NodeModel { round_trip, bytes_per_second, ..NodeModel::default() });
        let node = Arc::new(FarNode {
            model,
            clock: Clock::manual(Monotonic(0), 1),
            open_logs: OpenLogs::default(),
        });
        (node.clone(), Partition::new(node, LogId::default(), PartitionId(0), SendOptions::default()))
    }

    fn model(&self) -> MutexGuard<'_, NodeModel> {
        self.model.lock().unwrap()
    }

    /// The share of the time so far that the link needs for the log.
    fn link_percent(&self) -> u128 {
        let model = self.model();
        let elapsed = self.clock.now().since(Monotonic(0));
        model.log_bytes() as u128 * 100_000 / u128::from(model.bytes_per_second) / elapsed.as_millis()
    }

    /// Delivers responses until the stream returns an item.
    fn next<S: Stream + Unpin>(&self, stream: &mut S) -> Option<S::Item> {
        loop {
            if let Poll::Ready(item) =
                Pin::new(&mut *stream).poll_next(&mut Context::from_waker(Waker::noop()))
            {
                return item;
            }
            self.deliver_response();
        }
    }

    /// Advances the clock to the arrival of the next response, and delivers it.
    fn deliver_response(&self) {
        let (arrives_at, responder, response) =
            self.model().responses.pop_front().expect("a read is in flight");
        self.clock.advance(arrives_at);
        drop(responder.finish(response));
    }

    /// Takes the records at `offsets` from a reader.
    fn expect(
        &self,
        reader: &mut (impl Stream<Item = Result<Record, Error>> + Unpin),
        offsets: std::ops::Range<u64>,
    ) {
        for offset in offsets {
            assert_eq!(self.next(reader).unwrap().unwrap().offset, Offset(offset));
        }
    }
}

#[test]
fn far_reader_fills_link_whatever_the_entries() {
    // Each function gives the record count and the record size of the nth entry.
    let shapes: [fn(usize) -> (u32, usize); 6] = [
        |_| (1, 1000),
        |_| (1, 30_000),
        |_| (8, 490),
        |n| (1 + (n * 7 % 13) as u32, 900),
        |_| (30, 1000),
        |n| (1, if n % 2000 < 1500 { 100 } else { 4000 }),
    ];
    for (number, shape) in shapes.into_iter().enumerate() {
        let pages_per_second = 60;
        let (node, partition) = FarNode::new(FAR, pages_per_second);
        let mut bytes = 0;
        for (record_count, record_bytes) in (0..).map(shape) {
            node.model().append(record_count, record_bytes);
            bytes += record_count as usize * record_bytes;
            if bytes > 400 * PAGE_BYTES as usize {
                break;
            }
        }
        let end = node.model().bounds.end.0;
        let mut reader = partition.read(..).at_most(PAGE_BYTES);
        node.expect(&mut reader, 0..end);
        assert!(node.next(&mut reader).is_none());
        let percent = node.link_percent();
        let model = node.model();
        // In the last shape, the size of the records jumps by a factor of 40, so the estimate is wrong for a while.
        // That costs some time, leads to many small reads, and makes the reader discard pages that lie too far ahead.
        let (percent_min, reads_max, sent_percent_max) =
            if number == 5 { (80, 64, 115) } else { (85, 40, 105) };
        assert!(percent >= percent_min, "shape {number} uses {percent}% of the link");
        let sent_percent = model.sent_bytes * 100 / model.log_bytes();
        assert!(sent_percent < sent_percent_max, "{sent_percent}% of shape {number} are sent");
        assert!(model.reads_in_flight_max <= reads_max, "shape {number}: {}", model.reads_in_flight_max);
    }
}

#[test]
fn near_reader_fills_link_with_few_pages() {
    for pages_per_second in [1000, 50] {
        let (node, partition) = FarNode::new(Duration::from_millis(1), pages_per_second);
        (0..3000).for_each(|_| node.model().append(1, 1000));
        node.expect(&mut partition.read(..).at_most(PAGE_BYTES), 0..3000);
        assert!(node.link_percent() >= 90, "{}%", node.link_percent());
        assert!(node.model().reads_in_flight_max <= 4, "{}", node.model().reads_in_flight_max);
    }
}

/// Each reader's pages wait for those of the others, which must not look like a long path to any of them. A reader with
/// a wider window would leave the others behind, and the node could no longer share its disk reads among them.
#[test]
fn near_readers_that_share_a_connection_stay_together() {
    let (node, partition) = FarNode::new(Duration::from_millis(1), 1000);
    (0..3000).for_each(|_| node.model().append(1, 1000));
    let mut readers: Vec<_> = (0..10).map(|_| (partition.read(..).at_most(PAGE_BYTES), 0)).collect();
    while readers.iter().all(|(_, record_count)| *record_count < 3000) {
        for (reader, record_count) in &mut readers {
            let mut cx = Context::from_waker(Waker::noop());
            while let Poll::Ready(Some(record)) = Pin::new(&mut *reader).poll_next(&mut cx) {
                assert_eq!(record.unwrap().offset, Offset(*record_count));
                *record_count += 1;
            }
        }
        node.deliver_response();
    }
    let record_counts: Vec<_> = readers.iter().map(|(_, record_count)| *record_count).collect();
    assert!(record_counts.iter().all(|record_count| *record_count > 2900), "{record_counts:?}");
    assert!(node.model().reads_in_flight_max <= 40, "{}", node.model().reads_in_flight_max);
}

#[test]
fn reader_on_narrow_link_fetches_one_page_at_a_time() {
    let (node, partition) = FarNode::new(FAR, 1);
    (0..300).for_each(|_| node.model().append(1, 1000));
    node.expect(&mut partition.read(..).at_most(PAGE_BYTES), 0..300);
    assert_eq!(node.model().reads_in_flight_max, 1);
}

#[test]
fn link_stays_busy_while_gap_after_short_page_is_filled() {
    let (node, partition) = FarNode::new(FAR, 60);
    node.model().segment_records = 301;
    (0..6000).for_each(|_| node.model().append(1, 1000));
    node.expect(&mut partition.read(..).at_most(PAGE_BYTES), 0..6000);
    assert!(node.link_percent() >= 90, "{}%", node.link_percent());
}

/// The pause closes the window, so the gap after a short page has not been requested when the next page is found ready.
#[test]
fn paused_reader_does_not_skip_gap_after_short_page() {
    let (node, partition) = FarNode::new(FAR, 60);
    node.model().segment_records = 25;
    (0..2000).for_each(|_| node.model().append(1, 1000));
    let mut reader = partition.read(..).at_most(PAGE_BYTES);
    node.expect(&mut reader, 0..1000);
    let responses = std::mem::take(&mut node.model().responses);
    assert!(responses.len() > 4);
    node.clock.advance(node.clock.now().after(Duration::from_secs(10)));
    responses.into_iter().for_each(|(_, responder, response)| drop(responder.finish(response)));
    node.expect(&mut reader, 1000..2000);
}

/// Returns a far reader that has returned 1,000 of 3,000 records, and has several reads in flight.
fn reader_in_mid_log() -> (Arc<FarNode>, crate::reads::Reader) {
    let (node, partition) = FarNode::new(FAR, 60);
    (0..3000).for_each(|_| node.model().append(1, 1000));
    let mut reader = partition.read(..).at_most(PAGE_BYTES);
    node.expect(&mut reader, 0..1000);
    assert!(node.model().responses.len() > 4);
    (node, reader)
}

/// Takes consecutive records from offset 1,000 on, and returns the error that follows them.
fn read_until_error(node: &FarNode, reader: &mut crate::reads::Reader) -> Error {
    for offset in 1000.. {
        match node.next(reader).unwrap() {
            Ok(record) => assert_eq!((record.offset, record.payload[0]), (Offset(offset), 0)),
            Err(error) => return error,
        }
    }
    unreachable!()
}

#[test]
fn trim_during_read_ahead_is_reported_without_gap() {
    let (node, mut reader) = reader_in_mid_log();
    node.model().bounds.start = Offset(1300);
    assert_eq!(read_until_error(&node, &mut reader), RequestError::Truncated { first: Offset(1300) });
}

#[test]
fn pages_from_before_and_after_recovery_are_never_mixed() {
    // The recovery replaces records that have not been requested yet, so no read is rejected at once.
    let (node, mut reader) = reader_in_mid_log();
    let mut model = node.model();
    model.entries.truncate(1500);
    (model.bounds.end, model.recovered_at, model.bounds.recovery_epoch) =
        (Offset(1500), Offset(1500), RecoveryEpoch(1));
    (0..1500).for_each(|_| model.append(1, 1000));
    drop(model);
    node.expect(&mut reader, 1000..1500);
    for offset in 1500..3000 {
        let record = node.next(&mut reader).unwrap().unwrap();
        assert_eq!((record.offset, record.payload[0]), (Offset(offset), 1));
    }
    // This recovery replaces records that the reader has already returned.
    let (node, mut reader) = reader_in_mid_log();
    node.model().recovered_at = Offset(900);
    node.model().bounds.recovery_epoch = RecoveryEpoch(1);
    assert_eq!(read_until_error(&node, &mut reader), RequestError::Diverged { from: Offset(900) });
}

#[test]
fn outage_during_read_ahead_is_reported_after_one_timeout() {
    let (node, mut reader) = reader_in_mid_log();
    let began = node.clock.now();
    node.model().is_down = true;
    assert!(matches!(read_until_error(&node, &mut reader), Error::Unavailable { .. }));
    assert!(node.clock.now().since(began) < Duration::from_secs(6));
}

#[test]
fn far_tail_keeps_up_with_writer_within_its_buffer() {
    const RECORD_BYTES: usize = 64 << 10;
    // The writer appends 25 MiB/s, or two pages in each round trip, and the link carries twice as much.
    for (buffer_bytes, keeps_up) in [(u32::MAX, true), (1 << 20, false)] {
        let (node, partition) = FarNode::new(FAR, 50 * 64);
        let mut tail = partition.tail(Start::First).buffer_bytes(buffer_bytes);
        let mut next_offset = 0;
        let mut appended = 0;
        while appended < 500 {
            while appended <= node.clock.now().since(Monotonic(0)).as_millis() as u64 * 400 / 1000 + 1 {
                node.model().append(1, RECORD_BYTES);
                appended += 1;
            }
            let event: Result<TailEvent, TailError> = node.next(&mut tail).unwrap();
            if let TailEvent::Record(record) = event.unwrap() {
                assert_eq!(record.offset, Offset(next_offset));
                next_offset += 1;
            }
        }
        assert_eq!(appended - next_offset < 150, keeps_up, "{next_offset} of {appended}");
        assert_eq!(node.model().reads_in_flight_max > 1, keeps_up);
    }
}
