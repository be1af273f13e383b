//! Host names in [`Op::Connect`] and [`Op::Listen`], for the back-ends of the real system.
//!
//! The system's resolver blocks, so each lookup runs on a thread of its own. Nothing is cached: every operation gets
//! the present addresses of its name. A connect tries them one after the other, until one works.

use crate::sys::misuse;
use crate::{Completion, IoError, IoTag, Op, Waker};
use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{Receiver, Sender, channel};
use tidelog_types::Address;

/// Maximum concurrent lookups. Operations with the same name share a lookup.
const LOOKUPS_MAX: usize = 128;
/// Maximum operations that wait for one lookup.
const WAITING_MAX: usize = 256;

/// A name, and its addresses or the reason why it has none.
type Resolution = (String, Result<Vec<SocketAddr>, String>);

/// An operation whose address is a host name.
struct UnresolvedOp {
    tag: IoTag,
    listens: bool,
    address: Address,
    /// The addresses that were not tried yet, the next one last.
    untried: Vec<SocketAddr>,
}

impl UnresolvedOp {
    fn failure(&self, message: String) -> Completion {
        let operation = if self.listens { "listen" } else { "connect" };
        Completion { tag: self.tag, result: Err(misuse(operation, &self.address, message)) }
    }
}

/// Resolves the host names of operations on background threads.
pub(crate) struct Resolver {
    look_up: fn(&str) -> std::io::Result<Vec<SocketAddr>>,
    answers: (Sender<Resolution>, Receiver<Resolution>),
    waiting: BTreeMap<String, Vec<UnresolvedOp>>,
    /// Operations in flight in the back-end that still have untried addresses.
    trying: Vec<UnresolvedOp>,
    /// The number of connects so far. Connects start at different addresses, so that an unresponsive address does not
    /// hold up all of them.
    connects: usize,
}

impl Default for Resolver {
    fn default() -> Resolver {
        Resolver {
            look_up: |name| Ok((name, 0).to_socket_addrs()?.collect()),
            answers: channel(),
            waiting: BTreeMap::new(),
            trying: Vec::new(),
            connects: 0,
        }
    }
}

impl Resolver {
    /// Returns the IP address of an operation. For a host name it returns `None`, and [`Self::advance`] returns the
    /// operation later.
    ///
    /// # Errors
    /// If too many lookups are under way.
    pub(crate) fn socket(
        &mut self,
        tag: IoTag,
        listens: bool,
        address: Address,
        waker: impl FnOnce() -> Waker,
    ) -> Result<Option<SocketAddr>, IoError> {
        let Some(name) = address.name() else { return Ok(address.socket()) };
        let refuse = |why: String| misuse("look up", &address, why);
        let waiting = self.waiting.get(name).map_or(0, Vec::len);
        if waiting >= WAITING_MAX || waiting == 0 && self.waiting.len() >= LOOKUPS_MAX {
            return Err(refuse("too many lookups wait for the name service".into()));
        }
        if waiting == 0 {
            let (name, look_up, answers, waker) =
                (name.to_owned(), self.look_up, self.answers.0.clone(), waker());
            let work = move || {
                crate::cores::unpin();
                let found = look_up(&name).map_err(|error| error.to_string());
                // The back-end may be gone.
                if answers.send((name, found)).is_ok() {
                    waker.wake();
                }
            };
            let thread = std::thread::Builder::new().name("tidelog-resolve".into());
            thread.spawn(work).map_err(|error| refuse(error.to_string()))?;
        }
        let waiting = self.waiting.entry(name.to_owned()).or_default();
        waiting.push(UnresolvedOp { tag, listens, address, untried: Vec::new() });
        Ok(None)
    }

