//! Page-aligned buffers and the pool that recycles them.
//!
//! The same buffer serves both the disk write and the sends to peers. It is filled while it has a single owner
//! ([`AlignedBuf`]), and then frozen into [`bytes::Bytes`]. Dropping the last clone returns the memory to the pool.
//!
//! The pool carves buffers out of slabs, so that one mapping serves many buffers instead of one allocator call each.
//! Slabs for larger buffers use huge pages, so that the kernel and the device see a 1 MiB write as one contiguous range
//! instead of 256 pages. Once a pool has at least a large slab's worth of memory in use, its small buffers use huge
//! pages too. A pool retains unused (*idle*) buffers up to its *idle limit*. If that limit is too low to retain the
//! rest of a slab, the pool allocates from the heap instead.

use crate::sys;
use bytes::Bytes;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::mem::ManuallyDrop;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tidelog_types::limits::PAGE_BYTES;

/// The base-2 logarithm of the smallest size class, 4 KiB.
const CLASS_LOG2_MIN: u32 = 12;
/// Number of size classes: 4 KiB … 8 MiB.
const CLASSES: usize = 12;
/// The size of a slab for small buffers.
const SLAB_BYTES: usize = 1 << 20;
/// The size of the largest buffer that counts as small.
const SMALL_BUFFER_BYTES_MAX: usize = SLAB_BYTES / 16;
/// The size of a slab for larger buffers. Buffers of at least this size get a slab each.
const LARGE_SLAB_BYTES: usize = sys::HUGE_PAGE_BYTES;
/// The minimum idle limit at which a busy pool carves small buffers out of large slabs. The limit must be high because
/// each small size class then occupies a whole large slab.
const BUSY_IDLE_BYTES_MIN: usize = 8 * LARGE_SLAB_BYTES;

/// A pool of page-aligned buffers in power-of-two size classes. Clones share the same pool, and it may be used from any
/// thread.
#[derive(Clone, Debug)]
pub struct BufferPool {
    shared: Arc<PoolState>,
}

#[derive(Debug)]
struct PoolState {
    idle: Mutex<IdleBuffers>,
    /// Maximum bytes of idle buffers that are retained for reuse.
    idle_bytes_max: usize,
    /// Bytes of buffers that are in use.
    live_bytes: AtomicUsize,
}

/// The idle buffers that are available for reuse, by size class.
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

    /// Retains `region` for reuse if it fits within `bytes_max` or is the only idle buffer, and evicts it otherwise.
    /// Other size classes are evicted first to make room, so that sizes that are no longer used do not linger.
    #[inline]
    fn retain_or_evict(&mut self, class: usize, region: Region, bytes_max: usize) {
        if self.bytes + region.capacity() <= bytes_max || self.make_room(class, region.capacity(), bytes_max)
        {
            self.bytes += region.capacity();
            self.classes[class].push(region);
        } else {
            region.evict();
        }
    }

    /// Evicts idle buffers of size classes other than `class`. Returns whether `bytes` more can be retained afterwards.
    fn make_room(&mut self, class: usize, bytes: usize, bytes_max: usize) -> bool {
        while self.bytes > 0 && self.bytes + bytes > bytes_max {
            let other_classes = (0..CLASSES).filter(|other_class| *other_class != class);
            // Evict from the class with the most idle bytes.
            let fullest_class =
                other_classes.max_by_key(|other_class| self.classes[*other_class].len() << other_class);
            let Some(region) = fullest_class.and_then(|fullest_class| self.take(fullest_class)) else {
                return false;
            };
            region.evict();
        }
        true
    }
}

/// Owned page-aligned memory.
#[derive(Debug)]
struct Region {
    start: NonNull<u8>,
    /// The base-2 logarithm of the capacity. One byte keeps `Region` small, which matters because every `Op` and
    /// `Completion` is large enough to hold a `Region`.
    capacity_log2: u8,
    /// The slab that contains the region, or `None` for heap memory. A slab is unmapped with its last region.
    slab: Option<Arc<Slab>>,
}

