//! A program's watch of the key space. It goes on at any node, and now and then begins again at an earlier version.

use super::{ProgramAnswer, ProgramRequest};
use crate::checkers::{Checkers, OWNED, Verdict, broken};
use tidelog_metadata::{Answer, Query};
use tidelog_sim::Random;

/// All keys, those of the programs, some of them, and those of the other clients.
const PREFIXES: [&str; 4] = ["", OWNED, "owned/1", "key"];
/// An answer with so many bytes of values may not have had room for all changes.
const LARGE_BYTES: usize = 4 << 10;

/// The state of one watch.
pub(super) struct Watcher {
    /// Whether the watch always covers all keys.
    whole: bool,
    prefix: &'static str,
    from: u64,
    behind: bool,
}

impl Watcher {
    pub(super) const fn new(whole: bool) -> Watcher {
        Watcher { whole, prefix: "", from: 1, behind: false }
    }

    /// Whether to query again without a pause.
    pub(super) const fn is_behind(&self) -> bool {
        self.behind
    }

    pub(super) fn ask(&mut self, random: &mut Random) -> ProgramRequest {
        if !std::mem::take(&mut self.behind) && random.below(if self.whole { 40 } else { 12 }) == 0 {
            let back = if random.below(4) == 0 { self.from } else { random.below(60) };
            self.from = self.from.saturating_sub(back).max(1);
            self.prefix = random.pick(&PREFIXES).filter(|_| !self.whole).copied().unwrap_or("");
        }
        ProgramRequest::Await(Query::Changes { prefix: self.prefix.into(), from: self.from })
    }

    pub(super) fn hear(&mut self, told: ProgramAnswer, checkers: &mut Checkers) -> Verdict {
        match told {
            ProgramAnswer::Nothing => {}
            ProgramAnswer::Answer(Answer::Changes { changes, next }) => {
                checkers.watches.told(self.prefix, self.from, &changes, next)?;
                if self.prefix.is_empty() {
                    checkers.attached.follow(&changes, &mut checkers.tenures, checkers.history.now)?;
                }
                let bytes: usize = changes.iter().flat_map(|change| &change.value).map(Vec::len).sum();
                (self.from, self.behind) = (next, bytes >= LARGE_BYTES);
            }
            ProgramAnswer::Answer(Answer::Compacted { first }) => {
                checkers.watches.compacted(self.from, first)?;
                (self.from, self.behind) = (first, true);
            }
            told => return broken(35, format!("a watch was answered with {told:?}")),
        }
        Ok(())
    }
}
