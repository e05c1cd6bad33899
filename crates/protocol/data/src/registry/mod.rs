//! The command table, with one row per command. A command consists of a function in `commands` and a row in
//! its group's table here.
//!
//! A row holds everything that is known about a command before it runs: its arity, its key positions, how it
//! spreads over partitions, and the data for `COMMAND INFO` and `COMMAND DOCS`. Names, arities, flags and key
//! positions match Redis 7, because clients rely on them.
//!
//! The rows are in `rows`, and `lookup` finds them by name.

mod access;
mod argument;
mod elements;
mod key_permissions;
mod lookup;
pub mod rows;

pub use access::{Access, access, returns_values};
pub use argument::{Argument, ArgumentKind};
use bytes::Bytes;
use consort_resp::Value;
pub use elements::bytes_used;
pub use key_permissions::{KeyPermission, key_permission, prefix_accesses};

use crate::context::Handler;
use crate::errors;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Answered by [`crate::answer`].
    Read,
    /// Prepared by [`crate::prepare`](crate::prepare()).
    Write,
    /// Concerns the connection, the server or the cluster: answered by the server.
    Server,
}

/// How to run a command whose keys are in several partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spread {
    OneSlot,
    /// The command is split by partition, and the replies are joined.
    Parts(Join),
    /// The command goes to every partition, and the replies are joined.
    Everywhere(Join),
    /// The command is routed by its cursor.
    Cursor,
    /// The keys are inside a batch, by which the command is split ([`crate::load`]).
    Batch,
}

/// How replies are joined. [`Gather`](crate::route::Gather) adds the data needed to do so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Join {
    Sum,
    AllOk,
    Concatenate,
    /// Elements are put back in the order of the keys.
    Interleave,
    /// One of the non-null replies.
    PickOne,
}

/// The argument indexes of the keys, as in `COMMAND INFO`. Index 0 is the command's name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    /// 0 if there are no keys.
    pub first: u32,
    /// A negative index counts from the end, where -1 is the last argument.
    pub last: i32,
    pub step: u32,
}

#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// The lower-case name. A subcommand's includes its container's: `object|encoding`.
    pub name: &'static str,
    /// The number of arguments, including the name. A negative number is a minimum.
    pub arity: i32,
    pub kind: Kind,
    /// The space-separated flags of `COMMAND INFO`.
    pub flags: &'static str,
    /// The space-separated ACL categories that the flags do not imply, without `@`.
    pub categories: &'static str,
    /// The keys at fixed positions.
    pub keys: Keys,
    /// The index of the argument that gives the number of keys after it, or 0 for none.
    pub numkeys: u32,
    /// The distance between those keys.
    pub numkeys_step: u32,
    /// The index from which `STORE` or `STOREDIST` may name another key, or 0 for none.
    pub stores: u32,
    /// The keys are the first half of the arguments after `STREAMS`.
    pub streams: bool,
    /// The command may use databases other than the selected one.
    pub names_databases: bool,
    pub spread: Spread,
    /// The group in `COMMAND DOCS`.
    pub group: &'static str,
    /// The Redis version that introduced the command, or the Consort version for our own.
    pub since: &'static str,
    pub complexity: &'static str,
    pub summary: &'static str,
    pub arguments: &'static [Argument],
    pub subcommands: &'static [Command],
    pub(crate) handler: Option<Handler>,
    /// Whether `flags` has `denyoom`, unless the command [only moves an element](Command::moves_element).
    grows: bool,
    /// Whether `flags` has `fast` and `noscript`.
    pub is_fast: bool,
    pub(crate) is_refused_in_scripts: bool,
    /// Patterns and random repetitions can make a command slow, or read other keys, whatever its key holds.
    has_unbounded_cost: bool,
    /// An exception to the rule of [`Command::is_audited`].
    audited: Option<bool>,
}