/// A memory mapping that is divided into regions.
#[derive(Debug)]
struct Slab {
    start: NonNull<u8>,
    bytes: usize,
    /// Whether the kernel may use huge pages. The first eviction turns this off, because to form a huge page the kernel
    /// would make the evicted regions resident again.
    is_huge: AtomicBool,
}

// SAFETY: a Slab only unmaps its memory once none of its regions remains, and any thread may do that.
unsafe impl Send for Slab {}
// SAFETY: shared access only changes atomics.
unsafe impl Sync for Slab {}

impl Slab {
    /// Maps a new slab. Returns `None` if the mapping fails.
    fn new(bytes: usize) -> Option<Arc<Slab>> {
        let is_large = bytes >= LARGE_SLAB_BYTES;
        let mapping = if is_large { sys::map_huge(bytes) } else { sys::map_anonymous(bytes) };
        Some(Arc::new(Slab { start: NonNull::new(mapping.ok()?)?, bytes, is_huge: is_large.into() }))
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
        1 << self.capacity_log2
    }
    fn layout(capacity: usize) -> Layout {
        Layout::from_size_align(capacity, PAGE_BYTES)
            .expect("a buffer's capacity is a power of two that fits a layout")
    }
    /// Allocates a zeroed region on the heap.
    fn new(capacity: usize) -> Region {
        let layout = Region::layout(capacity);
        // SAFETY: the layout's size is not zero; the memory is ours until the Region is dropped.
        let start = unsafe { alloc_zeroed(layout) };
        Region {
            start: NonNull::new(start).unwrap_or_else(|| handle_alloc_error(layout)),
            capacity_log2: exact_log2(capacity),
            slab: None,
        }
    }

    /// Returns the region's memory to the kernel immediately. Otherwise one long-lived buffer would keep its whole slab
    /// resident.
    fn evict(self) {
        // Heap memory, and the last region of a slab, are freed by dropping them.
        let Some(slab) = self.slab.as_ref().filter(|slab| Arc::strong_count(slab) > 1) else { return };
        if slab.is_huge.swap(false, Ordering::Relaxed) {
            sys::forbid_huge_pages(slab.start.as_ptr(), slab.bytes);
        }
        // SAFETY: this region owns the memory, and is dropped when this function returns.
        unsafe { sys::discard(self.start.as_ptr(), self.capacity()) }
    }

    /// Maps a new slab and divides it into regions. Yields nothing if the mapping fails.
    fn carve_slab(slab_bytes: usize, capacity: usize) -> impl Iterator<Item = Region> {
        Slab::new(slab_bytes).into_iter().flat_map(move |slab| {
            (0..slab.bytes / capacity).map(move |i| Region {
                // SAFETY: within the slab's mapping.
                start: unsafe { slab.start.add(i * capacity) },
                capacity_log2: exact_log2(capacity),
                slab: Some(Arc::clone(&slab)),
            })
        })
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        if self.slab.is_some() {
            return; // unmapped with the slab's last region
        }
        // SAFETY: allocated in `new` with the same layout, owned by nobody else.
        unsafe { dealloc(self.start.as_ptr(), Region::layout(self.capacity())) }
    }
}

impl BufferPool {
    /// Creates a pool that retains at most `idle_bytes_max` bytes for reuse, or a single buffer that is larger than
    /// that.
    pub fn new(idle_bytes_max: usize) -> BufferPool {
        let live_bytes = AtomicUsize::new(0);
        BufferPool { shared: Arc::new(PoolState { idle: Mutex::default(), idle_bytes_max, live_bytes }) }
    }

    /// The total capacity in bytes of the buffers in use, owned or frozen.
    pub fn live_bytes(&self) -> usize {
        self.shared.live_bytes.load(Ordering::Relaxed)
    }

    /// Returns a buffer of `bytes` bytes, rounded up to whole pages. Its content is arbitrary, but never uninitialised.
    pub fn take(&self, bytes: usize) -> AlignedBuf {
        let len = (bytes.max(1) + (PAGE_BYTES - 1)) & !(PAGE_BYTES - 1);
        let capacity = len.next_power_of_two();
        let region = size_class(capacity)
            .and_then(|class| lock(&self.shared.idle).take(class))
            .unwrap_or_else(|| self.allocate(capacity));
        self.shared.live_bytes.fetch_add(capacity, Ordering::Relaxed);
        AlignedBuf { region: ManuallyDrop::new(region), len, pool: self.clone() }
    }

