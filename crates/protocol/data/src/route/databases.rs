//! Maps the keys of a command between names and [stored keys](crate::database).

use std::borrow::Cow;

use bytes::Bytes;

use super::keys_of;
use crate::database::{Selection, command_name, has_marked, shared_name_of, stored};
use crate::registry::Command;

impl Selection {
    /// Turns a client's command into one on stored keys. Its arity must have been checked.
    pub fn qualify(&self, command: &Command, arguments: &mut [Bytes]) {
        if is_unaffected(self.database, command, arguments) {
            return;
        }
        let keys = keys_of(command, arguments).unwrap_or_default();
        for &index in &keys {
            arguments[index] = stored(self.database, &arguments[index]);
        }
        if command.names_databases || (self.database != 0 && !command.resolve(arguments).has_keys()) {
            arguments[0] = self.attach(&arguments[0]);
        }
    }
}

/// Whether [`Selection::qualify`] certainly leaves the command as it is.
#[inline]
pub fn is_unaffected(database: u16, command: &Command, arguments: &[Bytes]) -> bool {
    database == 0 && !command.names_databases && !has_marked(arguments)
}

/// Reverses [`Selection::qualify`], for permission checks and listings.
pub fn unqualified<'a>(command: &Command, arguments: &'a [Bytes]) -> Cow<'a, [Bytes]> {
    if !has_marked(arguments) {
        return Cow::Borrowed(arguments);
    }
    let mut plain = arguments.to_vec();
    plain[0] = arguments[0].slice_ref(command_name(&arguments[0]));
    for index in keys_of(command, &plain).unwrap_or_default() {
        plain[index] = shared_name_of(&arguments[index]);
    }
    Cow::Owned(plain)
}
