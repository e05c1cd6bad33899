//! Functions: scripts that a library registers under names when it is read (`FUNCTION LOAD`), and that are called by those (`FCALL`).
//!
//! A library is a text, and that is all that is kept of it. It is read anew for each call: what a function leaves in the library's variables is gone with it, since
//! no other replica would know it.

use consort_resp::Value;
use mlua::{LuaString, Table};

use super::{Engine, Failure, LONGEST, convert, failure_of, with_engine};

/// What may be said of a script or of a function, as Redis names it.
const FLAGS: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];
const NO_WRITES: &str = FLAGS[0];

/// A library, as far as `FUNCTION` is asked about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Library {
    /// Its name.
    pub name: String,
    /// What it registers, by name.
    pub functions: Vec<Function>,
}

/// One function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    /// Unique among those of all libraries.
    pub name: String,
    /// What it is for, if it says so.
    pub description: Option<String>,
    /// `no-writes` and its like.
    pub flags: Vec<String>,
}

impl Function {
    /// Does it only look at keys?
    pub fn only_reads(&self) -> bool {
        self.flags.iter().any(|flag| flag == NO_WRITES)
    }
}

/// What the first line of a text says (`#!lua name=library`), which Lua does not know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FirstLine<'t> {
    /// There is such a line.
    is_there: bool,
    /// That of a library.
    pub name: Option<&'t str>,
    /// `None`: it says nothing of that.
    pub may_write: Option<bool>,
}

impl<'t> FirstLine<'t> {
    /// Takes it away. Its end stays, for what errors say of lines.
    pub fn take(text: &'t [u8]) -> Result<(&'t [u8], FirstLine<'t>), Value> {
        let Some(rest) = text.strip_prefix(b"#!") else { return Ok((text, FirstLine::default())) };
        let end = rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len());
        let line =
            std::str::from_utf8(&rest[..end]).map_err(|_| Value::error("ERR Invalid script shebang"))?;
        let mut words = line.split_ascii_whitespace();
        let engine = words.next().unwrap_or_default();
        if !engine.eq_ignore_ascii_case("lua") {
            return Err(Value::error(match line.contains("name=") {
                true => format!("ERR Engine '{engine}' not found: there is lua"),
                false => format!("ERR Unexpected engine in script shebang: #!{engine}"),
            }));
        }
        let mut line = FirstLine { is_there: true, ..FirstLine::default() };
        for word in words {
            if let Some(name) = word.strip_prefix("name=") {
                line.name = Some(name);
                continue;
            }
            let Some(flags) = word.strip_prefix("flags=") else {
                return Err(Value::error(format!("ERR Unknown lua shebang option: {word}")));
            };
            let mut flags = flags.split(',').filter(|flag| !flag.is_empty());
            if let Some(flag) = flags.clone().find(|flag| !FLAGS.contains(flag)) {
                return Err(Value::error(format!("ERR Unexpected flag in script shebang: {flag}")));
            }
            line.may_write = Some(!flags.any(|flag| flag == NO_WRITES));
        }
        if line.name.is_none() && line.may_write.is_none() {
            line.may_write = Some(true);
        }
        Ok((&rest[end..], line))
    }

    /// Is it that of a script?
    pub fn check_script(&self) -> Result<(), Value> {
        match self.name {
            Some(name) => Err(Value::error(format!("ERR Unknown lua shebang option: name={name}"))),
            None => Ok(()),
        }
    }

    /// The name of the library whose it is.
    fn check_library(&self) -> Result<String, Value> {
        let refuse = |text: &'static str| Err(Value::error(text));
        match self.name {
            _ if !self.is_there => refuse("ERR Missing library metadata"),
            None => refuse("ERR Library name was not given"),
            _ if self.may_write.is_some() => {
                refuse("ERR Invalid metadata value given: flags are those of functions")
            }
            Some(name) if !is_name(name.as_bytes()) => refuse(
                "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long",
            ),
            Some(name) => Ok(name.to_owned()),
        }
    }
}

/// May a library or a function be called so?
pub(super) fn is_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}

/// What a text is as a library. One that `is_new` to all nodes has to be read in a short time.
///
/// # Errors
/// What is wrong with it.
pub fn library_of(text: &[u8], is_new: bool) -> Result<Library, Value> {
    with_engine(|engine| engine.library(text, is_new))
}

