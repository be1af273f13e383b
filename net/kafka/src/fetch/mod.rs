//! The Fetch API. A partition's leader serves fetches, and so does a follower in the zone that the consumer names as
//! its rack. Only complete batches are returned.
//!
//! The decisions are made by two types without I/O: [`Session`] knows which partitions are due and in which order, and
//! [`Draft`] knows how much fits into the response and how long to wait. [`Fetcher`] visits the due partitions, and
//! reads those that have changed through their [`Reader`]s. A waiting request has no read pending at any shard. It
//! waits for a mark on one of its [subscriptions](crate::subscriptions).

mod draft;
mod reader;
mod redirects;
mod rejections;
mod session;

use crate::brokers::broker_id;
use crate::catalog::Catalog;
use crate::client::{Client, Reservation};
use crate::memory::Purpose;
use crate::node::LEADER_CHECK_INTERVAL;
use crate::subscriptions::{Slot, Subscriber};
use crate::wire::Code;
use crate::wire::messages::fetch;
use draft::{Draft, Progress, Step};
use reader::{FOLLOWER_TIMEOUT, Page, Reader};
use redirects::{Redirects, voter_in_zone};
use rejections::RecentRejections;
use session::Session;
use std::collections::VecDeque;
use std::time::Duration;
use tidelog_metadata::PermissionKind;
use tidelog_node::Pending;
use tidelog_protocol::Records;
use tidelog_types::Monotonic;
use tidelog_types::limits::APPEND_BYTES_MAX;

/// The interval at which a waiting request that still holds its memory checks whether other connections need it.
const REQUEST_MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONCURRENT_READS_MAX: usize = 16;
/// The number of visits after which their CPU time is charged, and other connections may run. A request of a few bytes
/// can make all partitions of a large session due.
const VISITS_PER_CHARGE: usize = 256;
/// The interval at which a follower reads its idle partitions again. If it has fallen behind, it sees no commits, so
/// their subscriptions are never marked.
const FOLLOWER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The fetch state of one connection.
pub(crate) struct Fetcher<'a> {
    client: &'a Client<'a>,
    subscriber: Subscriber<'a>,
    session: Session<Reader<'a>>,
    /// The version of the catalog against which the idle partitions were last looked up and authorized.
    catalog_version: u64,
    /// Whether the current request comes from this node's zone, so that followers may serve it.
    is_nearby: bool,
    /// The time for which the current request may still wait for a read at a follower.
    follower_timeout: Duration,
    next_follower_check_at: Monotonic,
    redirects: Redirects,
    /// Whether the version of the current request has the preferred read replica, which is how a consumer is redirected.
    accepts_redirects: bool,
    rejections: RecentRejections,
}

