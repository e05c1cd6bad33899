//! Writes and renames large values beside the other keys.
//!
//! A snapshot or backup that misses a renamed value has the wrong digest, which other oracles report.

use consort_data::table::LARGE_VALUE_BYTES;

use super::stages::Stage;
use super::{Event, World};
use crate::clock::MILLISECOND;
use crate::random::Random;

/// So small that some values are renamed rather than copied even during a transfer.
pub(super) const MAX_PAYLOAD_BYTES: usize = 3 * LARGE_VALUE_BYTES;

fn draw_command(tag: u64, random: &mut Random) -> String {
    let [key, other] = [(); 2].map(|()| format!("large:{{{tag}}}{}", random.below(3)));
    let number = random.below(LARGE_VALUE_BYTES as u64) as usize;
    match random.below(12) {
        0..2 => format!("setrange {key} {} {number}", LARGE_VALUE_BYTES + number),
        2 => format!("hset {key} {} {}", number % 3, "v".repeat(LARGE_VALUE_BYTES)),
        3 => format!("hdel {key} {}", number % 3),
        4 => format!("append {key} {number}"),
        5..8 => format!("renamenx {key} {other}"),
        _ => format!("rename {key} {other}"),
    }
}

impl World {
    pub(super) fn on_rename_turn(&mut self) {
        if self.stages.current != Stage::Break {
            return;
        }
        let mut random = Random::for_stream(self.scenario.chance, self.at);
        // The longer pauses let restarted copies finish.
        let longest = if random.chance(50) { 600 } else { 20 };
        self.queue.push(self.at + random.between(1, longest) * MILLISECOND, Event::RenameTurn);
        let (node, tag) = (*random.pick(&self.member_nodes()), random.below(8));
        let commands = (0..random.between(1, 4)).map(|_| draw_command(tag, &mut random)).collect();
        self.send_unchecked(node, commands);
    }
}
