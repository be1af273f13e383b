//! Reservations: waiting for room for an append, instead of retrying on [`Error::Full`](crate::Error::Full).
//!
//! Only the client's thread grants and counts room. Granted room counts like a request in flight until it is used or
//! released.

use crate::ClientCore;
use tidelog_api::backend::{Grant, Line};

/// The callers who wait for room, in their order, each with the bytes that it wants.
pub(crate) struct Waiting(Line<(usize, Grant)>);

impl Waiting {
    pub(crate) fn new() -> Waiting {
        Waiting(Line::new(|(_, grant)| grant.is_gone()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn push(&mut self, bytes: usize, grant: Grant) {
        self.0.push((bytes, grant));
    }

    /// Grants the available room to the callers in order. A small reservation does not overtake a large one.
    pub(crate) fn grant(&mut self, core: &mut ClientCore) {
        while let Some((bytes, grant)) = self.0.pop_if(|(bytes, _)| core.reserve(*bytes)) {
            if !grant.give() {
                core.give_back(bytes);
            }
        }
    }
}
