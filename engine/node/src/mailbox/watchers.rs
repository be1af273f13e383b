//! [`Watchers`]: the wakers that a shard invokes when a partition changes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

/// A set of wakers, each identified by its allocation. Waking an empty set costs one relaxed load, because every commit
/// does it.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    /// Whether `wakers` has any. It is written under the lock.
    is_watched: AtomicBool,
    wakers: Mutex<Vec<Arc<Waker>>>,
}

impl Watchers {
    fn lock(&self) -> MutexGuard<'_, Vec<Arc<Waker>>> {
        self.wakers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a waker. The shard is certain to see it only after the two threads have synchronized in another way, for
    /// example through the shard's inbox.
    pub(super) fn add(&self, waker: &Arc<Waker>) {
        let mut wakers = self.lock();
        wakers.push(Arc::clone(waker));
        self.is_watched.store(true, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, waker: &Arc<Waker>) {
        let mut wakers = self.lock();
        wakers.retain(|other| !Arc::ptr_eq(other, waker));
        self.is_watched.store(!wakers.is_empty(), Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn wake(&self) {
        if self.is_watched() {
            self.wake_all();
        }
    }

    #[cold]
    #[inline(never)]
    fn wake_all(&self) {
        self.lock().iter().for_each(|waker| waker.wake_by_ref());
    }
}
