//! Aligned buffers, taken from a pool and returned to it.
//!
//! One buffer serves the disk and the peers. It is filled while it has one owner ([`AlignedBuf`]), and then
//! frozen into [`bytes::Bytes`]. The last clone returns the memory to the pool.
//!
//! The pool cuts buffers from slabs: one mapping for many buffers, instead of a call to the allocator for
//! each. Slabs for larger buffers use huge pages, so that the kernel and the device see a write of a megabyte
//! as one piece of memory instead of 256. So do all slabs of a pool that already lends much memory. A pool that must
//! not keep the rest of a slab allocates from the heap.
//!
//! A pool may have an arena: memory that is registered with a ring, so that the kernel need not look up its
//! pages for every operation. Buffers come from the arena while it has room, and then from elsewhere.

use crate::arena::Arena;
use crate::sys;
use bytes::Bytes;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::mem::ManuallyDrop;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tidelog_types::limits::PAGE_BYTES;

/// Smallest size class, as a power of two.
const CLASS_MIN: u32 = 12;
/// Number of size classes: 4 KiB … 8 MiB.
const CLASSES: usize = 12;
/// The size of a slab for small buffers, and the largest buffer that is cut from one.
const SLAB_BYTES: usize = 1 << 20;
const OF_SLAB_MAX: usize = SLAB_BYTES / 16;
/// The size of a slab for larger buffers. The largest buffers get a slab each.
const LARGE_SLAB_BYTES: usize = sys::HUGE_PAGE_BYTES;
/// Only a pool that may keep this much cuts small buffers from large slabs. Each of their classes takes one slab.
const BUSY_IDLE_BYTES_MIN: usize = 8 * LARGE_SLAB_BYTES;

/// A pool of page-aligned buffers in power-of-two classes. Clones share it; it may be used from any thread.
#[derive(Clone, Debug)]
pub struct BufferPool {
    shared: Arc<PoolState>,
}

#[derive(Debug)]
struct PoolState {
    idle: Mutex<IdleBuffers>,
    /// Maximum bytes of idle buffers that are kept for reuse.
    idle_bytes_max: usize,
    /// Bytes of buffers that are in use.
    live: AtomicUsize,
    /// Memory that is registered with a ring.
    arena: Option<Mutex<Arena>>,
}

/// The buffers that wait to be used again.
#[derive(Debug, Default)]
struct IdleBuffers {
    classes: [Vec<Region>; CLASSES],
    bytes: usize,
}

impl IdleBuffers {
    fn take(&mut self, class: usize) -> Option<Region> {
        let region = self.classes[class].pop()?;
        self.bytes -= region.capacity();
        Some(region)
    }

    /// Keeps `region` within `bytes_max`, or as the only one. Other classes make room first, so that sizes that are no
    /// longer used do not stay.
    #[inline(always)]
    fn keep(&mut self, class: usize, region: Region, bytes_max: usize) {
        if self.bytes + region.capacity() <= bytes_max || self.make_room(class, region.capacity(), bytes_max)
        {
            self.bytes += region.capacity();
            self.classes[class].push(region);
        } else {
            region.evict();
        }
    }

    /// Frees buffers of other classes than `class`. Returns whether `bytes` more may be kept then.
    #[cold]
    fn make_room(&mut self, class: usize, bytes: usize, bytes_max: usize) -> bool {
        while self.bytes > 0 && self.bytes + bytes > bytes_max {
            let others = (0..CLASSES).filter(|other| *other != class);
            let largest = others.max_by_key(|other| self.classes[*other].len() << other);
            let Some(region) = largest.and_then(|largest| self.take(largest)) else { return false };
            region.evict();
        }
        true
    }
}

/// Owned page-aligned memory.
#[derive(Debug)]
struct Region {
    start: NonNull<u8>,
    /// The capacity, as a power of two. A region is small, because each operation and completion has room for one.
    power: u8,
    /// Whether the region belongs to the pool's arena, and returns there instead of being freed.
    of_arena: bool,
    /// The slab that contains the region, or `None` for arena and heap memory. A slab is unmapped with its last region.
    slab: Option<Arc<Slab>>,
}