impl<'a> Fetcher<'a> {
    pub(crate) fn new(client: &'a Client<'a>) -> Fetcher<'a> {
        let subscriber = client.gateway.subscriptions.subscriber(client.id());
        Fetcher {
            client,
            subscriber,
            session: Session::new(),
            catalog_version: 0,
            is_nearby: false,
            follower_timeout: FOLLOWER_TIMEOUT,
            next_follower_check_at: Monotonic(0),
            redirects: Redirects::default(),
            accepts_redirects: false,
            rejections: RecentRejections::default(),
        }
    }

    /// Handles a request. Calls `release_request` if the request's memory need not be charged during the wait, because
    /// its partitions are charged as subscriptions.
    pub(crate) async fn fetch(
        &mut self,
        mut request: fetch::Request,
        version: i16,
        release_request: impl FnOnce(),
    ) -> fetch::Response {
        self.accepts_redirects = version >= 11;
        let node = &self.client.gateway.node;
        let try_retain = |bytes| self.subscriber.try_retain(bytes);
        if let Err(code) = self.session.begin(&request, || node.random() as u32, try_retain) {
            return fetch::Response { code, ..Default::default() };
        }
        let mut draft = Draft::new(&request, node.now());
        let rack = std::mem::take(&mut request.rack);
        drop(request);
        self.locate_consumer(&rack);
        let mut distant_zone = Some(rack).filter(|rack| !rack.is_empty() && !self.is_nearby);
        let holds_request = !self.session.is_retained();
        if !holds_request {
            release_request();
        }
        let wait_max = if holds_request { REQUEST_MEMORY_CHECK_INTERVAL } else { Duration::MAX };
        let mut memory = self.client.reservation_for(Purpose::Response);
        let mut catalog = Some(self.catalog().await);
        while !self.session.is_empty() {
            let unread = self.visit_due(catalog.take(), &mut draft).await;
            self.read_partitions(&unread, &mut draft, &mut memory).await;
            if let Some(zone) = distant_zone.take() {
                self.redirect(&zone, &mut draft);
            }
            let has_unread = self.session.due().len() > 0;
            let step = draft.next_step(node.now(), has_unread, || memory.try_grow(APPEND_BYTES_MAX));
            memory.set(draft.used_bytes());
            match step {
                Step::Respond => break,
                Step::RetryAfter(delay) => node.time.sleep(delay).await,
                Step::AwaitChange(timeout) => {
                    _ = node.with_timeout(timeout.min(wait_max), self.subscriber.await_mark()).await
                }
            }
            if holds_request && self.client.is_memory_wanted() {
                break;
            }
        }
        self.session.finish(draft.into_outcomes())
    }

    /// Decides whether followers may serve the current request, and makes their idle partitions due if it is time to
    /// check them, or if they may no longer serve it.
    fn locate_consumer(&mut self, rack: &str) {
        let node = &self.client.gateway.node;
        let is_nearby = !rack.is_empty() && node.catalog().map.nodes().zone(node.id) == Some(rack);
        let was_nearby = std::mem::replace(&mut self.is_nearby, is_nearby);
        self.follower_timeout = FOLLOWER_TIMEOUT;
        if was_nearby && (!is_nearby || node.now() >= self.next_follower_check_at) {
            self.next_follower_check_at = node.now().after(FOLLOWER_CHECK_INTERVAL);
            let mut slots = Vec::new();
            for (slot, reader) in self.session.readers().filter(|(_, reader)| reader.is_follower()) {
                reader.expire_bounds();
                slots.push(slot);
            }
            slots.into_iter().for_each(|slot| self.session.mark(slot));
        }
    }

    /// Sends a consumer in another zone to the followers there, for the partitions that have been visited. They have
    /// been read first, because only an offset in range may be redirected.
    fn redirect(&mut self, zone: &str, draft: &mut Draft) {
        let gateway = self.client.gateway;
        let now = self.client.gateway.node.now();
        if !self.redirects.are_allowed(now) {
            return;
        }
        let map = gateway.node.catalog().map;
        for slot in draft.readable_partitions() {
            // A partition that has failed after some records has no reader.
            let Some(id) = self.session.partition(slot).reader.as_ref().map(Reader::partition) else {
                continue;
            };
            let is_reachable = |node| node != gateway.node.id && gateway.brokers.is_reachable(node, id);
            if let Some(follower) = voter_in_zone(&map, id, zone, is_reachable) {
                draft.redirect(slot, broker_id(follower));
                self.redirects.record(now);
            }
        }
    }

    /// Returns the catalog in which to look up the due partitions. If the catalog has changed, all partitions become
    /// due, because their topics may have been deleted or recreated, or the client's permissions may have changed.
    async fn catalog(&mut self) -> Catalog {
        let node = &self.client.gateway.node;
        let version = node.catalog().map.version();
        if std::mem::replace(&mut self.catalog_version, version) != version {
            self.session.mark_all();
        }
        node.catalog_with(self.session.due()).await
    }

    /// Visits the partitions that are due or marked, and returns those that must be read. Only the first call of a
    /// request has a catalog.
    async fn visit_due(&mut self, catalog: Option<Catalog>, draft: &mut Draft) -> Vec<Slot> {
        self.subscriber.take_marks().into_iter().for_each(|slot| self.session.mark(slot));
        let mut unread = Vec::new();
        for slots in self.session.take_due().chunks(VISITS_PER_CHARGE) {
            let started_at = self.client.gateway.node.now();
            for &slot in slots {
                match self.visit(slot, catalog.as_ref(), draft) {
                    Ok(true) => {}
                    Ok(false) => unread.push(slot),
                    Err(code) => self.fail(slot, code, draft),
                }
            }
            self.client.charge_and_yield(started_at).await;
        }
        unread
    }

    /// Subscribes to a partition if necessary, and arms the subscription. Returns whether the draft is known to have
    /// all of the partition's records.
    fn visit(&mut self, slot: Slot, catalog: Option<&Catalog>, draft: &mut Draft) -> Result<bool, Code> {
        let node = &self.client.gateway.node;
        let partition = self.session.partition(slot);
        draft.add_partition(slot, partition.offset, partition.max_bytes);
        if let Some(catalog) = catalog {
            let (_, id) = self.client.partition(
                catalog,
                &[PermissionKind::ReadLogs],
                &partition.topic,
                partition.index,
            )?;
            if partition.reader.as_ref().is_none_or(|reader| reader.partition() != id) {
                partition.reader =
                    Some(Reader::new(self.subscriber.subscribe(&node.client_handles, id, slot)));
            }
        }
        let reader = partition.reader.as_mut().ok_or(Code::NOT_LEADER)?;
        reader.arm(node, self.is_nearby)?;
        if partition.offset < 0 {
            return Err(Code::OFFSET_OUT_OF_RANGE);
        }
        Ok(reader.current_bounds().is_some_and(|bounds| draft.set_bounds(slot, bounds)))
    }

    /// Records a partition's error, and ends its subscription. The next request starts over with that partition.
    fn fail(&mut self, slot: Slot, code: Code, draft: &mut Draft) {
        let Client { gateway, listener, .. } = self.client;
        let reader = self.session.partition(slot).reader.take();
        draft.fail(slot, code);
        // After `NOT_LEADER`, franz-go and kcat stay with their follower for minutes, because the leader has not changed.
        if let Some(reader) = reader.filter(|_| code == Code::NOT_LEADER && self.accepts_redirects)
            && (self.is_nearby || self.rejections.on_rejection(reader.partition(), gateway.node.now()))
        {
            let node = &gateway.node;
            let map = gateway.node.catalog().map;
            let leader = gateway.brokers.with_layout(node, listener, &map, |layout| {
                layout.leader(reader.partition()).map(|broker| broker.id)
            });
            if let Some(leader) = leader.filter(|leader| *leader != broker_id(node.id)) {
                draft.redirect(slot, leader);
            }
        }
    }

    fn reader(&mut self, slot: Slot) -> &mut Reader<'a> {
        self.session
            .partition(slot)
            .reader
            .as_mut()
            .expect("a partition is read only after a successful visit")
    }

    /// Reads partitions in the given order, several at a time. Memory is reserved before each read. If there is none
    /// for a partition, or no room in the response, only its bounds are read. A partition with records left becomes due
    /// again.
    async fn read_partitions(&mut self, slots: &[Slot], draft: &mut Draft, memory: &mut Reservation<'_>) {
        let node = &self.client.gateway.node;
        let mut slots = VecDeque::from_iter(slots.iter().copied());
        let mut may_wait = true;
        while !slots.is_empty() {
            let mut reads = Vec::new();
            let mut expected_bytes = draft.used_bytes();
            while reads.len() < CONCURRENT_READS_MAX
                && let Some(&slot) = slots.front()
            {
                let room = draft.room(slot, expected_bytes).min(APPEND_BYTES_MAX);
                let bytes = self.reader(slot).read_bytes(room);
                // Only a request that holds no memory waits for it, and visits its partitions again from time to time.
                let has_room = if expected_bytes == 0 && may_wait {
                    let timeout = draft.remaining_time(node.now()).min(LEADER_CHECK_INTERVAL);
                    may_wait = node.with_timeout(timeout, memory.grow(bytes)).await.is_some();
                    may_wait
                } else {
                    room > 0 && memory.try_grow(bytes)
                };
                // The reads already started may return less than expected, so finish them first.
                if !has_room && expected_bytes > draft.used_bytes() {
                    break;
                }
                slots.pop_front();
                expected_bytes += if has_room { bytes.min(room).max(1) } else { 0 };
                let reader = self.reader(slot);
                if has_room || reader.current_bounds().is_none() {
                    let read = reader.begin_read(draft.next_offset(slot), has_room.then_some(bytes));
                    reads.push((slot, read, bytes < room));
                } else {
                    self.session.mark(slot);
                }
            }
            let mut repeated_count = 0;
            for (slot, read, is_short) in reads {
                match self.finish_read(slot, read, draft).await {
                    Ok(Some(Progress::Complete)) => {}
                    Ok(Some(Progress::HasRoom)) if !is_short && draft.has_records(slot) => {
                        self.session.mark(slot)
                    }
                    // The read was too small, or found only offsets without records. The partition keeps its turn.
                    Ok(Some(Progress::HasRoom) | None) => {
                        slots.insert(repeated_count, slot);
                        repeated_count += 1;
                    }
                    Ok(Some(Progress::Paused)) => self.session.mark(slot),
                    Err(code) => self.fail(slot, code, draft),
                }
            }
            memory.set(draft.used_bytes());
        }
    }

    /// Adds the result of a read to the draft. Returns `None` if the read was too small for the first entry.
    async fn finish_read(
        &mut self,
        slot: Slot,
        read: Pending<Box<Records>>,
        draft: &mut Draft,
    ) -> Result<Option<Progress>, Code> {
        let node = &self.client.gateway.node;
        let from = draft.next_offset(slot);
        let mut follower_timeout = self.follower_timeout;
        let page = self.reader(slot).finish_read(node, from, read, &mut follower_timeout).await;
        self.follower_timeout = follower_timeout;
        match page? {
            Page::Records(page) => {
                let partition = self.reader(slot).partition();
                self.rejections.on_success(partition);
                draft.add_batches(slot, &page).map(Some)
            }
            Page::TooLarge => Ok(None),
            Page::Busy => Ok(Some(Progress::Paused)),
        }
    }
}
