//! Capacity that the embedding program reserves for its appends. Some permits are used, some are returned, and some
//! reservations are abandoned.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tidelog::{Partition, Pending, Permit};

/// The maximum number of pending reservations, and of permits.
const EACH_MAX: usize = 4;

/// The pending reservations and the granted permits, each with its partition.
#[derive(Default)]
pub(super) struct Permits {
    reserving: VecDeque<(u64, Pending<Permit>)>,
    permits: VecDeque<(u64, Permit)>,
}

impl Permits {
    pub(super) fn reserve(&mut self, partition: u64, handle: &Partition, bytes: usize) {
        if self.reserving.len() < EACH_MAX {
            self.reserving.push_back((partition, handle.reserve(bytes)));
        }
    }

    /// Collects the permits that were granted, and returns their number.
    pub(super) fn take(&mut self) -> u64 {
        let mut came = 0;
        for (partition, mut reserving) in std::mem::take(&mut self.reserving) {
            match Pin::new(&mut reserving).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok(permit)) => {
                    came += 1;
                    self.permits.push_back((partition, permit));
                }
                Poll::Ready(Err(_)) => {}
                Poll::Pending => self.reserving.push_back((partition, reserving)),
            }
        }
        // Dropping surplus permits returns their capacity.
        self.permits.truncate(EACH_MAX);
        came
    }

    /// A permit, and its partition.
    pub(super) fn one(&mut self) -> Option<(u64, Permit)> {
        self.permits.pop_front()
    }

    /// Abandons a pending reservation, or returns a permit.
    pub(super) fn forget_one(&mut self) {
        if self.reserving.pop_front().is_none() {
            drop(self.permits.pop_back());
        }
    }
}
