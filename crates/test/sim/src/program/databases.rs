//! A client uses one key name in three numbered databases, and compares every reply with a model of them.

use consort_resp::Value;

use super::io::Io;
use super::{Checked, is_weak_ack_refusal};
use crate::node::DATABASES;
use crate::oracle::Violation;

struct Model {
    key: String,
    numbers: [u16; 3],
    values: [Value; 3],
    selected: usize,
}

impl Model {
    fn select(&mut self, database: usize) -> String {
        self.selected = database;
        format!("SELECT {}", self.numbers[database])
    }

    fn set(&mut self, io: &Io) -> String {
        let value = io.unique();
        self.values[self.selected] = Value::Bulk(value.to_string().into());
        format!("SET {} {value}", self.key)
    }

    /// A pipeline and its last reply.
    fn next(&mut self, io: &Io) -> (Vec<String>, Value) {
        let (key, own) = (self.key.clone(), self.values[self.selected].clone());
        let other = (self.selected + io.between(1, 2) as usize) % 3;
        let (number, is_set) = (self.numbers[other], own != Value::Null);
        match io.between(0, 9) {
            0 | 1 => (vec![self.set(io), self.set(io)], Value::OK),
            2 => {
                let commands = vec!["MULTI".into(), self.select(other), self.set(io), "EXEC".into()];
                (commands, Value::Array(vec![Value::OK, Value::OK]))
            }
            3 => {
                let moves = is_set && self.values[other] == Value::Null;
                if moves {
                    self.values.swap(self.selected, other);
                }
                (vec![format!("MOVE {key} {number}")], Value::Integer(moves.into()))
            }
            4 if is_set => {
                self.values[other] = own;
                (vec![format!("COPY {key} {key} DB {number} REPLACE")], Value::Integer(1))
            }
            // The ordinary clients use database 0, and their oracles would notice a flush that reached it.
            5 if self.selected > 0 && self.numbers[2] + 2 < DATABASES => {
                self.values[self.selected] = Value::Null;
                (vec!["FLUSHDB".into()], Value::OK)
            }
            6 => (vec![format!("EVAL return(redis.call('GET',KEYS[1])) 1 {key}")], own),
            _ => (vec![self.select(other), format!("GET {key}")], self.values[other].clone()),
        }
    }
}

pub async fn run(io: &Io) -> Checked {
    let mut numbers = [0, 1, 2];
    while io.is_running() {
        // A failed command may still take effect, so each failure retires its key.
        let key = format!("numbered{}", io.unique());
        let mut model = Model { key, numbers, values: [const { Value::Null }; 3], selected: 0 };
        let mut socket = io.connect().await;
        let (mut commands, mut expected) = (vec![model.select(1)], Value::OK);
        let mut before = Value::Null;
        while io.is_running() {
            let replies = socket.pipeline(&commands).await;
            if commands[0] == "FLUSHDB" && replies.iter().any(is_weak_ack_refusal) {
                io.count("check.refused_flushes");
                model.values[model.selected] = before.clone();
                (commands, expected) = (vec![format!("GET {}", model.key)], before.clone());
                continue;
            }
            let has_failed = replies.len() < commands.len() || replies.iter().any(Value::is_error);
            if has_failed && (!io.is_calm || replies.iter().any(is_weak_ack_refusal)) {
                if commands[0] == "FLUSHDB" {
                    numbers = [0, numbers[1] + 2, numbers[2] + 2];
                }
                break;
            }
            if replies.last() != Some(&expected) {
                let text = format!("{commands:?} replied {replies:?}, not {expected:?}");
                return Err(Violation::new("databases", text));
            }
            io.count("check.databases");
            io.think(40).await;
            before = model.values[model.selected].clone();
            (commands, expected) = if io.chance(100) {
                socket = io.connect().await;
                (vec![model.select(model.selected)], Value::OK)
            } else {
                model.next(io)
            };
        }
    }
    Ok(())
}