    fn allocate(&self, capacity: usize) -> Region {
        self.take_from_new_slab(capacity).unwrap_or_else(|| Region::new(capacity))
    }

    /// Maps a new slab, returns its first region and adds the others to the idle buffers. Returns `None` if the idle
    /// limit is too low to retain them.
    fn take_from_new_slab(&self, capacity: usize) -> Option<Region> {
        let idle_bytes_max = self.shared.idle_bytes_max;
        // A huge page is resident as a whole, which would multiply the memory use of a small or mostly idle pool.
        let is_busy = self.live_bytes() >= LARGE_SLAB_BYTES && idle_bytes_max >= BUSY_IDLE_BYTES_MIN;
        let is_small = capacity <= SMALL_BUFFER_BYTES_MAX && !is_busy;
        let bytes = if is_small { SLAB_BYTES } else { capacity.max(LARGE_SLAB_BYTES) };
        if idle_bytes_max < bytes || size_class(capacity).is_none() {
            return None;
        }
        let mut regions = Region::carve_slab(bytes, capacity);
        let first = regions.next()?;
        regions.for_each(|region| self.recycle(region));
        Some(first)
    }

    /// Like [`Self::take`], but fills the buffer with zeros.
    pub fn take_zeroed(&self, bytes: usize) -> AlignedBuf {
        let mut buffer = self.take(bytes);
        buffer.fill(0);
        buffer
    }

    #[inline]
    fn recycle(&self, region: Region) {
        if let Some(class) = size_class(region.capacity()) {
            lock(&self.shared.idle).retain_or_evict(class, region, self.shared.idle_bytes_max);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn exact_log2(capacity: usize) -> u8 {
    assert!(capacity.is_power_of_two(), "a buffer's capacity must be a power of two");
    capacity.trailing_zeros() as u8
}

/// The index of the size class for a power-of-two `capacity`, or `None` if the pool does not retain buffers that large.
fn size_class(capacity: usize) -> Option<usize> {
    let class = capacity.trailing_zeros().checked_sub(CLASS_LOG2_MIN)? as usize;
    (class < CLASSES).then_some(class)
}

/// An owned, writable, page-aligned buffer. Dropping it returns the memory to its pool.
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
    /// If `len` is greater than the current length.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        assert!(len <= self.len, "truncate cannot grow a buffer");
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
        self.pool.shared.live_bytes.fetch_sub(region.capacity(), Ordering::Relaxed);
        self.pool.recycle(region);
    }
}

// SAFETY: shared access only reads, and nothing can write while a shared reference exists.
unsafe impl Sync for AlignedBuf {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_and_reused_up_to_idle_limit() {
        let pool = BufferPool::new(8 * PAGE_BYTES);
        let first = pool.take(1);
        assert_eq!(first.len(), PAGE_BYTES);
        assert_eq!(first.as_ptr() as usize % PAGE_BYTES, 0);
        let address = first.as_ptr();
        drop(first.freeze());
        assert_eq!(pool.take(PAGE_BYTES).as_ptr(), address);
        let buffers: Vec<_> = (0..20).map(|_| pool.take(PAGE_BYTES)).collect();
        assert_eq!(pool.live_bytes(), 20 * PAGE_BYTES);
        drop(buffers);
        assert_eq!(pool.live_bytes(), 0, "idle buffers do not count as live");
        assert_eq!(lock(&pool.shared.idle).classes[0].len(), 8, "the idle limit is 8 pages");
    }

