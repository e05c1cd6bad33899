//! Elements by chance.

use std::cell::OnceCell;

use super::FoundCollection;
use crate::collection::{Content, Element};
use crate::commands::scan::spread;

/// To draw an element from a tree costs as much as going through so many.
const PER_DRAW: usize = 8;

/// What a command draws from. The writes that lie over a collection are gone through once, however often it draws.
pub(crate) struct Lots<'a, 'f> {
    found: &'f FoundCollection<'a>,
    /// What the writes have put there.
    written: OnceCell<Vec<Element<'a>>>,
}

impl<'a, 'f> Lots<'a, 'f> {
    pub fn of(found: &'f FoundCollection<'a>) -> Self {
        Lots { found, written: OnceCell::new() }
    }

    /// The element that this number stands for. All are equally likely if the numbers are.
    pub fn draw(&self, mut chance: u64) -> Option<Element<'a>> {
        let found = self.found;
        let rank = (chance % found.len().max(1) as u64) as usize;
        let Content::Tree(collection) = found.base.content else { return found.elements().nth(rank) };
        let tree = collection.elements();
        // No more than these: mostly it is none, and there is no need to look.
        let most_written: usize = found.layers().map(|layer| layer.present).sum();
        if rank < most_written
            && let Some(element) = self.written.get_or_init(|| found.written().collect()).get(rank)
        {
            return Some(*element);
        }
        // What the writes name is not taken from below them: draw again, until going through all costs no more.
        for _ in 0..=tree.len() / PER_DRAW {
            // A fresh number each time: the one that gave `rank` would avoid the first elements of the tree.
            chance = spread(chance);
            let element = tree.at((chance % tree.len().max(1) as u64) as usize)?;
            if !found.is_hidden(element.name, 0) {
                return Some(found.shown(element));
            }
        }
        found.elements().nth(rank)
    }

    /// Would it cost less to go through all than to draw so many?
    pub fn costs_more_than_all(&self, count: u64) -> bool {
        let most = match self.found.base.content {
            Content::Packed(_) => 1,
            Content::Tree(_) => self.found.len() / PER_DRAW,
        };
        count > most as u64
    }
}
