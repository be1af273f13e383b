//! [`Line`]: the callers who wait for room.

use std::collections::VecDeque;

/// A queue of callers who may give up. It refuses nobody: each caller holds a future, so the program bounds their number.
/// Callers that have given up are removed whenever the queue has doubled.
#[derive(Debug)]
pub struct Line<T> {
    callers: VecDeque<T>,
    /// The length after the last removal.
    swept: usize,
    is_gone: fn(&T) -> bool,
}

impl<T> Line<T> {
    /// Creates an empty line. `is_gone` tells whether a caller has given up.
    pub fn new(is_gone: fn(&T) -> bool) -> Line<T> {
        Line { callers: VecDeque::new(), swept: 0, is_gone }
    }

    /// The number of callers, including some that may have given up.
    pub fn len(&self) -> usize {
        self.callers.len()
    }

    /// Whether nobody waits.
    pub fn is_empty(&self) -> bool {
        self.callers.is_empty()
    }

    /// Adds a caller at the end.
    pub fn push(&mut self, caller: T) {
        if self.callers.len() > 2 * self.swept {
            self.callers.retain(|caller| !(self.is_gone)(caller));
            self.swept = self.callers.len();
        }
        self.callers.push_back(caller);
    }

    /// Takes the first caller who still waits, if `fits` accepts it. Nobody overtakes it.
    pub fn pop_if(&mut self, fits: impl FnOnce(&T) -> bool) -> Option<T> {
        while self.callers.pop_front_if(|caller| (self.is_gone)(caller)).is_some() {}
        self.swept = self.swept.min(self.callers.len());
        self.callers.pop_front_if(|caller| fits(caller))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_who_give_up_behind_one_who_waits_take_no_memory() {
        let mut line = Line::new(|is_gone: &bool| *is_gone);
        [false].into_iter().chain([true; 1000]).for_each(|caller| line.push(caller));
        assert!(line.len() <= 4 && line.pop_if(|_| false).is_none());
        assert_eq!((line.pop_if(|_| true), line.pop_if(|_| true), line.len()), (Some(false), None, 0));
    }
}
