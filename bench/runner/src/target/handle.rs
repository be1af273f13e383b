//! A target that appends through `Partition` or `Writer` handles and polls the resulting futures. The shard or the
//! client runs on its own thread.
//!
//! One thread polls the futures of all records in flight. A completed future adds its slot to a list, and the first
//! entry in the list unparks that thread. The results therefore include the overhead of the handle: a queue, a wake-up
//! of the shard, and a wake-up of the caller.

use super::{RoundRobin, outcome_of};
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{Outcome, RecordResult, Target};
use bytes::Bytes;
use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Wake;
use std::thread::Thread;
use tidelog::internal::request::NoResultReason;
use tidelog::{Appended, Batch, Error, Partition, Pending, Writer};

/// Starts an append, given the record's tag and payload.
type StartAppend = Box<dyn FnMut(u64, Bytes) -> Result<Pending<Appended>, Error>>;

/// A target whose appends complete through futures.
pub struct HandleTarget {
    start_append: StartAppend,
    woken: Arc<WokenSlots>,
    /// A spare buffer that is swapped with the list of woken slots.
    woken_buffer: Vec<usize>,
    slots: Vec<Slot>,
    free_slots: Vec<usize>,
    /// The results that the next `poll` returns.
    results: Vec<RecordResult>,
}

/// The state of one record in flight.
struct Slot {
    tag: u64,
    response: Option<Pending<Appended>>,
    waker: Waker,
}

/// The slots whose responses have arrived.
#[derive(Debug)]
struct WokenSlots {
    slots: Mutex<Vec<usize>>,
    thread: Thread,
}

struct SlotWaker {
    slot: usize,
    woken: Arc<WokenSlots>,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<Self>) {
        let mut slots = self.woken.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.push(self.slot);
        let is_first = slots.len() == 1;
        drop(slots);
        if is_first {
            self.woken.thread.unpark();
        }
    }
}

impl HandleTarget {
    /// Creates a target that appends to `partitions` round-robin. The logical writers are spread over `lanes`
    /// lanes, each of which is one connection to each node. A payload above `record_bytes` becomes a batch of records
    /// of that size. The calling thread must be the one that drives the load.
    pub fn from_partitions(partitions: Vec<Partition>, lanes: u32, record_bytes: usize) -> Self {
        let mut partitions = RoundRobin::new(partitions);
        HandleTarget::new(Box::new(move |tag, payload| {
            let batch = if payload.len() > record_bytes {
                payload.chunks(record_bytes).collect()
            } else {
                Batch::from(payload)
            };
            Ok(match lanes {
                0 | 1 => partitions.next().append(batch),
                // The low 32 bits of a tag identify the logical writer.
                _ => partitions.next().on_lane(tag as u32 % lanes).append(batch),
            })
        }))
    }

    /// Creates a target that sends through `writers` round-robin. The calling thread must be the one that drives the
    /// load.
    pub fn from_writers(writers: Vec<Writer>) -> Self {
        let mut writers = RoundRobin::new(writers);
        HandleTarget::new(Box::new(move |_, payload| writers.next().try_send(payload)))
    }

    fn new(start_append: StartAppend) -> Self {
        HandleTarget {
            start_append,
            woken: Arc::new(WokenSlots { slots: Mutex::new(Vec::new()), thread: std::thread::current() }),
            woken_buffer: Vec::new(),
            slots: Vec::new(),
            free_slots: Vec::new(),
            results: Vec::new(),
        }
    }

    fn allocate_slot(&mut self) -> usize {
        self.free_slots.pop().unwrap_or_else(|| {
            let slot = self.slots.len();
            let waker = Waker::from(Arc::new(SlotWaker { slot, woken: Arc::clone(&self.woken) }));
            self.slots.push(Slot { tag: 0, response: None, waker });
            slot
        })
    }

    /// Polls a slot's response future. The first poll registers the slot's waker.
    fn poll_slot(&mut self, slot: usize) {
        let Slot { tag, response, waker } = &mut self.slots[slot];
        let Some(future) = response else { return };
        let outcome = match Pin::new(future).poll(&mut Context::from_waker(waker)) {
            Poll::Pending => return,
            Poll::Ready(Ok(appended)) => match appended.result() {
                Err(cause) if cause != NoResultReason::NoStateMachine.into() => Outcome::Unknown,
                _ => Outcome::Acked,
            },
            Poll::Ready(Err(error)) => outcome_of(&error),
        };
        self.results.push(RecordResult { tag: *tag, outcome });
        *response = None;
        self.free_slots.push(slot);
    }
}

impl Target for HandleTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        let response = match (self.start_append)(tag, payload) {
            Ok(response) => response,
            Err(error) => return self.results.push(RecordResult { tag, outcome: outcome_of(&error) }),
        };
        let slot = self.allocate_slot();
        self.slots[slot].tag = tag;
        self.slots[slot].response = Some(response);
        self.poll_slot(slot);
    }

    fn poll(&mut self, deadline: Moment, results: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        loop {
            let mut woken_slots = core::mem::take(&mut self.woken_buffer);
            core::mem::swap(
                &mut woken_slots,
                &mut *self.woken.slots.lock().unwrap_or_else(PoisonError::into_inner),
            );
            for slot in woken_slots.drain(..) {
                self.poll_slot(slot);
            }
            self.woken_buffer = woken_slots;
            results.append(&mut self.results);
            let time_left = deadline.since(clock::now());
            if !results.is_empty() || time_left.is_zero() {
                return Ok(());
            }
            std::thread::park_timeout(time_left);
        }
    }
}
