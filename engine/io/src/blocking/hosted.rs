//! The blocking back-end inside a guest. A host watches an eventfd, and epoll cannot signal one, so a thread does.

use super::BlockingIo;
use super::sockets::Poller;
use crate::guest::{HostedBackEnd, system};
use crate::waking::WakeFd;
use crate::{BackEndError, IoOptions, Waker};
use core::time::Duration;
use tidelog_types::Monotonic;

/// The thread that signals a guest's eventfd at each event of its sockets. It reads nothing from them. Dropping it ends the thread.
pub(super) struct SocketWatcher {
    stop: Waker,
}

impl SocketWatcher {
    fn start(sockets: &Poller, guest: WakeFd) -> Result<SocketWatcher, BackEndError> {
        let stop = WakeFd::new(libc::EFD_NONBLOCK).map_err(system("eventfd"))?;
        let mut poller = Poller::around(sockets, &stop).map_err(system("epoll"))?;
        let watcher = SocketWatcher { stop: stop.waker() };
        let run = move || {
            crate::cores::unpin();
            while stop.begin_sleep() {
                poller.wait(None);
                if stop.end_sleep() {
                    return;
                }
                guest.signal();
            }
        };
        match std::thread::Builder::new().name("tidelog-sockets".into()).spawn(run) {
            Ok(_) => Ok(watcher),
            Err(error) => Err(BackEndError::System { what: "starting a thread", message: error.to_string() }),
        }
    }
}

impl Drop for SocketWatcher {
    fn drop(&mut self) {
        self.stop.wake();
    }
}

impl BlockingIo {
    /// Opens the back-end for a guest whose host watches `bell`. The guest gives it no file operations.
    pub(crate) fn open_hosted(options: &IoOptions, bell: &WakeFd) -> Result<BlockingIo, BackEndError> {
        let mut io = BlockingIo::open(options)?;
        io.bell.redirect(bell.waker());
        io.watcher = Some(SocketWatcher::start(&io.poller, bell.clone())?);
        Ok(io)
    }
}

impl HostedBackEnd for BlockingIo {
    fn is_quiet(&mut self) -> bool {
        // The watcher sees only new events, so none may be left in the epoll instance.
        self.watch(Some(Duration::ZERO)) == 0 && self.hopeful.is_empty() && self.ready.is_empty()
    }

    fn quiet_completions(&self) -> usize {
        self.quiet.returned()
    }

    fn leave(&mut self) -> Option<Monotonic> {
        None
    }
}