/// A mapping that regions are cut from.
#[derive(Debug)]
struct Slab {
    start: NonNull<u8>,
    bytes: usize,
    /// Whether the kernel may use huge pages. It would fill the holes of evicted regions to make them.
    is_huge: AtomicBool,
}

// SAFETY: a Slab only unmaps its memory, when no region of it is left; any thread may do that.
unsafe impl Send for Slab {}
// SAFETY: shared access only changes atomics.
unsafe impl Sync for Slab {}

impl Slab {
    /// Maps a new slab. Returns `None` if the mapping fails.
    fn new(bytes: usize) -> Option<Arc<Slab>> {
        let large = bytes >= LARGE_SLAB_BYTES;
        let mapping = if large { sys::map_huge(bytes) } else { sys::map_anonymous(bytes) };
        Some(Arc::new(Slab { start: NonNull::new(mapping.ok()?)?, bytes, is_huge: large.into() }))
    }
}

impl Drop for Slab {
    fn drop(&mut self) {
        // SAFETY: `new` created this mapping. Every region in it held a reference to this slab, and none is left.
        unsafe { sys::unmap(self.start.as_ptr(), self.bytes) }
    }
}

// SAFETY: a Region is the sole owner of its memory, which any thread may read, write and free.
unsafe impl Send for Region {}

impl Region {
    const fn capacity(&self) -> usize {
        1 << self.power
    }
    fn layout(capacity: usize) -> Layout {
        Layout::from_size_align(capacity, PAGE_BYTES).expect("classes are small powers of two")
    }
    fn new(capacity: usize) -> Region {
        let layout = Region::layout(capacity);
        // SAFETY: the layout's size is not zero; the memory is ours until the Region is dropped.
        let start = unsafe { alloc_zeroed(layout) };
        Region {
            start: NonNull::new(start).unwrap_or_else(|| handle_alloc_error(layout)),
            power: power_of(capacity),
            of_arena: false,
            slab: None,
        }
    }

    /// Frees the memory at once. Otherwise one long-lived buffer would keep its whole slab resident.
    #[cold]
    fn evict(self) {
        let Some(slab) = self.slab.as_ref().filter(|slab| Arc::strong_count(slab) > 1) else { return };
        if slab.is_huge.swap(false, Ordering::Relaxed) {
            sys::forbid_huge_pages(slab.start.as_ptr(), slab.bytes);
        }
        // SAFETY: this region owns the memory, and ends here.
        unsafe { sys::discard(self.start.as_ptr(), self.capacity()) }
    }

    /// Cuts a new slab into regions. Yields nothing if the slab cannot be mapped.
    fn cut(slab_bytes: usize, capacity: usize) -> impl Iterator<Item = Region> {
        Slab::new(slab_bytes).into_iter().flat_map(move |slab| {
            (0..slab.bytes / capacity).map(move |at| Region {
                // SAFETY: within the slab's mapping.
                start: unsafe { slab.start.add(at * capacity) },
                power: power_of(capacity),
                of_arena: false,
                slab: Some(Arc::clone(&slab)),
            })
        })
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        assert!(!self.of_arena, "the arena's memory goes back to the arena");
        if self.slab.is_some() {
            return; // unmapped with the slab's last region
        }
        // SAFETY: allocated in `new` with the same layout, owned by nobody else.
        unsafe { dealloc(self.start.as_ptr(), Region::layout(self.capacity())) }
    }
}

impl BufferPool {
    /// A pool that keeps at most `idle_bytes_max` bytes for reuse, or one larger buffer.
    pub fn new(idle_bytes_max: usize) -> BufferPool {
        BufferPool::with(idle_bytes_max, None)
    }

    /// A pool that allocates from `arena` first.
    pub(crate) fn with_arena(idle_bytes_max: usize, arena: Arena) -> BufferPool {
        BufferPool::with(idle_bytes_max, Some(Mutex::new(arena)))
    }

    fn with(idle_bytes_max: usize, arena: Option<Mutex<Arena>>) -> BufferPool {
        let live = AtomicUsize::new(0);
        BufferPool { shared: Arc::new(PoolState { idle: Mutex::default(), idle_bytes_max, live, arena }) }
    }