impl Command {
    /// Ignores case.
    pub fn lookup(name: &[u8]) -> Option<&'static Command> {
        lookup::find(name)
    }

    /// Ignores case, since a row's name is in lower case.
    #[inline]
    pub fn is_named(&self, name: &[u8]) -> bool {
        self.name.len() == name.len()
            && self.name.bytes().zip(name).all(|(own, it)| own == it.to_ascii_lowercase())
    }

    /// Subcommands are nested in their container's row.
    pub fn all() -> &'static [Command] {
        lookup::all()
    }

    /// This row's index in [`Command::all`]. Panics for a subcommand's row.
    pub fn number(&'static self) -> usize {
        let rows = Command::all();
        let number =
            (std::ptr::from_ref(self) as usize).wrapping_sub(rows.as_ptr() as usize) / size_of::<Command>();
        assert!(number < rows.len(), "'{}' is not a top-level row of the command table", self.name);
        number
    }

    /// `name` omits the container. Ignores case.
    pub fn subcommand(&self, name: &[u8]) -> Option<&'static Command> {
        let own_name = |row: &&Command| row.name.rsplit('|').next().unwrap_or_default().as_bytes();
        self.subcommands.iter().find(|row| own_name(row).eq_ignore_ascii_case(name))
    }

    /// The row that describes `arguments`: the matching subcommand's, or else this one.
    #[inline]
    pub fn resolve(&self, arguments: &[Bytes]) -> &Command {
        arguments
            .get(1)
            .filter(|_| !self.subcommands.is_empty())
            .and_then(|name| self.subcommand(name))
            .unwrap_or(self)
    }

    /// Checks the arity, including that of subcommands, except for server commands, which check their own.
    pub fn check_arity(&self, arguments: &[Bytes]) -> Result<(), Value> {
        self.check_count(arguments.len())?;
        if self.subcommands.is_empty() || self.kind == Kind::Server {
            return Ok(());
        }
        let Some(name) = arguments.get(1) else { return Ok(()) };
        match self.subcommand(name) {
            Some(row) => row.check_count(arguments.len()),
            None => Err(errors::unknown_subcommand(name, self.name)),
        }
    }

    /// [`Command::check_arity`] for a command without subcommands.
    #[inline]
    pub fn check_count(&self, count: usize) -> Result<(), Value> {
        let expected = self.arity.unsigned_abs() as usize;
        if count == expected || (self.arity < 0 && count > expected) {
            return Ok(());
        }
        Err(errors::wrong_arity(self.name))
    }

    pub fn is_read(&self) -> bool {
        self.kind == Kind::Read
    }

    /// Whether the command reads only its first argument, or each of its arguments on its own, at a cost that
    /// their values bound.
    #[inline]
    pub fn is_simple_read(&self) -> bool {
        self.is_read()
            && (self.has_one_key() || matches!(self.spread, Spread::Parts(_)))
            && !self.has_unbounded_cost
            && !self.names_databases
    }

    /// Whether the first argument is the only key.
    #[inline]
    pub fn has_one_key(&self) -> bool {
        (self.keys.first, self.keys.last, self.numkeys, self.stores) == (1, 1, 0, 0)
            && self.subcommands.is_empty()
    }

    /// Whether the command may grow data, and is therefore refused when memory is full (`denyoom`).
    pub fn may_grow(&self, arguments: &[Bytes]) -> bool {
        self.grows || (!self.subcommands.is_empty() && self.resolve(arguments).grows)
    }

    pub fn has_keys(&self) -> bool {
        self.keys.first > 0 || self.numkeys > 0 || self.streams
    }

    /// Whether the audit trail records the command. Unless its row says otherwise, that holds for every
    /// administrative command, and for every write that names no keys.
    pub fn is_audited(&self) -> bool {
        let is_administrative = || self.has_flag("admin") || (self.has_flag("write") && !self.has_keys());
        self.subcommands.is_empty() && self.audited.unwrap_or_else(is_administrative)
    }

    pub fn has_flag(&self, flag: &str) -> bool {
        self.flag_names().any(|own| own == flag)
    }

    pub fn flag_names(&self) -> impl Iterator<Item = &'static str> {
        self.flags.split_ascii_whitespace()
    }

    /// The ACL categories, without `@`: the command's own, and those that its flags imply in Redis.
    pub fn category_names(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.categories.split_ascii_whitespace().collect();
        let implied = [
            ("write", "write"),
            ("readonly", "read"),
            ("admin", "admin"),
            ("admin", "dangerous"),
            ("fast", "fast"),
        ];
        names.extend(implied.iter().filter(|(flag, _)| self.has_flag(flag)).map(|(_, name)| *name));
        // The keys that a script reads are not known in advance.
        names.retain(|name| *name != "read" || self.group != "scripting");
        if !self.has_flag("fast") {
            names.push("slow");
        }
        names.sort_unstable();
        names.dedup();
        names
    }
}

