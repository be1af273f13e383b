//! The simulated process of a command-line tool: a production client, and one command at a time that uses it.

use crate::profile::Profile;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use tidelog_net::ClientOptions;
use tidelog_net::client::Client;
use tidelog_net::client::internal::Driver;
use tidelog_sim::World;

/// Records that the command must be polled again. A waker that does nothing would not suffice, because the streams that
/// run a backup's requests concurrently sometimes yield although they have work left.
#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A process whose commands end with a `T`. Dropping it kills the process.
pub(super) struct ToolProcess<T> {
    id: u64,
    world: World,
    command: Option<Pin<Box<dyn Future<Output = T>>>>,
    is_woken: Arc<WakeFlag>,
    steps: u64,
    driver: Driver,
}

impl<T> ToolProcess<T> {
    /// Starts a process on the machine `id`, as a client of the cluster that has this profile.
    pub(super) fn boot(id: u64, world: &World, profile: &Profile) -> ToolProcess<T> {
        let addresses = profile.addresses(world).into_iter().map(|(_, address)| address).collect();
        let driver =
            Driver::new(Box::new(world.boot(id)), ClientOptions::new(addresses).cluster("simulated"));
        ToolProcess { id, world: world.clone(), command: None, is_woken: Arc::default(), steps: 0, driver }
    }

    pub(super) fn client(&self) -> Client {
        self.driver.client().clone()
    }

    /// Runs `command` from the next tick on.
    pub(super) fn start(&mut self, command: impl Future<Output = T> + 'static) {
        self.command = Some(Box::pin(command));
        self.steps = 0;
        self.is_woken.0.store(true, Ordering::Relaxed);
        self.world.wake(self.id);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.command.is_none()
    }

    /// Returns how often the command has been polled. A fault that waits for a number of steps is as likely to hit a
    /// short and busy part of the command as a long wait.
    pub(super) fn steps(&self) -> u64 {
        self.steps
    }

    /// Runs one tick, and returns the command's result if it has ended.
    pub(super) fn tick(&mut self) -> Option<T> {
        self.driver.set_time(self.world.clock(self.id).now);
        let deadline = self.driver.tick();
        let waker = Waker::from(self.is_woken.clone());
        let mut result = None;
        while self.is_woken.0.swap(false, Ordering::Relaxed)
            && let Some(command) = &mut self.command
        {
            self.steps += 1;
            if let Poll::Ready(value) = command.as_mut().poll(&mut Context::from_waker(&waker)) {
                self.command = None;
                result = Some(value);
            }
        }
        let immediate_tick_at = self.driver.has_work().then(|| self.world.clock(self.id).now);
        self.world.sleep_until(self.id, immediate_tick_at.or(deadline));
        result
    }
}