    #[test]
    fn newest_size_class_evicts_others_at_idle_limit() {
        let pool = BufferPool::new(64 * PAGE_BYTES);
        // Each burst exceeds the idle limit, so afterwards all 64 idle pages belong to its size class.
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
        let buffers: Vec<_> = (0..SLAB_BYTES / PAGE_BYTES)
            .map(|n| {
                let mut buffer = pool.take(PAGE_BYTES);
                assert!(buffer.iter().all(|byte| *byte == 0), "a new buffer must be zeroed");
                buffer.fill(n as u8);
                buffer.freeze()
            })
            .collect();
        assert_eq!(lock(&pool.shared.idle).classes[0].len(), 0, "all buffers came from one slab");
        let starts: std::collections::BTreeSet<_> = buffers.iter().map(|b| b.as_ptr() as usize).collect();
        let span = starts.last().unwrap() - starts.first().unwrap();
        assert_eq!(
            (starts.len(), span),
            (buffers.len(), SLAB_BYTES - PAGE_BYTES),
            "the buffers must not overlap"
        );
        assert!(
            pool.take(2 * SMALL_BUFFER_BYTES_MAX).region.slab.is_none(),
            "the idle limit is too low to retain the rest of a large slab"
        );
        drop(pool);
        for (n, buffer) in buffers.iter().enumerate() {
            assert!(buffer.iter().all(|byte| *byte == n as u8));
        }
    }

    /// Returns how many bytes of `slab` are resident in memory.
    fn resident_bytes(slab: &Slab) -> usize {
        let mut pages = vec![0; slab.bytes / sys::memory_page_bytes()];
        // SAFETY: the slab is mapped, and `pages` has a byte for each of its pages.
        assert_eq!(unsafe { libc::mincore(slab.start.as_ptr().cast(), slab.bytes, pages.as_mut_ptr()) }, 0);
        pages.iter().filter(|page| *page & 1 == 1).count() * sys::memory_page_bytes()
    }

    #[test]
    fn long_lived_buffer_does_not_keep_slab_resident() {
        let pool = BufferPool::new(BUSY_IDLE_BYTES_MIN);
        let mut survivors = Vec::new();
        // Each burst is twice the idle limit. One buffer per large slab survives it, and the others are freed.
        for bytes in [SMALL_BUFFER_BYTES_MAX, 2 * SMALL_BUFFER_BYTES_MAX].repeat(2) {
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
    fn large_buffers_use_huge_pages() {
        let pool = BufferPool::new(2 * LARGE_SLAB_BYTES);
        let mut buffers: Vec<_> = (0..4).map(|_| pool.take(LARGE_SLAB_BYTES / 4)).collect();
        let mut starts: Vec<_> = buffers.iter().map(|b| b.as_ptr() as usize).collect();
        starts.sort_unstable();
        assert!(starts[0].is_multiple_of(LARGE_SLAB_BYTES), "a slab starts on a huge page boundary");
        assert!(
            starts.windows(2).all(|pair| pair[1] - pair[0] == LARGE_SLAB_BYTES / 4),
            "one slab holds all buffers"
        );
        buffers.push(pool.take(2 * LARGE_SLAB_BYTES));
        for (n, buffer) in buffers.iter_mut().enumerate() {
            assert!(buffer.iter().all(|byte| *byte == 0), "a new buffer must be zeroed");
            // The fifth buffer has a slab of its own, which must be aligned too.
            assert!(n < 4 || (buffer.as_ptr() as usize).is_multiple_of(LARGE_SLAB_BYTES));
            buffer.fill(n as u8 + 1);
        }
        drop(pool);
        for (n, buffer) in buffers.iter().enumerate() {
            assert!(buffer.iter().all(|byte| *byte == n as u8 + 1));
        }
    }

    #[test]
    fn busy_pool_uses_huge_pages_for_small_buffers() {
        let pool = BufferPool::new(BUSY_IDLE_BYTES_MIN);
        // The pool becomes busy just before the last buffer is taken.
        let buffers: Vec<_> = (0..=LARGE_SLAB_BYTES / SMALL_BUFFER_BYTES_MAX)
            .map(|_| pool.take(SMALL_BUFFER_BYTES_MAX))
            .collect();
        let slab_sizes =
            [buffers.first(), buffers.last()].map(|buffer| Some(buffer?.region.slab.as_ref()?.bytes));
        assert_eq!(slab_sizes, [Some(SLAB_BYTES), Some(LARGE_SLAB_BYTES)]);
    }
}
