//! Edits large strings of a merged keyspace beside the other keys.
//!
//! The oracle of merged states reports a replica that applies an edit wrongly.

use consort_data::table::LARGE_VALUE_BYTES;

use super::stages::Stage;
use super::{Event, World};
use crate::clock::{MILLISECOND, SECOND};
use crate::random::Random;

fn draw_command(key: &str, random: &mut Random) -> String {
    let number = random.below(LARGE_VALUE_BYTES as u64) as usize;
    match random.below(24) {
        0 => format!("del {key}"),
        1 => format!("set {key} {}", "v".repeat(LARGE_VALUE_BYTES)),
        2 => format!("pexpire {key} {number}"),
        3..10 => format!("setrange {key} {} {number}", LARGE_VALUE_BYTES + number),
        10..14 => format!("bitfield {key} incrby u8 {number} 1 set u8 {} 7", 8 * number),
        _ => format!("append {key} {number}"),
    }
}

impl World {
    pub(super) fn on_edit_turn(&mut self) {
        if self.stages.current != Stage::Break {
            return;
        }
        let mut random = Random::for_stream(self.scenario.chance, self.at);
        self.queue.push(self.at + random.between(1, 60) * MILLISECOND, Event::EditTurn);
        // The keys change, because a string that has had siblings is logged whole for a while.
        let number = self.at / SECOND + random.below(3);
        let members = self.member_nodes();
        let usual = members[number as usize % members.len()];
        let node = if random.chance(200) { *random.pick(&members) } else { usual };
        let key = format!("edited{number}");
        let commands = (0..random.between(1, 3)).map(|_| draw_command(&key, &mut random)).collect();
        self.send_unchecked(node, commands);
    }
}
