//! The arena: a single page-aligned mapping that is registered with io_uring and divided into power-of-two blocks.
//!
//! This is a buddy allocator: a block of *order* n has 2^n pages. Its bookkeeping is stored outside the memory that it
//! hands out, so a write into a block cannot corrupt it. It never allocates from the heap after construction.

use crate::sys::{self, Errno};
use std::ptr::NonNull;
use tidelog_types::limits::PAGE_BYTES;

/// The number of block orders (size classes), from 4 KiB to 2 GiB.
const ORDERS: usize = 20;

/// The mapping and its free lists.
#[derive(Debug)]
pub(crate) struct Arena {
    start: NonNull<u8>,
    bytes: usize,
    /// For each order, the first page of each free block.
    free_lists: [Vec<u32>; ORDERS],
    /// For each page that starts a free block: the block's order, and its index in that order's `free_lists` list.
    free_block_starts: Vec<Option<(u8, u32)>>,
}

// SAFETY: an Arena is the sole owner of its mapping, and its bookkeeping is not tied to a thread.
unsafe impl Send for Arena {}

impl Arena {
    /// Maps an arena of `bytes` bytes, rounded down to a whole number of pages and limited to 1 GiB.
    pub(crate) fn new(bytes: usize) -> Result<Arena, Errno> {
        let bytes = bytes.min(1 << 30) / PAGE_BYTES * PAGE_BYTES;
        let start = NonNull::new(sys::map_huge(bytes)?).ok_or(libc::ENOMEM)?;
        let pages = bytes / PAGE_BYTES;
        let mut arena = Arena {
            start,
            bytes,
            free_lists: std::array::from_fn(|_| Vec::new()),
            free_block_starts: vec![None; pages],
        };
        for (order, list) in arena.free_lists.iter_mut().enumerate() {
            list.reserve(pages >> order);
        }
        // Cover the mapping with the largest aligned blocks that fit.
        let mut page = 0;
        while page < pages {
            let max_order = (pages - page).ilog2();
            let order = if page == 0 { max_order } else { max_order.min(page.trailing_zeros()) } as usize;
            arena.push_free(page, order);
            page += 1 << order;
        }
        Ok(arena)
    }

    /// Returns the start address and the length in bytes.
    pub(crate) fn span(&self) -> (NonNull<u8>, usize) {
        (self.start, self.bytes)
    }

    /// Allocates a block of `bytes` bytes, which is a power-of-two number of pages.
    pub(crate) fn allocate(&mut self, bytes: usize) -> Option<NonNull<u8>> {
        let requested_order = order_of(bytes);
        let mut order = (requested_order..ORDERS).find(|order| !self.free_lists[*order].is_empty())?;
        let page = *self.free_lists[order].last()? as usize;
        self.remove_free(page);
        // Halve a larger block until it has the requested size, and free each upper half.
        while order > requested_order {
            order -= 1;
            self.push_free(page + (1 << order), order);
        }
        // SAFETY: the block lies within the mapping.
        Some(unsafe { self.start.add(page * PAGE_BYTES) })
    }

    /// Whether `block` lies in this arena.
    pub(crate) fn contains(&self, block: NonNull<u8>) -> bool {
        let address = block.as_ptr() as usize;
        let start = self.start.as_ptr() as usize;
        (start..start + self.bytes).contains(&address)
    }

    /// Frees a block that [`Arena::allocate`] allocated with the same size.
    pub(crate) fn deallocate(&mut self, block: NonNull<u8>, bytes: usize) {
        assert!(self.contains(block), "the block must belong to this arena");
        let mut page = (block.as_ptr() as usize - self.start.as_ptr() as usize) / PAGE_BYTES;
        let mut order = order_of(bytes);
        assert!(self.free_block_starts[page].is_none(), "double free of an arena block");
        // Merge the block with its buddy for as long as the buddy is free and has the same order.
        while order + 1 < ORDERS {
            let buddy = page ^ (1 << order);
            match self.free_block_starts.get(buddy) {
                Some(Some((buddy_order, _))) if usize::from(*buddy_order) == order => {
                    self.remove_free(buddy);
                    page = page.min(buddy);
                    order += 1;
                }
                _ => break,
            }
        }
        self.push_free(page, order);
    }