    /// The total capacity in bytes of the buffers in use, owned or frozen.
    pub fn live_bytes(&self) -> usize {
        self.shared.live.load(Ordering::Relaxed)
    }

    /// A buffer of `bytes` bytes, rounded up to whole pages. Its content is
    /// arbitrary, but never uninitialised.
    pub fn take(&self, bytes: usize) -> AlignedBuf {
        let len = (bytes.max(1) + (PAGE_BYTES - 1)) & !(PAGE_BYTES - 1);
        let capacity = len.next_power_of_two();
        let region = match self.take_of_arena(capacity) {
            Some(region) => region,
            None => class_of(capacity)
                .and_then(|class| lock(&self.shared.idle).take(class))
                .unwrap_or_else(|| self.allocate(capacity)),
        };
        self.shared.live.fetch_add(capacity, Ordering::Relaxed);
        AlignedBuf { region: ManuallyDrop::new(region), len, pool: self.clone() }
    }

    #[cold]
    fn allocate(&self, capacity: usize) -> Region {
        self.take_of_new_slab(capacity).unwrap_or_else(|| Region::new(capacity))
    }

    fn take_of_arena(&self, capacity: usize) -> Option<Region> {
        let start = lock(self.shared.arena.as_ref()?).take(capacity)?;
        Some(Region { start, power: power_of(capacity), of_arena: true, slab: None })
    }

    /// Cuts a new slab, if the pool may keep the rest of it.
    fn take_of_new_slab(&self, capacity: usize) -> Option<Region> {
        let idle_bytes_max = self.shared.idle_bytes_max;
        // A huge page is resident as a whole, which would multiply the memory of a quiet or a small pool.
        let is_busy = self.live_bytes() >= LARGE_SLAB_BYTES && idle_bytes_max >= BUSY_IDLE_BYTES_MIN;
        let is_small = capacity <= OF_SLAB_MAX && !is_busy;
        let bytes = if is_small { SLAB_BYTES } else { capacity.max(LARGE_SLAB_BYTES) };
        if idle_bytes_max < bytes || class_of(capacity).is_none() {
            return None;
        }
        let mut regions = Region::cut(bytes, capacity);
        let first = regions.next()?;
        regions.for_each(|region| self.give_back(region));
        Some(first)
    }

    /// Like [`Self::take`], all zero.
    pub fn take_zeroed(&self, bytes: usize) -> AlignedBuf {
        let mut buffer = self.take(bytes);
        buffer.fill(0);
        buffer
    }

