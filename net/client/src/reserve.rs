//! Reservations: waiting for room for an append, instead of retrying on [`Error::Full`].
//!
//! Only the client's thread grants and counts room. Granted room counts like a request in flight until it is used or
//! released.

use crate::{ClientCore, Error};
use std::collections::VecDeque;
use tidelog_api::backend::Grant;

/// The most callers that may wait for room at one client.
const WAITING_MAX: usize = 1024;

/// The callers who wait for room, in their order, each with the bytes that it wants.
#[derive(Default)]
pub(crate) struct Waiting {
    asks: VecDeque<(usize, Grant)>,
}

impl Waiting {
    pub(crate) fn is_empty(&self) -> bool {
        self.asks.is_empty()
    }

    pub(crate) fn push(&mut self, bytes: usize, grant: Grant) {
        if self.asks.len() < WAITING_MAX {
            self.asks.push_back((bytes, grant));
        } else {
            grant.refuse(Error::Full);
        }
    }

    /// Grants the available room to the callers in order. A small reservation does not overtake a large one.
    pub(crate) fn grant(&mut self, core: &mut ClientCore) {
        self.asks.retain(|(_, grant)| !grant.is_gone());
        while let Some((bytes, grant)) = self.asks.pop_front_if(|(bytes, _)| core.reserve(*bytes)) {
            if !grant.give() {
                core.give_back(bytes);
            }
        }
    }
}