    fn push_free(&mut self, page: usize, order: usize) {
        self.free_block_starts[page] = Some((order as u8, self.free_lists[order].len() as u32));
        self.free_lists[order].push(page as u32);
    }

    fn remove_free(&mut self, page: usize) {
        let (order, index) = self.free_block_starts[page].take().expect("the page begins a free block");
        let list = &mut self.free_lists[usize::from(order)];
        list.swap_remove(index as usize);
        // `swap_remove` has moved the list's last block to this index.
        if let Some(moved_page) = list.get(index as usize) {
            self.free_block_starts[*moved_page as usize] = Some((order, index));
        }
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        // SAFETY: `new` created this mapping. Every buffer from it keeps its `BufferPool`, and hence the arena, alive.
        // The io_uring instance that it is registered with pins the pages itself.
        unsafe { sys::unmap(self.start.as_ptr(), self.bytes) }
    }
}

/// The order of the smallest block that holds `bytes` bytes, which is a whole number of pages.
fn order_of(bytes: usize) -> usize {
    (bytes / PAGE_BYTES).max(1).next_power_of_two().trailing_zeros() as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn free_bytes(arena: &Arena) -> usize {
        arena.free_lists.iter().enumerate().map(|(order, list)| list.len() * (PAGE_BYTES << order)).sum()
    }

    proptest! {
        #[test]
        fn blocks_never_overlap_and_coalesce_when_freed(
            pages in 1usize..200,
            steps in proptest::collection::vec((any::<bool>(), 0usize..6, any::<prop::sample::Index>()), 0..200),
        ) {
            let mut arena = Arena::new(pages * PAGE_BYTES).unwrap();
            let initial_free: Vec<Vec<u32>> = arena.free_lists.to_vec();
            let mut allocated: Vec<(NonNull<u8>, usize)> = Vec::new();
            for (should_allocate, order, block_to_free) in steps {
                if should_allocate {
                    let bytes = PAGE_BYTES << order;
                    if let Some(block) = arena.allocate(bytes) {
                        let address = block.as_ptr() as usize;
                        prop_assert_eq!(address % PAGE_BYTES, 0);
                        for (other_block, other_bytes) in &allocated {
                            let other_start = other_block.as_ptr() as usize;
                            prop_assert!(address + bytes <= other_start || other_start + other_bytes <= address);
                        }
                        allocated.push((block, bytes));
                    }
                } else if !allocated.is_empty() {
                    let (block, bytes) = allocated.swap_remove(block_to_free.index(allocated.len()));
                    arena.deallocate(block, bytes);
                }
                let allocated_bytes: usize = allocated.iter().map(|(_, bytes)| bytes).sum();
                prop_assert_eq!(free_bytes(&arena) + allocated_bytes, pages * PAGE_BYTES);
            }
            for (block, bytes) in allocated.drain(..) {
                arena.deallocate(block, bytes);
            }
            let sort_lists = |lists: &[Vec<u32>]| -> Vec<Vec<u32>> {
                lists.iter().map(|list| { let mut list = list.clone(); list.sort_unstable(); list }).collect()
            };
            prop_assert_eq!(sort_lists(&arena.free_lists), sort_lists(&initial_free));
        }
    }

    #[test]
    fn exhausted_arena_fails_allocation() {
        let mut arena = Arena::new(4 * PAGE_BYTES).unwrap();
        let block = arena.allocate(4 * PAGE_BYTES).unwrap();
        assert_eq!(arena.allocate(PAGE_BYTES), None);
        arena.deallocate(block, 4 * PAGE_BYTES);
        assert_eq!(arena.allocate(8 * PAGE_BYTES), None);
        assert!(arena.allocate(PAGE_BYTES).is_some());
    }
}
