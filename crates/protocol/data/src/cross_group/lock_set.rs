//! The locks that commands need.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::share::{Step, command_of};
use crate::commands::sort;
use crate::database::name_of;
use crate::mutation::Mutation;
use crate::registry::{Command, is_script_command};
use crate::route::keys_of;
use crate::view::{Found, View};

/// Intents store it. It covers the name in all databases, so `MOVE` needs only the lock of the key it names.
pub fn lock_of(key: &[u8]) -> u64 {
    xxh3_64(name_of(key))
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockSet {
    /// Each with whether it is exclusive.
    pub keys: Vec<(u64, bool)>,
    /// The exclusive lock of the whole group.
    pub is_whole: bool,
}

impl LockSet {
    pub fn add_written(&mut self, key: &[u8]) {
        self.keys.push((lock_of(key), true));
    }

    /// A read removes what has expired, which is a write.
    pub fn add_read(&mut self, key: &[u8], view: &View<'_>) {
        let has_expired = view.find(None, key).is_some_and(|found| match found.at(view.now_ms) {
            Some(Found::Collection(hash)) => hash.hides_fields(),
            live => live.is_none(),
        });
        self.keys.push((lock_of(key), has_expired));
    }

    /// Omits the keys that a script computes.
    pub fn add_command(&mut self, command: &Command, arguments: &[Bytes], view: &View<'_>) {
        let keys = keys_of(command, arguments).unwrap_or_default();
        self.is_whole |= keys.is_empty() && !is_script_command(command);
        self.is_whole |= !sort::key_prefixes(command.name, arguments).is_empty();
        for key in keys.into_iter().map(|index| &arguments[index]) {
            if command.is_read() { self.add_read(key, view) } else { self.add_written(key) }
        }
    }

    pub fn add_step(&mut self, step: &Step, view: &View<'_>) {
        match step {
            Step::Run(arguments) | Step::Try(arguments) => {
                command_of(arguments)
                    .into_iter()
                    .for_each(|command| self.add_command(command, arguments, view));
            }
            Step::Copy(key)
            | Step::Watch(key, _)
            | Step::Head(key, _)
            | Step::Members(key, _)
            | Step::Piece(key, _) => {
                self.add_read(key, view);
            }
            Step::Store(_) => {}
            Step::Move { arguments, .. } => self.add_written(&arguments[2]),
            Step::Write(_, mutation) => {
                let mutation = Mutation(mutation.clone());
                let keys = mutation.operations().flatten().filter_map(|operation| operation.key());
                keys.for_each(|key| self.add_written(key));
            }
        }
    }
}
