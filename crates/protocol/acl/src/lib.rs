//! Users: their rules, and the checks of commands, keys and channels against them. Nothing here does I/O.

mod absent;
mod permissions;
pub mod profile;
mod user;

use consort_data::Command;
pub use permissions::{Denied, categories, commands_of};
pub use user::{InvalidRule, User, hash_password, parse_rules};

pub fn needs_authentication(command: &Command) -> bool {
    !matches!(command.name, "auth" | "hello" | "quit" | "reset")
}

#[cfg(test)]
mod tests;