    #[inline(always)]
    fn give_back(&self, mut region: Region) {
        if region.of_arena {
            if let Some(arena) = &self.shared.arena {
                lock(arena).give_back(region.start, region.capacity());
            }
            region.of_arena = false;
            std::mem::forget(region); // the arena owns the memory
            return;
        }
        if let Some(class) = class_of(region.capacity()) {
            lock(&self.shared.idle).keep(class, region, self.shared.idle_bytes_max);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn power_of(capacity: usize) -> u8 {
    assert!(capacity.is_power_of_two(), "classes are powers of two");
    capacity.trailing_zeros() as u8
}

fn class_of(capacity: usize) -> Option<usize> {
    let class = capacity.trailing_zeros().checked_sub(CLASS_MIN)? as usize;
    (class < CLASSES).then_some(class)
}

/// A page-aligned buffer that is owned and may be written. Dropping it returns the memory to its pool.
#[derive(Debug)]
pub struct AlignedBuf {
    region: ManuallyDrop<Region>,
    len: usize,
    pool: BufferPool,
}

impl AlignedBuf {
    /// Shortens the buffer. `len` need not be a multiple of the page size.
    ///
    /// # Panics
    /// If `len` is more than its length.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        assert!(len <= self.len, "truncate only shortens");
        self.len = len;
    }

    /// Makes the buffer immutable. The result may be cloned and sliced freely, and keeps its alignment.
    #[inline]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for AlignedBuf {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl core::ops::Deref for AlignedBuf {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the region is owned by self, initialised at allocation, and at least `len` long.
        unsafe { std::slice::from_raw_parts(self.region.start.as_ptr(), self.len) }
    }
}

impl core::ops::DerefMut for AlignedBuf {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`, and `&mut self` is the only access.
        unsafe { std::slice::from_raw_parts_mut(self.region.start.as_ptr(), self.len) }
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        // SAFETY: this is the last use of the field.
        let region = unsafe { ManuallyDrop::take(&mut self.region) };
        self.pool.shared.live.fetch_sub(region.capacity(), Ordering::Relaxed);
        self.pool.give_back(region);
    }
}

// SAFETY: shared access only reads, and nothing can write while a shared reference exists.
unsafe impl Sync for AlignedBuf {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_and_reused_up_to_the_bound() {
        let pool = BufferPool::new(8 * PAGE_BYTES);
        let first = pool.take(1);
        assert_eq!(first.len(), PAGE_BYTES);
        assert_eq!(first.as_ptr() as usize % PAGE_BYTES, 0);
        let at = first.as_ptr();
        drop(first.freeze());
        assert_eq!(pool.take(PAGE_BYTES).as_ptr(), at);
        let held: Vec<_> = (0..20).map(|_| pool.take(PAGE_BYTES)).collect();
        assert_eq!(pool.live_bytes(), 20 * PAGE_BYTES);
        drop(held);
        assert_eq!(pool.live_bytes(), 0, "what is kept for reuse is not in use");
        assert_eq!(lock(&pool.shared.idle).classes[0].len(), 8);
    }

    #[test]
    fn all_sizes_share_the_bound_and_the_newest_size_stays() {
        let pool = BufferPool::new(64 * PAGE_BYTES);
        for class in [0, 3, 1, 4, 2] {
            drop((0..100).map(|_| pool.take(PAGE_BYTES << class)).collect::<Vec<_>>());
            let idle = lock(&pool.shared.idle);
            assert_eq!(idle.classes.iter().map(Vec::len).sum::<usize>(), 64 >> class);
            assert_eq!((idle.classes[class].len(), idle.bytes), (64 >> class, 64 * PAGE_BYTES));
        }
    }

    #[test]
    fn small_buffers_share_slabs_that_outlive_their_pool() {
        let pool = BufferPool::new(SLAB_BYTES);
        let held: Vec<_> = (0..SLAB_BYTES / PAGE_BYTES)
            .map(|n| {
                let mut buffer = pool.take(PAGE_BYTES);
                assert!(buffer.iter().all(|byte| *byte == 0), "never uninitialised");
                buffer.fill(n as u8);
                buffer.freeze()
            })
            .collect();
        assert_eq!(lock(&pool.shared.idle).classes[0].len(), 0, "one slab held them all");
        let starts: std::collections::BTreeSet<_> = held.iter().map(|b| b.as_ptr() as usize).collect();
        let span = starts.last().unwrap() - starts.first().unwrap();
        assert_eq!((starts.len(), span), (held.len(), SLAB_BYTES - PAGE_BYTES), "and none overlaps another");
        assert!(
            pool.take(2 * OF_SLAB_MAX).region.slab.is_none(),
            "this pool may not keep the rest of a large slab"
        );
        drop(pool);
        for (n, buffer) in held.iter().enumerate() {
            assert!(buffer.iter().all(|byte| *byte == n as u8));
        }
    }

    /// The bytes of `slab` that occupy memory.
    fn resident_bytes(slab: &Slab) -> usize {
        let mut pages = vec![0; slab.bytes / sys::memory_page_bytes()];
        // SAFETY: the slab is mapped, and `pages` has a byte for each of its pages.
        assert_eq!(unsafe { libc::mincore(slab.start.as_ptr().cast(), slab.bytes, pages.as_mut_ptr()) }, 0);
        pages.iter().filter(|page| *page & 1 == 1).count() * sys::memory_page_bytes()
    }

    #[test]
    fn a_buffer_that_outlives_a_burst_does_not_keep_its_slab_resident() {
        let pool = BufferPool::new(BUSY_IDLE_BYTES_MIN);
        let mut survivors = Vec::new();
        for bytes in [OF_SLAB_MAX, 2 * OF_SLAB_MAX].repeat(2) {
            let mut burst: Vec<_> = (0..2 * BUSY_IDLE_BYTES_MIN / bytes).map(|_| pool.take(bytes)).collect();
            burst.iter_mut().for_each(|buffer| buffer.fill(7));
            survivors.extend(burst.into_iter().step_by(LARGE_SLAB_BYTES / bytes));
        }
        let slabs = survivors.iter().map(|buffer| buffer.region.slab.as_ref().unwrap());
        let slabs: std::collections::BTreeMap<_, _> =
            slabs.map(|slab| (slab.start, resident_bytes(slab))).collect();
        let resident: usize = slabs.values().sum();
        assert!(resident <= pool.live_bytes() + BUSY_IDLE_BYTES_MIN, "{resident} bytes are resident");
        assert!(survivors.iter().all(|buffer| buffer.iter().all(|byte| *byte == 7)));
    }

    #[test]
    fn large_buffers_lie_in_large_pages() {
        let pool = BufferPool::new(2 * LARGE_SLAB_BYTES);
        let mut held: Vec<_> = (0..4).map(|_| pool.take(LARGE_SLAB_BYTES / 4)).collect();
        let mut starts: Vec<_> = held.iter().map(|b| b.as_ptr() as usize).collect();
        starts.sort_unstable();
        assert!(starts[0].is_multiple_of(LARGE_SLAB_BYTES), "a slab begins at a large page");
        assert!(starts.windows(2).all(|pair| pair[1] - pair[0] == LARGE_SLAB_BYTES / 4), "one holds all");
        held.push(pool.take(2 * LARGE_SLAB_BYTES));
        for (n, buffer) in held.iter_mut().enumerate() {
            assert!(buffer.iter().all(|byte| *byte == 0), "never uninitialised");
            assert!(n < 4 || (buffer.as_ptr() as usize).is_multiple_of(LARGE_SLAB_BYTES));
            buffer.fill(n as u8 + 1);
        }
        drop(pool);
        for (n, buffer) in held.iter().enumerate() {
            assert!(buffer.iter().all(|byte| *byte == n as u8 + 1));
        }
    }

    #[test]
    fn small_buffers_of_a_busy_pool_lie_in_large_pages() {
        let pool = BufferPool::new(BUSY_IDLE_BYTES_MIN);
        let held: Vec<_> = (0..=LARGE_SLAB_BYTES / OF_SLAB_MAX).map(|_| pool.take(OF_SLAB_MAX)).collect();
        let slabs = [held.first(), held.last()].map(|buffer| Some(buffer?.region.slab.as_ref()?.bytes));
        assert_eq!(slabs, [Some(SLAB_BYTES), Some(LARGE_SLAB_BYTES)]);
    }

    #[test]
    fn an_arena_is_used_first_and_then_the_heap() {
        let arena = Arena::new(4 * PAGE_BYTES).unwrap();
        let (start, bytes) = arena.span();
        let pool = BufferPool::with_arena(1 << 20, arena);
        let within = |at: *const u8| {
            (start.as_ptr() as usize..start.as_ptr() as usize + bytes).contains(&(at as usize))
        };
        let mut first = pool.take(3 * PAGE_BYTES);
        first.fill(0xAA);
        let first = first.freeze();
        let second = pool.take(PAGE_BYTES);
        assert!(within(first.as_ptr()));
        assert!(!within(second.as_ptr()), "4 pages of 4 are in use");
        let tail = first.slice(PAGE_BYTES..);
        drop(first);
        assert!(!within(pool.take(PAGE_BYTES).as_ptr()), "a slice keeps the whole buffer");
        drop(pool.clone());
        drop(tail);
        assert!(within(pool.take(4 * PAGE_BYTES).as_ptr()));
        let zeroed = pool.take_zeroed(PAGE_BYTES);
        assert!(within(zeroed.as_ptr()) && zeroed.iter().all(|byte| *byte == 0));
    }
}
