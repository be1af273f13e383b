//! The blocking backend inside a `Guest`. The host watches an eventfd to learn when the guest has work, but epoll
//! cannot signal an eventfd, so a helper thread forwards the socket events.

use super::BlockingIo;
use super::sockets::Poller;
use crate::files::Files;
use crate::guest::{HostedBackEnd, system_error};
use crate::waking::WakeFd;
use crate::{BackEndError, IoOptions, Waker};
use core::time::Duration;
use tidelog_types::Monotonic;

/// A thread that signals the guest's eventfd whenever one of its sockets has an event. It never reads from the sockets.
/// Dropping this value stops the thread.
pub(super) struct SocketWatcher {
    stop: Waker,
}

impl SocketWatcher {
    fn start(sockets: &Poller, guest_wake_fd: WakeFd) -> Result<SocketWatcher, BackEndError> {
        let stop = WakeFd::new(libc::EFD_NONBLOCK).map_err(system_error("eventfd"))?;
        let mut poller = Poller::nested(sockets, &stop).map_err(system_error("epoll"))?;
        let watcher = SocketWatcher { stop: stop.waker() };
        let run = move || {
            crate::cores::unpin();
            // `begin_sleep` returns `false`, and `end_sleep` returns `true`, once `stop` has been woken.
            while stop.begin_sleep() {
                poller.wait(None);
                if stop.end_sleep() {
                    return;
                }
                guest_wake_fd.signal();
            }
        };
        match std::thread::Builder::new().name("tidelog-sockets".into()).spawn(run) {
            Ok(_) => Ok(watcher),
            Err(error) => {
                Err(BackEndError::System { operation: "starting a thread", message: error.to_string() })
            }
        }
    }
}

impl Drop for SocketWatcher {
    fn drop(&mut self) {
        self.stop.wake();
    }
}

impl BlockingIo {
    /// Opens the backend for a guest whose host watches `wake_fd`. File operations always run on file threads,
    /// because they would block the host.
    pub(crate) fn open_hosted(options: &IoOptions, wake_fd: &WakeFd) -> Result<BlockingIo, BackEndError> {
        let mut io = BlockingIo::open(options)?;
        io.files = Files::on_threads(options, wake_fd);
        // This backend never sleeps itself, so its wakers must wake the guest instead.
        io.wake_fd.redirect(wake_fd.waker());
        io.watcher = Some(SocketWatcher::start(&io.poller, wake_fd.clone())?);
        Ok(io)
    }
}

impl HostedBackEnd for BlockingIo {
    fn is_idle(&mut self) -> bool {
        self.files.collect(&mut self.ready);
        // The watcher thread sees only new events, so the epoll instance must be drained before the guest goes idle.
        self.poll_events(Some(Duration::ZERO)) == 0 && self.try_queue.is_empty() && self.ready.is_empty()
    }

    fn quiet_completions(&self) -> usize {
        self.quiet.returned()
    }

    fn poll_shutdown(&mut self) -> Option<Monotonic> {
        self.files.poll_shutdown()
    }
}
