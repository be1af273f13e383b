//! Tests of [`Session`] against a scripted broker. A partition is named by one number, such as 12 for partition 2 of
//! the topic "1".

use super::*;
use tidelog_types::Offset;

/// The session ID that results from the fixture's random number.
const ID: i32 = 8;

struct Fixture {
    session: Session<()>,
    /// The end offsets of the partitions that have records, and the errors of those that fail.
    ends: BTreeMap<i32, Result<u64, Code>>,
    /// The number of partitions whose records fit into a response.
    responses_max: usize,
    bytes_max: usize,
    retained_bytes: usize,
    /// The partitions that the last request has visited.
    visited: Vec<i32>,
}

fn name(topic: &str, index: i32) -> i32 {
    10 * topic.parse::<i32>().unwrap() + index
}

fn topic<P>(name: i32, partition: P) -> Topic<P> {
    Topic { name: (name / 10).to_string(), partitions: vec![partition] }
}

/// Returns a request of the session [`ID`] that lists partitions with their offsets.
fn request(epoch: i32, listed: &[(i32, i64)], forgotten: &[i32]) -> fetch::Request {
    let partition = |&(name, offset): &(i32, i64)| {
        topic(name, fetch::Partition { index: name % 10, offset, ..Default::default() })
    };
    fetch::Request {
        session: ID,
        session_epoch: epoch,
        topics: listed.iter().map(partition).collect(),
        forgotten_topics: forgotten.iter().map(|name| topic(*name, name % 10)).collect(),
        ..Default::default()
    }
}

impl Fixture {
    /// Opens a session on empty partitions.
    fn open(names: &[i32]) -> Fixture {
        let mut fixture = Fixture {
            session: Session::new(),
            ends: BTreeMap::new(),
            responses_max: usize::MAX,
            bytes_max: usize::MAX,
            retained_bytes: 0,
            visited: Vec::new(),
        };
        let listed = Vec::from_iter(names.iter().map(|name| (*name, 0)));
        assert_eq!(fixture.call(&request(INITIAL_EPOCH, &listed, &[])), Ok((ID, names.to_vec())));
        fixture
    }

    fn change(&mut self, name: i32, end: Result<u64, Code>) {
        self.ends.insert(name, end);
        let slot = self.session.slots[&*(name / 10).to_string()][&(name % 10)];
        self.session.mark(slot);
    }

    fn respond(&mut self, request: &fetch::Request) -> Result<fetch::Response, Code> {
        let try_retain = |bytes| {
            self.retained_bytes = if bytes <= self.bytes_max { bytes } else { 0 };
            bytes <= self.bytes_max
        };
        self.session.begin(request, || 7, try_retain)?;
        self.visited.clear();
        let mut outcomes = BTreeMap::new();
        let mut room = self.responses_max;
        for slot in self.session.take_due() {
            let partition = self.session.partition(slot);
            let name = name(&partition.topic, partition.index);
            let end = self.ends.get(&name).copied().unwrap_or(Ok(0));
            let record_count =
                usize::from(room > 0 && end.is_ok_and(|end| end.cast_signed() > partition.offset));
            room -= record_count;
            let bounds = end.map(|end| Offsets { start: Offset::ZERO, end: Offset(end) });
            outcomes.insert(slot, Outcome { bounds, records: vec![0; record_count], redirect: None });
            self.visited.push(name);
        }
        Ok(self.session.finish(outcomes))
    }

    /// Returns the session ID and the partitions in the response.
    fn call(&mut self, request: &fetch::Request) -> Result<(i32, Vec<i32>), Code> {
        let response = self.respond(request)?;
        Ok((
            response.session,
            flatten(&response.topics).map(|(topic, data)| name(topic, data.index)).collect(),
        ))
    }
}

#[test]
fn incremental_request_visits_and_reports_only_changed_partitions() {
    let mut fixture = Fixture::open(&[10, 11, 20]);
    assert_eq!((fixture.call(&request(1, &[], &[])), fixture.visited.len()), (Ok((ID, vec![])), 0));
    fixture.change(11, Ok(5));
    // The records are sent again until the client advances its offset.
    for epoch in [2, 3] {
        assert_eq!(fixture.call(&request(epoch, &[], &[])), Ok((ID, vec![11])));
        assert_eq!(fixture.visited, [11]);
    }
    // A new partition is reported once, although it has no records.
    assert_eq!(fixture.call(&request(4, &[(11, 5), (21, 0)], &[])), Ok((ID, vec![21])));
    assert_eq!((fixture.call(&request(5, &[], &[])), fixture.visited.len()), (Ok((ID, vec![])), 0));
    // A client that seeks back gets records from a partition that has not changed.
    assert_eq!(fixture.call(&request(6, &[(11, 2)], &[])), Ok((ID, vec![11])));
    assert_eq!(fixture.call(&request(7, &[], &[11, 99])), Ok((ID, vec![])));
}

