//! Random sampling of collection elements.

use std::cell::OnceCell;

use super::FoundCollection;
use crate::collection::{Content, Element};
use crate::number::splitmix64;

/// Cost of one random draw from a tree, measured in elements iterated.
const DRAW_COST: usize = 8;

/// Traverses pending writes at most once, however many draws are made.
pub(crate) struct Sampler<'a, 'f> {
    found: &'f FoundCollection<'a>,
    written: OnceCell<Vec<Element<'a>>>,
}

impl<'a, 'f> Sampler<'a, 'f> {
    pub fn new(found: &'f FoundCollection<'a>) -> Self {
        Sampler { found, written: OnceCell::new() }
    }

    /// The choice is uniform if `random` is.
    pub fn draw(&self, mut random: u64) -> Option<Element<'a>> {
        let found = self.found;
        if found.hides_fields() {
            return self.draw_live(random);
        }
        let rank = (random % found.len().max(1) as u64) as usize;
        let Content::Tree(collection) = found.base.content else { return found.elements().nth(rank) };
        let tree = collection.elements();
        // An upper bound, usually zero, which avoids collecting the pending writes.
        let max_written: usize = found.layers().map(|layer| layer.present).sum();
        if rank < max_written
            && let Some(element) = self.written.get_or_init(|| found.written_elements().collect()).get(rank)
        {
            return Some(*element);
        }
        // Reject shadowed elements and draw again, until a full scan would be no more expensive.
        for _ in 0..=tree.len() / DRAW_COST {
            // The number that produced `rank` is biased against the tree's first elements.
            random = splitmix64(random);
            let element = tree.at((random % tree.len().max(1) as u64) as usize)?;
            if !found.is_shadowed(element.name, 0) {
                return Some(found.render(element));
            }
            found.count_steps(DRAW_COST);
        }
        found.elements().nth(rank)
    }

    /// Draws from all fields of a hash, and rejects the expired ones.
    fn draw_live(&self, random: u64) -> Option<Element<'a>> {
        const MAX_DRAWS: usize = 64;
        let (found, stored) = (self.found, self.found.unhidden());
        let sampler = Sampler::new(&stored);
        let draws = std::iter::successors(Some(random), |random| Some(splitmix64(!random))).take(MAX_DRAWS);
        let drawn =
            draws.filter_map(|random| sampler.draw(random)).find(|drawn| !found.is_hidden(drawn.name));
        drawn.or_else(|| found.elements().nth((splitmix64(random) % found.len().max(1) as u64) as usize))
    }

    pub fn is_scan_cheaper(&self, count: u64) -> bool {
        let max_draws = match self.found.base.content {
            _ if self.found.has_at_most(self.found.stored_len() / 2) => 1,
            Content::Packed(_) => 1,
            Content::Tree(_) => self.found.len() / DRAW_COST,
        };
        count > max_draws as u64
    }
}