impl Command {
    const fn new(name: &'static str, arity: i32, kind: Kind, handler: Option<Handler>) -> Command {
        Command {
            name,
            arity,
            kind,
            flags: "",
            categories: "",
            keys: Keys { first: 0, last: 0, step: 0 },
            numkeys: 0,
            numkeys_step: 1,
            stores: 0,
            streams: false,
            names_databases: false,
            spread: Spread::OneSlot,
            group: "",
            since: "",
            complexity: "",
            summary: "",
            arguments: &[],
            subcommands: &[],
            handler,
            grows: false,
            audited: None,
            is_fast: false,
            is_refused_in_scripts: false,
            has_unbounded_cost: contains(name.as_bytes(), b"scan")
                || contains(name.as_bytes(), b"rand")
                || contains(name.as_bytes(), b"sort"),
        }
    }

    const fn read(name: &'static str, arity: i32, handler: Handler) -> Command {
        Command::new(name, arity, Kind::Read, Some(handler))
    }

    const fn write(name: &'static str, arity: i32, handler: Handler) -> Command {
        Command::new(name, arity, Kind::Write, Some(handler))
    }

    const fn server(name: &'static str, arity: i32) -> Command {
        Command::new(name, arity, Kind::Server, None)
    }

    const fn flags(self, flags: &'static str, categories: &'static str) -> Command {
        Command {
            flags,
            categories,
            grows: contains(flags.as_bytes(), b"denyoom"),
            is_fast: contains(flags.as_bytes(), b"fast"),
            is_refused_in_scripts: contains(flags.as_bytes(), b"noscript"),
            ..self
        }
    }

    /// Runs when memory is full, despite Redis' flag: the consumers of a reliable queue take jobs this way.
    const fn moves_element(self) -> Command {
        Command { grows: false, ..self }
    }

    const fn keys(self, first: u32, last: i32, step: u32) -> Command {
        Command { keys: Keys { first, last, step }, ..self }
    }

    const fn key(self) -> Command {
        self.keys(1, 1, 1)
    }

    const fn numkeys(self, argument: u32) -> Command {
        Command { numkeys: argument, ..self }
    }

    /// Like `numkeys`, with a value after each key.
    const fn numpairs(self, argument: u32) -> Command {
        Command { numkeys: argument, numkeys_step: 2, ..self }
    }

    const fn stores(self, from: u32) -> Command {
        Command { stores: from, ..self }
    }

    const fn streams(self) -> Command {
        Command { streams: true, ..self }
    }

    const fn names_databases(self) -> Command {
        Command { names_databases: true, ..self }
    }

    const fn audited(self, is_audited: bool) -> Command {
        Command { audited: Some(is_audited), ..self }
    }

    const fn spread(self, spread: Spread) -> Command {
        Command { spread, ..self }
    }

    /// Needed for subcommands, and for commands outside their module's group.
    const fn group(self, group: &'static str) -> Command {
        Command { group, ..self }
    }

    const fn docs(self, since: &'static str, complexity: &'static str, summary: &'static str) -> Command {
        Command { since, complexity, summary, ..self }
    }

    const fn arguments(self, arguments: &'static [Argument]) -> Command {
        Command { arguments, ..self }
    }

    const fn subcommands(self, subcommands: &'static [Command]) -> Command {
        Command { subcommands, ..self }
    }
}

pub fn is_script_command(command: &Command) -> bool {
    matches!(command.name, "eval" | "eval_ro")
}

const fn contains(text: &[u8], word: &[u8]) -> bool {
    let (mut start, mut matched) = (0, 0);
    while matched < word.len() && start + matched < text.len() {
        (start, matched) =
            if text[start + matched] == word[matched] { (start, matched + 1) } else { (start + 1, 0) };
    }
    matched == word.len()
}

#[cfg(test)]
mod tests;