#[test]
fn error_is_reported_in_every_response_and_its_end_once() {
    let mut fixture = Fixture::open(&[10, 11]);
    fixture.change(10, Err(Code::NOT_LEADER));
    let mut reported = |epoch| {
        // The partition recovers without a mark.
        fixture.ends.retain(|_, _| epoch < 3);
        fixture.call(&request(epoch, &[], &[])).unwrap().1
    };
    assert_eq!([1, 2, 3, 4].map(&mut reported), [vec![10], vec![10], vec![10], vec![]]);
}

#[test]
fn partitions_that_returned_records_move_to_end_of_session() {
    let mut fixture = Fixture::open(&[10, 20, 11]);
    fixture.responses_max = 1;
    [10, 20, 11].into_iter().for_each(|name| fixture.change(name, Ok(9)));
    // Partitions without room in the response still report their new end offsets.
    assert_eq!(fixture.call(&request(1, &[], &[])), Ok((ID, vec![10, 20, 11])));
    // Listing a partition again does not move it.
    let served =
        [2, 3, 4, 5].map(|epoch| fixture.call(&request(epoch, &[(20, epoch.into())], &[])).unwrap().1);
    assert_eq!(served, [[20], [11], [10], [20]]);
}

#[test]
fn full_request_sets_order_and_visits_no_idle_partition() {
    let mut fixture = Fixture::open(&[10, 11, 12, 20]);
    fixture.ends.insert(12, Ok(3));
    [10, 11].into_iter().for_each(|name| fixture.change(name, Ok(9)));
    // Partition 11 is listed twice, and has its first position and its last offset.
    let full = request(FINAL_EPOCH, &[(11, 9), (20, 0), (12, 3), (10, 0), (11, 0)], &[]);
    for expected_visits in [&[11, 12, 10][..], &[11, 10]] {
        let response = fixture.respond(&full).unwrap();
        let partitions = flatten(&response.topics)
            .map(|(topic, data)| (name(topic, data.index), data.high_watermark, data.records.len()));
        assert_eq!(Vec::from_iter(partitions), [(11, 9, 1), (20, 0, 0), (12, 3, 0), (10, 9, 1)]);
        assert_eq!((response.session, &fixture.visited[..]), (0, expected_visits));
    }
    assert_eq!(fixture.call(&request(FINAL_EPOCH, &[(20, 0)], &[])), Ok((0, vec![20])));
    assert_eq!(fixture.retained_bytes, TOPIC_BYTES + 1 + PARTITION_BYTES);
}

#[test]
fn wrong_id_or_epoch_is_rejected_and_leaves_session_intact() {
    let mut fixture = Fixture::open(&[10]);
    let other_session = fetch::Request { session: ID + 1, ..request(1, &[], &[10]) };
    assert_eq!(fixture.call(&other_session), Err(Code::FETCH_SESSION_ID_NOT_FOUND));
    for epoch in [2, -2] {
        assert_eq!(fixture.call(&request(epoch, &[], &[10])), Err(Code::INVALID_FETCH_SESSION_EPOCH));
    }
    assert_eq!(fixture.call(&request(1, &[], &[])), Ok((ID, vec![])));
    assert_eq!(fixture.call(&request(1, &[], &[])), Err(Code::INVALID_FETCH_SESSION_EPOCH));
    // The epoch wraps around to 1.
    fixture.session.id_and_epoch = Some((ID, i32::MAX));
    for epoch in [i32::MAX, 1] {
        assert_eq!(fixture.call(&request(epoch, &[], &[])), Ok((ID, vec![])));
    }
}

#[test]
fn session_ends_with_final_epoch_or_last_partition() {
    for last_request in [request(FINAL_EPOCH, &[], &[]), request(1, &[], &[10])] {
        let mut fixture = Fixture::open(&[10]);
        assert_eq!((fixture.call(&last_request), fixture.retained_bytes), (Ok((0, vec![])), 0));
        assert_eq!(fixture.call(&request(2, &[(10, 0)], &[])), Err(Code::FETCH_SESSION_ID_NOT_FOUND));
    }
}

#[test]
fn client_without_memory_loses_session_and_is_served_without_one() {
    let mut fixture = Fixture::open(&[10]);
    fixture.bytes_max = fixture.retained_bytes;
    assert_eq!(fixture.call(&request(1, &[(11, 0)], &[])), Err(Code::FETCH_SESSION_ID_NOT_FOUND));
    assert!(fixture.session.is_empty());
    assert_eq!(fixture.call(&request(INITIAL_EPOCH, &[(10, 0), (11, 0)], &[])), Ok((0, vec![10, 11])));
    assert!(fixture.session.is_empty() && fixture.session.slots.is_empty());
}
