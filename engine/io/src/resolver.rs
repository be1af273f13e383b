//! Resolves host names in [`Op::Connect`] and [`Op::Listen`] for the real (not simulated) backends.
//!
//! The system resolver blocks, so each lookup runs on its own thread. Nothing is cached, so every operation gets the
//! current addresses of its name. A connect tries them one after another until one succeeds.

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

/// A host name with its addresses, or with the error from its lookup.
type Resolution = (String, Result<Vec<SocketAddr>, String>);

/// An operation whose address is a host name.
struct UnresolvedOp {
    tag: IoTag,
    is_listen: bool,
    address: Address,
    /// The addresses that have not been tried yet. The last one is tried next.
    untried: Vec<SocketAddr>,
}

impl UnresolvedOp {
    fn failure(&self, message: String) -> Completion {
        let operation = if self.is_listen { "listen" } else { "connect" };
        Completion { tag: self.tag, result: Err(misuse(operation, &self.address, message)) }
    }
}

/// Resolves the host names of operations on background threads.
pub(crate) struct Resolver {
    /// The function that resolves a name. Tests replace it.
    lookup: fn(&str) -> std::io::Result<Vec<SocketAddr>>,
    /// The channel through which the lookup threads report their results.
    result_tx: Sender<Resolution>,
    result_rx: Receiver<Resolution>,
    /// The operations that wait for a lookup, by host name.
    waiting: BTreeMap<String, Vec<UnresolvedOp>>,
    /// Connects in flight in the backend that still have untried addresses.
    connecting: Vec<UnresolvedOp>,
    /// The number of connects so far. It rotates the first address that a connect tries, so that one unresponsive
    /// address does not delay every connect.
    connect_count: usize,
}

impl Default for Resolver {
    fn default() -> Resolver {
        let (result_tx, result_rx) = channel();
        Resolver {
            lookup: |name| Ok((name, 0).to_socket_addrs()?.collect()),
            result_tx,
            result_rx,
            waiting: BTreeMap::new(),
            connecting: Vec::new(),
            connect_count: 0,
        }
    }
}

impl Resolver {
    /// Returns the socket address if `address` is an IP address. For a host name it starts a lookup and returns `None`,
    /// and [`Self::advance`] returns the operation later.
    ///
    /// # Errors
    /// If too many lookups are in progress.
    pub(crate) fn resolve(
        &mut self,
        tag: IoTag,
        is_listen: bool,
        address: Address,
        waker: impl FnOnce() -> Waker,
    ) -> Result<Option<SocketAddr>, IoError> {
        let Some(name) = address.name() else { return Ok(address.socket()) };
        let to_error = |reason: String| misuse("look up", &address, reason);
        let waiting_count = self.waiting.get(name).map_or(0, Vec::len);
        if waiting_count >= WAITING_MAX || waiting_count == 0 && self.waiting.len() >= LOOKUPS_MAX {
            return Err(to_error("too many pending DNS lookups".into()));
        }
        if waiting_count == 0 {
            let name = name.to_owned();
            let lookup = self.lookup;
            let result_tx = self.result_tx.clone();
            let waker = waker();
            let work = move || {
                crate::cores::unpin();
                let addresses = lookup(&name).map_err(|error| error.to_string());
                // The backend may have been dropped in the meantime.
                if result_tx.send((name, addresses)).is_ok() {
                    waker.wake();
                }
            };
            let thread = std::thread::Builder::new().name("tidelog-resolve".into());
            thread.spawn(work).map_err(|error| to_error(error.to_string()))?;
        }
        let waiting = self.waiting.entry(name.to_owned()).or_default();
        waiting.push(UnresolvedOp { tag, is_listen, address, untried: Vec::new() });
        Ok(None)
    }

