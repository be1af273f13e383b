//! Target: partitions or their writers, used through futures. The shard or the client has a thread of its own.
//!
//! All records in flight are futures of one thread. A completed future adds its slot to a list, and the first entry of
//! a list wakes the thread. The figures therefore include the costs of the handle: a queue, a wake-up of the shard, and
//! a wake-up of the caller.

use super::{Rotation, outcome_of};
use crate::clock::{self, Moment};
use crate::error::BenchError;
use crate::load::{Outcome, RecordResult, Target};
use bytes::Bytes;
use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Wake;
use std::thread::Thread;
use tidelog::{Appended, Error, Partition, Pending, Writer};

/// Starts the append of a record, which comes with its tag.
type Start = Box<dyn FnMut(u64, Bytes) -> Result<Pending<Appended>, Error>>;

/// Appends whose answers are futures.
pub struct HandleTarget {
    start: Start,
    woken: Arc<WokenSlots>,
    batch: Vec<usize>,
    slots: Vec<Slot>,
    free: Vec<usize>,
    done: Vec<RecordResult>,
}

/// Room for one record in flight.
struct Slot {
    tag: u64,
    answer: Option<Pending<Appended>>,
    waker: Waker,
}

/// The slots whose answers have arrived.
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
        let first = slots.len() == 1;
        drop(slots);
        if first {
            self.woken.thread.unpark();
        }
    }
}

impl HandleTarget {
    /// Appends to `partitions` in turn. The writers are spread over `lanes` connections to each node. The thread that
    /// calls this is the one that drives the load.
    pub fn of_partitions(partitions: Vec<Partition>, lanes: u32) -> Self {
        let mut partitions = Rotation::new(partitions);
        HandleTarget::new(Box::new(move |tag, payload| {
            Ok(match lanes {
                0 | 1 => partitions.next().append(payload),
                // The low half of a tag is the writer.
                _ => partitions.next().on_lane(tag as u32 % lanes).append(payload),
            })
        }))
    }

    /// Sends through `writers` in turn. The thread that calls this is the one that drives the load.
    pub fn of_writers(writers: Vec<Writer>) -> Self {
        let mut writers = Rotation::new(writers);
        HandleTarget::new(Box::new(move |_, payload| writers.next().try_send(payload)))
    }

    fn new(start: Start) -> Self {
        HandleTarget {
            start,
            woken: Arc::new(WokenSlots { slots: Mutex::new(Vec::new()), thread: std::thread::current() }),
            batch: Vec::new(),
            slots: Vec::new(),
            free: Vec::new(),
            done: Vec::new(),
        }
    }

    fn slot(&mut self) -> usize {
        self.free.pop().unwrap_or_else(|| {
            let slot = self.slots.len();
            let waker = Waker::from(Arc::new(SlotWaker { slot, woken: Arc::clone(&self.woken) }));
            self.slots.push(Slot { tag: 0, answer: None, waker });
            slot
        })
    }

    /// Polls a slot's answer. The first poll registers the slot's waker.
    fn look(&mut self, slot: usize) {
        let Slot { tag, answer, waker } = &mut self.slots[slot];
        let Some(future) = answer else { return };
        let outcome = match Pin::new(future).poll(&mut Context::from_waker(waker)) {
            Poll::Pending => return,
            Poll::Ready(Ok(_)) => Outcome::Acked,
            Poll::Ready(Err(error)) => outcome_of(&error),
        };
        self.done.push(RecordResult { tag: *tag, outcome });
        *answer = None;
        self.free.push(slot);
    }
}

impl Target for HandleTarget {
    fn submit(&mut self, tag: u64, payload: Bytes) {
        let answer = match (self.start)(tag, payload) {
            Ok(answer) => answer,
            Err(error) => return self.done.push(RecordResult { tag, outcome: outcome_of(&error) }),
        };
        let slot = self.slot();
        self.slots[slot].tag = tag;
        self.slots[slot].answer = Some(answer);
        self.look(slot);
    }

    fn poll(&mut self, until: Moment, done: &mut Vec<RecordResult>) -> Result<(), BenchError> {
        loop {
            let mut batch = core::mem::take(&mut self.batch);
            core::mem::swap(
                &mut batch,
                &mut *self.woken.slots.lock().unwrap_or_else(PoisonError::into_inner),
            );
            for slot in batch.drain(..) {
                self.look(slot);
            }
            self.batch = batch;
            done.append(&mut self.done);
            let left = until.since(clock::now());
            if !done.is_empty() || left.is_zero() {
                return Ok(());
            }
            std::thread::park_timeout(left);
        }
    }
}
