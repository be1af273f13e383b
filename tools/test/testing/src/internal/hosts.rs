//! [`Hosts`]: the simulated machines of one kind, and the lifecycle of their processes.

use std::collections::{BTreeMap, btree_map};
use std::convert::Infallible;
use std::ops::{Deref, DerefMut};
use tidelog_client::internal::Driver;
use tidelog_sim::{SimEvent, World};
use tidelog_types::Monotonic;

/// The software on one simulated machine.
pub trait Host: Sized {
    /// The ways in which the process can end by itself.
    type Exit;

    /// Runs one tick. Returns the time at which the next one is due even if no operation completes.
    fn tick(&mut self) -> Result<Option<Monotonic>, Self::Exit>;

    /// Whether a handle has submitted work that needs a tick now. The event loop polls this, because there are no
    /// threads that could wake each other.
    fn has_work(&self) -> bool {
        false
    }

    /// Lets the handles of the process see that time has passed. `now` reads the machine's clock.
    fn advance_clock(&self, _now: impl FnOnce() -> Monotonic) {}

    /// Drops the process. Returns the host if it has state that outlasts its processes.
    fn without_process(self) -> Option<Self> {
        None
    }
}

/// The hosts of one kind, by their IDs in the world. To start one, insert it: the world has scheduled its first tick
/// when its machine was booted.
pub struct Hosts<H> {
    world: World,
    hosts: BTreeMap<u64, H>,
}

impl<H: Host> Hosts<H> {
    /// Creates an empty set.
    pub fn new(world: &World) -> Hosts<H> {
        Hosts { world: world.clone(), hosts: BTreeMap::new() }
    }

    /// Ticks the host that an event concerns, if it is one of these, and drops a process that has exited or crashed.
    /// Returns the host and its exit if the process has ended by itself.
    pub fn handle_event(&mut self, event: SimEvent) -> Option<(u64, H::Exit)> {
        match event {
            SimEvent::Tick(id) => self.tick(id).inspect(|_| self.kill(id)).map(|exit| (id, exit)),
            // The host may have been started again since its crash.
            SimEvent::Down(id) if !self.world.is_up(id) => {
                self.drop_process(id);
                None
            }
            SimEvent::Down(_) | SimEvent::Alarm(_) => None,
        }
    }

    /// Runs one tick of a host, if it is one of these, and schedules the next one. A process that exits is not dropped
    /// yet, so that the caller can inspect it.
    pub fn tick(&mut self, id: u64) -> Option<H::Exit> {
        let next_tick = self.hosts.get_mut(&id)?.tick();
        next_tick.map(|next_tick| self.world.sleep_until(id, next_tick)).err()
    }

    /// Ends a host's process as SIGKILL does.
    pub fn kill(&mut self, id: u64) {
        self.world.kill(id);
        self.drop_process(id);
    }

    /// Simulates a power loss on a host. Writes that were not fsynced may be lost.
    pub fn cut_power(&mut self, id: u64) {
        self.world.crash(id);
        self.drop_process(id);
    }

    /// Drops a process that has ended.
    pub fn drop_process(&mut self, id: u64) {
        if let Some(host) = self.hosts.remove(&id).and_then(Host::without_process) {
            self.hosts.insert(id, host);
        }
    }
}

/// The part of [`Hosts`] that the [event loop](super::EventLoop) needs, whatever the kind of the hosts.
pub trait HostSet {
    /// Schedules an immediate tick of each host that [has work](Host::has_work).
    fn wake_busy_hosts(&self);

    /// [Advances the clock](Host::advance_clock) of each host.
    fn advance_clocks(&self);
}

impl<H: Host> HostSet for Hosts<H> {
    fn wake_busy_hosts(&self) {
        self.hosts.iter().filter(|(_, host)| host.has_work()).for_each(|(id, _)| self.world.wake(*id));
    }

    fn advance_clocks(&self) {
        self.hosts.iter().for_each(|(id, host)| host.advance_clock(|| self.world.clock(*id).now));
    }
}

impl<H> Deref for Hosts<H> {
    type Target = BTreeMap<u64, H>;

    fn deref(&self) -> &BTreeMap<u64, H> {
        &self.hosts
    }
}

impl<H> DerefMut for Hosts<H> {
    fn deref_mut(&mut self) -> &mut BTreeMap<u64, H> {
        &mut self.hosts
    }
}

impl<'a, H> IntoIterator for &'a Hosts<H> {
    type Item = (&'a u64, &'a H);
    type IntoIter = btree_map::Iter<'a, u64, H>;

    fn into_iter(self) -> Self::IntoIter {
        self.hosts.iter()
    }
}

/// The production client.
impl Host for Driver {
    type Exit = Infallible;

    fn tick(&mut self) -> Result<Option<Monotonic>, Infallible> {
        Ok(Driver::tick(self))
    }

    fn has_work(&self) -> bool {
        Driver::has_work(self)
    }

    fn advance_clock(&self, now: impl FnOnce() -> Monotonic) {
        self.set_time(now());
    }
}