    /// Whether no operation with a host name is in progress.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.connecting.is_empty()
    }

    /// Returns the operations to submit next, with their host names replaced by IP addresses. `ready` holds the
    /// completions that the backend has not returned yet. This removes from it the failed connects that will be retried
    /// at another address, and adds a completion for each failed lookup.
    pub(crate) fn advance(&mut self, ready: &mut Vec<Completion>) -> Vec<(IoTag, Op)> {
        let mut to_submit = Vec::new();
        for op in std::mem::take(&mut self.connecting) {
            match ready.iter().position(|completion| completion.tag == op.tag) {
                None => self.connecting.push(op),
                Some(i) if ready[i].result.is_err() => {
                    ready.remove(i);
                    to_submit.push(op);
                }
                Some(_) => {}
            }
        }
        while let Ok((name, addresses)) = self.result_rx.try_recv() {
            for mut op in self.waiting.remove(&name).unwrap_or_default() {
                match &addresses {
                    Ok(addresses) if addresses.is_empty() => {
                        ready.push(op.failure("the host name resolves to no address".into()))
                    }
                    Ok(addresses) => {
                        op.untried.clone_from(addresses);
                        // Sort in descending order, because addresses are taken from the end. A listener then binds the
                        // same, lowest address at every start, and prefers IPv4.
                        op.untried.sort_unstable_by(|a, b| b.cmp(a));
                        if !op.is_listen {
                            op.untried.rotate_right(self.connect_count % addresses.len());
                            self.connect_count = self.connect_count.wrapping_add(1);
                        }
                        to_submit.push(op);
                    }
                    Err(reason) => ready.push(op.failure(reason.clone())),
                }
            }
        }
        to_submit.into_iter().filter_map(|op| self.try_next(op)).collect()
    }

    /// Returns the operation with its next untried address.
    fn try_next(&mut self, mut op: UnresolvedOp) -> Option<(IoTag, Op)> {
        let address = Address::from(op.untried.pop()?).with_port(op.address.port());
        if op.is_listen {
            // Never retry a listen: "address in use" must be reported, and binding another address of the name would
            // hide the process that holds this one.
            return Some((op.tag, Op::Listen { address }));
        }
        let tag = op.tag;
        if !op.untried.is_empty() {
            self.connecting.push(op);
        }
        Some((tag, Op::Connect { address }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAG: IoTag = IoTag::net(1);

    /// Submits a connect to port 7 of `name`, and waits for the lookup. The name `two` has two addresses, and any other
    /// name is unknown.
    fn connect(resolver: &mut Resolver, name: &str) {
        let (wake_tx, wake_rx) = channel();
        let waker = || Waker::new(move || wake_tx.send(()).expect("the test is waiting"));
        resolver.lookup = |name| match name {
            "two" => Ok(vec![([10, 0, 0, 2], 0).into(), ([10, 0, 0, 1], 0).into()]),
            _ => Err(std::io::Error::other("not known")),
        };
        let is_listen = false;
        assert_eq!(resolver.resolve(TAG, is_listen, format!("{name}:7").parse().unwrap(), waker), Ok(None));
        wake_rx.recv().unwrap();
    }

    /// Advances the resolver, and returns the addresses of the connects that it wants submitted.
    fn next_connects(resolver: &mut Resolver, ready: &mut Vec<Completion>) -> Vec<String> {
        let address = |(_, op)| match op {
            Op::Connect { address } => address.to_string(),
            other => panic!("expected a connect, got {other:?}"),
        };
        resolver.advance(ready).into_iter().map(address).collect()
    }

    #[test]
    fn connect_tries_each_address_and_reports_last_failure() {
        let mut resolver = Resolver::default();
        let failed_connect = || vec![Completion { tag: TAG, result: Err(misuse("connect", "", "refused")) }];
        // Each connect starts at a different address.
        for [first, second] in [["10.0.0.1:7", "10.0.0.2:7"], ["10.0.0.2:7", "10.0.0.1:7"]] {
            connect(&mut resolver, "two");
            assert_eq!(next_connects(&mut resolver, &mut Vec::new()), [first]);
            // The first failure is hidden from the caller, and the second address is tried.
            let mut ready = failed_connect();
            assert_eq!((next_connects(&mut resolver, &mut ready), ready.len()), (vec![second.to_owned()], 0));
            // No address is left, so the second failure is reported.
            let mut ready = failed_connect();
            assert_eq!((next_connects(&mut resolver, &mut ready).len(), ready.len()), (0, 1));
            assert!(resolver.is_idle());
        }
    }

    #[test]
    fn unknown_host_name_fails_operation() {
        let mut resolver = Resolver::default();
        let mut ready = Vec::new();
        connect(&mut resolver, "none");
        assert!(next_connects(&mut resolver, &mut ready).is_empty() && resolver.is_idle());
        assert_eq!(ready[0].result.as_ref().unwrap_err().to_string(), "connect none:7: not known");
    }
}
