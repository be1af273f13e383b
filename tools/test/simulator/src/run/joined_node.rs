//! A node that is not an initial member joins the cluster and gets its share of the partitions.
//!
//! This happens in the calm. From then on it is a node like the others.

use super::Run;
use crate::checkers::Verdict;

impl Run {
    pub(super) fn add_a_node(&mut self) -> Verdict {
        let Some(id) = self.profile.joined_node else { return Ok(()) };
        self.cluster.joined.insert(id);
        self.profile.nodes.push(id);
        self.boot(id)?;
        self.admit_replacement(id)?;
        *self.dealt.entry("members: a node joined").or_insert(0) += 1;
        self.progress()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_no_founder_gets_its_share() {
        for seed in 51..55 {
            let mut run =
                Run::calmed(seed, |profile| (profile.partitions, profile.joined_node) = (2, Some(4)));
            run.add_a_node().unwrap();
            run.converge().unwrap();
            run.stop_all().unwrap();
            run.checkers.finish(&run.lost).unwrap();
            assert!((0..2).any(|partition| run.checkers.disk((4, 0)).unwrap().log(partition).last() > 0));
        }
    }
}