impl Engine {
    fn library(&mut self, text: &[u8], is_new: bool) -> Result<Library, Failure> {
        let name =
            FirstLine::take(text).and_then(|(_, line)| line.check_library()).map_err(Failure::Error)?;
        let (chunk, _) = self.read(text)?;
        self.meter.begin_library(is_new);
        let read = || {
            chunk.set_environment(self.surroundings.call::<Table>(())?)?;
            self.read_library.call::<(bool, mlua::Value)>(&chunk)
        };
        let result = read();
        self.meter_failure()?;
        let functions = match result.map_err(|error| failure_of(&error))? {
            (true, mlua::Value::Table(registered)) => functions_of(&registered),
            (_, reason) => {
                let text = format!("ERR Error registering functions: {}", convert::text_of(&reason));
                return Err(Failure::Error(Value::error(text)));
            }
        };
        let functions = functions.map_err(|error| failure_of(&error))?;
        match functions.is_empty() {
            true => Err(Failure::Error(Value::error("ERR No functions registered"))),
            false => Ok(Library { name, functions }),
        }
    }
}

fn functions_of(registered: &Table) -> mlua::Result<Vec<Function>> {
    let (mut functions, mut bytes) = (Vec::new(), 0);
    for pair in registered.pairs::<LuaString, Table>() {
        let (name, described) = pair?;
        let description = described.get::<Option<LuaString>>("description")?;
        bytes += name.as_bytes().len() + description.as_ref().map_or(0, |text| text.as_bytes().len());
        if bytes > LONGEST {
            let text = "the names and descriptions of a library have 64 KB at the most";
            return Err(mlua::Error::runtime(text));
        }
        let description = description.map(|text| text.to_string_lossy());
        let flags = described.get::<Table>("flags")?.sequence_values::<String>().collect::<Result<_, _>>()?;
        functions.push(Function { name: name.to_string_lossy(), description, flags });
    }
    functions.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    Ok(functions)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::script::Sent;
    use crate::{Command, Stamp, View};

    fn reason(text: &str) -> String {
        match library_of(text.as_bytes(), true) {
            Err(Value::Error(reason)) => reason.into_owned(),
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn a_library_says_what_it_registers() {
        let text = "#!lua name=lib\nlocal function one(keys) return 1 end\nredis.register_function('one', one)\n\
                    redis.register_function{function_name = 'two', callback = one, description = 'Reads.', flags = {'no-writes'}}";
        let library = library_of(text.as_bytes(), true).expect("it is one");
        let (one, two) = (&library.functions[0], &library.functions[1]);
        assert_eq!((&library.name[..], library.functions.len()), ("lib", 2));
        assert_eq!((&one.name[..], one.only_reads(), one.description.as_deref()), ("one", false, None));
        assert_eq!(
            (&two.name[..], two.only_reads(), two.description.as_deref()),
            ("two", true, Some("Reads."))
        );
        for (text, expected) in [
            ("return 1", "Missing library metadata"),
            ("#!lua\nreturn 1", "Library name was not given"),
            ("#!lua name=a-b\nreturn 1", "Library names can only contain"),
            ("#!lua name=a\nreturn 1", "No functions registered"),
            ("#!lua name=a\nredis.call('SET', 'k', 1)", "can only be called inside a script"),
            ("#!lua name=a\nredis.register_function('f', 1)", "must be a function"),
            ("#!lua name=a\nredis.register_function('f-g', print)", "nonexistent global variable 'print'"),
            ("#!lua name=a\nwhile true do end", "takes too long"),
            (
                "#!lua name=a\nlocal s = string.rep('x', 1e5) redis.register_function{function_name='f', callback=function() end, description=s}",
                "64 KB at the most",
            ),
            ("#!js name=a\nreturn 1", "Engine 'js' not found"),
        ] {
            let text = reason(text);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn a_function_is_called_with_its_keys_and_arguments_and_leaves_nothing() {
        let text = "#!lua name=lib\nlocal calls = 0\nredis.register_function('f', function(keys, args)\n\
                    calls = calls + 1 redis.call('SET', keys[1], args[1]) return {calls, #keys, #args} end)";
        let sent = Sent { function: Some("f".into()), text: text.into(), ..Sent::default() };
        let arguments = [Bytes::from("EVAL"), sent.bytes(), "1".into(), "k".into(), "v".into()];
        let table = crate::Table::new();
        for _ in 0..3 {
            let command = Command::lookup(b"EVAL").expect("a command");
            let view = View::new(&table, None, 0);
            let prepared = crate::prepare(command, &arguments, &view, &Stamp::default());
            assert_eq!(prepared.reply, Value::Array([1, 1, 1].map(Value::Integer).to_vec()));
            assert!(prepared.mutation.is_some());
        }
    }
}
