//! The owner of a log in a random run: it trims, sets cursors, takes over and seals.

use super::Random;
use crate::world::World;
use tidelog_consensus::{Admitted, Proposal};
use tidelog_types::{Fence, Index, Offset, SessionKey};

/// Returns the fence that node `on` would admit, if a writer has taken the partition over.
pub(super) fn writer(world: &World, on: u64) -> Option<Fence> {
    world.node(on).replica.as_ref()?.log().newest_state().writer().map(Fence::writer)
}

/// Sends one request to node `on`. Some places are out of bounds, and some take-overs are retries. Returns whether the
/// request became an entry.
pub(super) fn turn(world: &mut World, on: u64, random: &mut Random, number: u64, may_seal: bool) -> bool {
    let Some(replica) = &world.node(on).replica else { return false };
    let end = replica.log().next_offset().unwrap_or_default().0;
    let at = Offset((end + 2).saturating_sub(random.below(40))).into();
    let fence = writer(world, on).map(|fence| Fence::writer(fence.token - random.below(2)));
    let proposal = match random.below(10) {
        0..3 => Proposal::Trim { below: at, hint: Index::ZERO, by: fence.into() },
        3 if may_seal => Proposal::Seal { by: fence.into() },
        3 | 4 => {
            let token = random.one_in(2).then(|| random.below(number));
            Proposal::TakeOver { key: SessionKey(u128::from(number / 64) << 64), token, window: 0 }
        }
        _ => {
            let name = if random.one_in(2) { "a" } else { "b" }.parse().unwrap();
            Proposal::Cursor {
                name,
                at: (!random.one_in(3)).then_some(at),
                expiry_ms: 50 * random.below(8),
                by: fence.into(),
            }
        }
    };
    let name = format!("o{number}");
    matches!(world.submit(on, &name, &name, proposal), Some(Ok(Admitted::New(_))))
}
