//! Fills, trims and renames collections that are larger than a log entry and a fragment.
//!
//! A snapshot, transfer, rollback or backup that mishandles one has the wrong digest, which other oracles
//! report.

use super::stages::Stage;
use super::{Event, World};
use crate::clock::MILLISECOND;
use crate::random::Random;

pub(super) const MAX_PAYLOAD_BYTES: usize = 4 << 10;
pub(super) const FRAGMENT_BYTES: usize = 700;

/// Each removal repeats the key, so with a long one a few of them exceed an entry.
fn key(name: &str) -> String {
    format!("{{large}}{name:->200}")
}

fn draw_command(random: &mut Random) -> String {
    let [list, set, scores, hash, stream] = ["list", "set", "scores", "hash", "stream"].map(key);
    let [one, other, count] = [(); 3].map(|()| random.below(60));
    let [first, second] = [one, other].map(|number| format!("{number:0>150}"));
    match random.below(100) {
        0 => format!("ltrim {list} {} -{}", count / 2, other / 8 + 1),
        1 => format!("lrem {list} 0 same"),
        2 => format!("spop {set} {}", count / 2),
        3 => format!("zremrangebyscore {scores} {one} {}", one + count),
        4 => format!("zpopmax {scores} {}", count / 2),
        5 => format!("xtrim {stream} maxlen {count}"),
        6 if count < 20 => format!("del {hash}"),
        6 => format!("rename {list} {}", key("renamed")),
        7..25 => format!("rpush {list} {first} same {second}"),
        25..35 => format!("sadd {set} {first} {second}"),
        35..50 => format!("zadd {scores} {other} {first} {count} {second}"),
        50..60 => format!("zincrby {scores} {count} {first}"),
        60..85 => format!("hincrby {hash} {first} {count}"),
        _ => format!("xadd {stream} * field {first}"),
    }
}

impl World {
    pub(super) fn on_collection_turn(&mut self) {
        if self.stages.current != Stage::Break {
            return;
        }
        let mut random = Random::for_stream(self.scenario.chance, self.at);
        self.queue.push(self.at + random.between(1, 60) * MILLISECOND, Event::CollectionTurn);
        let node = *random.pick(&self.member_nodes());
        let commands = (0..random.between(1, 4)).map(|_| draw_command(&mut random)).collect();
        self.send_unchecked(node, commands);
    }
}