    /// Whether no operation with a host name is under way.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.trying.is_empty()
    }

    /// Returns the operations to submit next, with IP addresses. Removes from `ready` the failures that will be
    /// retried, and adds the failed lookups.
    pub(crate) fn advance(&mut self, ready: &mut Vec<Completion>) -> Vec<(IoTag, Op)> {
        let mut next = Vec::new();
        for named in std::mem::take(&mut self.trying) {
            match ready.iter().position(|done| done.tag == named.tag) {
                None => self.trying.push(named),
                Some(at) if ready[at].result.is_err() => {
                    ready.remove(at);
                    next.push(named);
                }
                Some(_) => {}
            }
        }
        while let Ok((name, found)) = self.answers.1.try_recv() {
            for mut named in self.waiting.remove(&name).unwrap_or_default() {
                match &found {
                    Ok(found) if found.is_empty() => {
                        ready.push(named.failure("the name has no address".into()))
                    }
                    Ok(found) => {
                        named.untried.clone_from(found);
                        // A listener takes the same address at every start, and prefers IPv4.
                        named.untried.sort_unstable_by(|a, b| b.cmp(a));
                        if !named.listens {
                            named.untried.rotate_right(self.connects % found.len());
                            self.connects = self.connects.wrapping_add(1);
                        }
                        next.push(named);
                    }
                    Err(why) => ready.push(named.failure(why.clone())),
                }
            }
        }
        next.into_iter().filter_map(|named| self.try_next(named)).collect()
    }

    fn try_next(&mut self, mut named: UnresolvedOp) -> Option<(IoTag, Op)> {
        let address = Address::from(named.untried.pop()?).with_port(named.address.port());
        if named.listens {
            // An address in use must be reported. Trying another address of the name would hide the process that holds
            // it.
            return Some((named.tag, Op::Listen { address }));
        }
        let tag = named.tag;
        if !named.untried.is_empty() {
            self.trying.push(named);
        }
        Some((tag, Op::Connect { address }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAG: IoTag = IoTag::net(1);

    /// Submits a connect to a name with two addresses, and waits for the lookup.
    fn connect(resolver: &mut Resolver, name: &str) {
        let (woken, wakes) = channel();
        let waker = || Waker::new(move || woken.send(()).expect("the test waits"));
        resolver.look_up = |name| match name {
            "two" => Ok(vec![([10, 0, 0, 2], 0).into(), ([10, 0, 0, 1], 0).into()]),
            _ => Err(std::io::Error::other("not known")),
        };
        assert_eq!(resolver.socket(TAG, false, format!("{name}:7").parse().unwrap(), waker), Ok(None));
        wakes.recv().unwrap();
    }

    fn dialled(resolver: &mut Resolver, ready: &mut Vec<Completion>) -> Vec<String> {
        let address = |(_, op)| match op {
            Op::Connect { address } => address.to_string(),
            other => panic!("{other:?}"),
        };
        resolver.advance(ready).into_iter().map(address).collect()
    }

    #[test]
    fn each_address_of_a_name_is_tried_and_the_last_failure_is_reported() {
        let mut resolver = Resolver::default();
        let failed = || vec![Completion { tag: TAG, result: Err(misuse("connect", "", "refused")) }];
        for [first, second] in [["10.0.0.1:7", "10.0.0.2:7"], ["10.0.0.2:7", "10.0.0.1:7"]] {
            connect(&mut resolver, "two");
            assert_eq!(dialled(&mut resolver, &mut Vec::new()), [first]);
            let mut ready = failed();
            assert_eq!((dialled(&mut resolver, &mut ready), ready.len()), (vec![second.to_owned()], 0));
            let mut ready = failed();
            assert_eq!((dialled(&mut resolver, &mut ready).len(), ready.len()), (0, 1));
            assert!(resolver.is_idle());
        }
    }

    #[test]
    fn a_name_that_is_not_known_fails_the_operation() {
        let (mut resolver, mut ready) = (Resolver::default(), Vec::new());
        connect(&mut resolver, "none");
        assert!(dialled(&mut resolver, &mut ready).is_empty() && resolver.is_idle());
        assert_eq!(ready[0].result.as_ref().unwrap_err().to_string(), "connect none:7: not known");
    }
}
