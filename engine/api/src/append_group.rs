//! [`AppendGroup`]: the responses to single-record appends that travel in one request.
//!
//! Such appends nearly always succeed together, and get consecutive offsets. The group therefore stores one
//! acknowledgement, and the future of an append holds only the group and its own index in the group. The appends can
//! still get separate outcomes, for example if some of them are rejected.
//!
//! As in [`crate::response`], no waker is woken or dropped while the lock is held.

use crate::Error;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};
use tidelog_protocol::{Appended, IndexedResults, Reply};
use tidelog_types::{Offset, Offsets, Position};

/// The state that the futures of a group share with their [`Responder`](crate::response::Responder).
#[derive(Debug, Default)]
pub(crate) struct AppendGroup {
    /// The offset of the first append, the position of the log entry and the state machine's results, if one response
    /// has acknowledged all appends. It is set before the wakers are taken.
    acknowledgement: OnceLock<(Offset, Position, IndexedResults)>,
    members: Mutex<Members>,
}

/// The state of the individual appends. Both lists use the index of an append in its group, and grow only as needed.
#[derive(Debug, Default)]
struct Members {
    wakers: Vec<Option<Waker>>,
    /// The separate results that have not been taken yet.
    results: Vec<Option<Result<Reply, Error>>>,
}

/// Returns the item at `index`, and extends the list if necessary.
#[inline]
fn item_at<T>(list: &mut Vec<Option<T>>, index: usize) -> &mut Option<T> {
    while list.len() <= index {
        list.push(None);
    }
    &mut list[index]
}

impl AppendGroup {
    /// Acknowledges all appends, and adds the waiting tasks to `wakers`.
    pub(crate) fn acknowledge(&self, appended: Appended, wakers: &mut Vec<Waker>) {
        let acknowledgement =
            (appended.offsets.start, appended.position, IndexedResults::new(appended.into_results()));
        assert!(self.acknowledgement.set(acknowledgement).is_ok(), "a group got a second response");
        wakers.extend(std::mem::take(&mut self.lock().wakers).into_iter().flatten());
    }

    /// Stores the result of one append, and returns its waiting task.
    pub(crate) fn store(&self, index: usize, result: Result<Reply, Error>) -> Option<Waker> {
        let mut members = self.lock();
        *item_at(&mut members.results, index) = Some(result);
        members.wakers.get_mut(index)?.take()
    }

    #[inline]
    fn lock(&self) -> MutexGuard<'_, Members> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The handle through which the caller receives the response to one append of a group.
#[derive(Debug)]
pub struct GroupMember {
    group: Arc<AppendGroup>,
    index: u32,
}

impl GroupMember {
    #[inline]
    pub(crate) fn new(group: Arc<AppendGroup>, index: u32) -> GroupMember {
        GroupMember { group, index }
    }

    /// Returns the response if it has arrived. Otherwise `cx` is woken when it arrives.
    #[inline]
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<Result<Reply, Error>> {
        loop {
            if let Some((first_offset, position, results)) = self.group.acknowledgement.get() {
                let offsets = Offsets::new(first_offset.plus(self.index.into()), 1);
                let results = results.get(self.index as usize);
                return Poll::Ready(Ok(Reply::Appended { offsets, position: *position, results }));
            }
            let mut members = self.group.lock();
            if let Some(result) = members.results.get_mut(self.index as usize).and_then(Option::take) {
                return Poll::Ready(result);
            }
            // An acknowledgement that has arrived meanwhile may already have taken the wakers.
            if self.group.acknowledgement.get().is_none() {
                let _old_waker =
                    item_at(&mut members.wakers, self.index as usize).replace(cx.waker().clone());
                drop(members);
                return Poll::Pending;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Pending;
    use crate::response::Responder;
    use tidelog_protocol::RequestError;

    fn group_of_three() -> (Responder, [Pending<Appended>; 3]) {
        let mut responder = Responder::for_group();
        let members = [(); 3].map(|()| Pending::appended(responder.join_group().unwrap()));
        (responder, members)
    }

    #[test]
    fn members_get_their_offsets_and_results_from_another_thread() {
        for first in 0..2000 {
            let (responder, members) = group_of_three();
            let thread = std::thread::spawn(move || {
                let mut wakers = Vec::new();
                let results = [b"0", b"1", b"2"].into_iter().map(|result| Ok(&result[..])).collect();
                let appended = Appended::new(Offsets::new(Offset(first), 3), Position::ZERO, results);
                responder.acknowledge_each(appended, &mut wakers);
                wakers.into_iter().for_each(Waker::wake);
            });
            for (index, member) in (0..).zip(members) {
                let appended = member.wait().unwrap();
                assert_eq!(appended.offsets.start.0, first + index);
                assert_eq!(appended.result().unwrap(), index.to_string());
            }
            thread.join().unwrap();
        }
    }

    #[test]
    fn members_can_get_separate_results() {
        let (responder, members) = group_of_three();
        responder.split().nth(1).unwrap().fail(Error::Full);
        let unknown = || Err(RequestError::Unknown.into());
        assert_eq!(members.map(Pending::wait), [unknown(), Err(Error::Full), unknown()]);
    }
}
