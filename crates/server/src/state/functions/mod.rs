//! Functions that clients call by name (`FCALL`). Their libraries stand in the catalogue, so all nodes know the same ones and keep them.
//!
//! `FCALL` becomes `EVAL` here, with the text of the library: whoever leads the keys may not have heard of it yet.
//!
//! Where to read next: `command::function` (what `FUNCTION` answers), `data::script::functions` (what a library is).

mod broadcast;
mod payload;

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

use bytes::Bytes;
use consort_data::Command;
use consort_data::script::Sent;
use consort_data::script::functions::{Library, library_of};
use consort_replication::catalogue::{Catalogue, Change, Refusal, check_libraries};
use consort_resp::Value;

/// The functions that this node knows.
#[derive(Debug, Default)]
pub struct Functions {
    known: RwLock<Arc<Known>>,
    changed_elsewhere: broadcast::ChangedElsewhere,
}

/// Libraries, and what follows from them.
#[derive(Debug, Default)]
pub struct Known {
    libraries: BTreeMap<Bytes, (Arc<Library>, Bytes)>,
    functions: BTreeMap<Bytes, Callable>,
}

/// What is asked for in the place of a function.
#[derive(Debug)]
struct Callable {
    only_reads: bool,
    /// That of its library.
    text: Bytes,
}

impl Known {
    /// Of these texts; what is known of them already is taken over.
    fn of(texts: &BTreeMap<Bytes, Bytes>, before: &Known) -> Known {
        let mut known = Known::default();
        for (name, text) in texts {
            let library = match before.libraries.get(name).filter(|(_, known)| known == text) {
                Some((library, _)) => library.clone(),
                None => match library_of(text, false) {
                    Ok(library) => Arc::new(library),
                    Err(reason) => {
                        tracing::error!(?name, ?reason, "a library of functions is not understood");
                        continue;
                    }
                },
            };
            for function in &library.functions {
                let name = Bytes::copy_from_slice(function.name.as_bytes());
                let callable = Callable { only_reads: function.only_reads(), text: text.clone() };
                known.functions.insert(name, callable);
            }
            known.libraries.insert(name.clone(), (library, text.clone()));
        }
        known
    }

    /// By name: what they are, and their texts.
    pub fn libraries(&self) -> impl Iterator<Item = &(Arc<Library>, Bytes)> {
        self.libraries.values()
    }

    /// How many functions there are.
    pub fn count(&self) -> usize {
        self.functions.len()
    }

    /// All libraries, as `FUNCTION RESTORE` takes them.
    pub fn dump(&self) -> Bytes {
        payload::dump(self.libraries.values().map(|(_, text)| text))
    }
}

impl Functions {
    /// What there is now.
    pub fn known(&self) -> Arc<Known> {
        self.known.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }

    /// The catalogue says these.
    pub fn follow(&self, texts: &BTreeMap<Bytes, Bytes>) {
        let before = self.known();
        let known = before.libraries.iter().map(|(name, (_, text))| (name, text));
        if !known.eq(texts) {
            let known = Arc::new(Known::of(texts, &before));
            self.changed_elsewhere.note(&before, &known);
            *self.known.write().unwrap_or_else(|poisoned| poisoned.into_inner()) = known;
        }
    }

    /// A client's edit has succeeded through this node, so repeating it here is an error again.
    pub fn acknowledge(&self, edit: &Edit) {
        self.changed_elsewhere.acknowledge(edit);
    }

    /// `EVAL` for `FCALL`.
    ///
    /// # Errors
    /// There is no such function, or it may not be called so.
    pub fn spell_out(
        &self,
        command: &'static Command,
        arguments: &mut [Bytes],
    ) -> Result<&'static Command, Value> {
        let known = self.known();
        let Some(found) = known.functions.get(&arguments[1]) else {
            return Err(Value::error("ERR Function not found"));
        };
        if command.name == "fcall_ro" && !found.only_reads {
            return Err(Value::error("ERR Can not execute a script with write flag using *_ro command."));
        }
        let full = if command.name == "fcall_ro" { "eval_ro" } else { "eval" };
        arguments[0] = Bytes::from_static(full.as_bytes());
        let (function, only_reads, text) = (Some(arguments[1].clone()), found.only_reads, found.text.clone());
        arguments[1] = Sent { function, only_reads, text, ..Sent::default() }.bytes();
        Ok(Command::lookup(full.as_bytes()).expect("it is a command"))
    }
}

/// A change of libraries, to be made of those that there are at that moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// This library, in the place of one of its name if it `replaces` that.
    Load { text: Bytes, replaces: bool },
    /// This one is to be gone.
    Delete(Bytes),
    /// All are to be gone.
    Flush,
    /// These, beside those that there are.
    Restore { texts: Vec<Bytes>, policy: Policy },
}

/// What becomes of libraries that are there when others are restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// They stay, and none may have the name of a new one.
    Append,
    /// They are gone.
    Flush,
    /// Those that have the name of a new one are gone.
    Replace,
}

impl Edit {
    /// What `FUNCTION RESTORE` was given.
    ///
    /// # Errors
    /// It is no such thing, or too much.
    pub fn restore(bytes: &[u8], policy: Policy) -> Result<Edit, Value> {
        let texts = payload::read(bytes)
            .ok_or_else(|| Value::error("ERR DUMP payload version or checksum are wrong"))?;
        check_libraries(texts.iter()).map_err(|Refusal(reason)| Value::error(format!("ERR {reason}")))?;
        Ok(Edit::Restore { texts, policy })
    }

    /// The change of the catalogue, and what is answered when it is made.
    ///
    /// # Errors
    /// Why it cannot be, with its prefix.
    pub fn change(&self, catalogue: &Catalogue, functions: &Functions) -> Result<(Change, Value), String> {
        let mut texts = catalogue.libraries.clone();
        let mut answer = Value::OK;
        match self {
            Edit::Load { text, replaces } => {
                let name = add(&mut texts, text, *replaces, functions)?;
                answer = Value::Bulk(name);
            }
            Edit::Delete(name) => {
                if texts.remove(name).is_none() && !functions.changed_elsewhere.was_deleted(name) {
                    return Err("ERR Library not found".into());
                }
            }
            Edit::Flush => texts.clear(),
            Edit::Restore { texts: restored, policy } => {
                if *policy == Policy::Flush {
                    texts.clear();
                }
                for text in restored {
                    add(&mut texts, text, *policy == Policy::Replace, functions)?;
                }
            }
        }
        no_name_twice(&Known::of(&texts, &functions.known()))?;
        let gone = catalogue.libraries.keys().filter(|name| !texts.contains_key(*name));
        let mut changed: BTreeMap<Bytes, Option<Bytes>> = gone.map(|name| (name.clone(), None)).collect();
        let is_new = |(name, text): &(Bytes, Bytes)| catalogue.libraries.get(name) != Some(text);
        changed.extend(texts.into_iter().filter(is_new).map(|(name, text)| (name, Some(text))));
        Ok((Change::Libraries(changed), answer))
    }
}

/// Adds a library, and gives its name.
fn add(
    texts: &mut BTreeMap<Bytes, Bytes>,
    text: &Bytes,
    replaces: bool,
    functions: &Functions,
) -> Result<Bytes, String> {
    let library = library_of(text, true).map_err(|error| match error {
        Value::Error(text) => text.into_owned(),
        other => format!("ERR {other:?}"),
    })?;
    let name = Bytes::from(library.name);
    let is_repeat = |present| present == text && functions.changed_elsewhere.was_loaded(text);
    if !replaces && texts.get(&name).is_some_and(|present| !is_repeat(present)) {
        return Err(format!("ERR Library '{}' already exists", consort_resp::Escaped(&name)));
    }
    // What a client sent stands in a larger buffer.
    texts.insert(name.clone(), Bytes::copy_from_slice(text));
    Ok(name)
}

/// A function is called by its name alone.
fn no_name_twice(known: &Known) -> Result<(), String> {
    let mut names = std::collections::BTreeSet::new();
    let all = known.libraries().flat_map(|(library, _)| &library.functions);
    match all.map(|function| &function.name).find(|name| !names.insert(*name)) {
        Some(name) => Err(format!("ERR Function {name} already exists")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "#!lua name=one\nredis.register_function('f', function(keys, args) return 1 end)";
    const OTHER: &str = "#!lua name=other\nredis.register_function{function_name='f', callback=function() return 2 end, flags={'no-writes'}}";

    fn load(catalogue: &mut Catalogue, text: &'static str, replaces: bool) -> Result<Value, String> {
        let edit = Edit::Load { text: Bytes::from(text), replaces };
        edit_of(catalogue, &edit)
    }

    fn edit_of(catalogue: &mut Catalogue, edit: &Edit) -> Result<Value, String> {
        let (change, answer) = edit.change(catalogue, &Functions::default())?;
        let Change::Libraries(changed) = change else { panic!("it is about libraries") };
        for (name, text) in changed {
            match text {
                Some(text) => catalogue.libraries.insert(name, text),
                None => catalogue.libraries.remove(&name),
            };
        }
        Ok(answer)
    }

    #[test]
    fn a_name_stands_for_one_library_and_for_one_function() {
        let mut catalogue = Catalogue::default();
        assert_eq!(load(&mut catalogue, ONE, false), Ok(Value::bulk("one")));
        assert_eq!(load(&mut catalogue, ONE, false), Err("ERR Library 'one' already exists".into()));
        assert_eq!(load(&mut catalogue, ONE, true), Ok(Value::bulk("one")));
        assert_eq!(load(&mut catalogue, OTHER, false), Err("ERR Function f already exists".into()));
        assert_eq!(edit_of(&mut catalogue, &Edit::Delete("one".into())), Ok(Value::OK));
        assert_eq!(load(&mut catalogue, OTHER, false), Ok(Value::bulk("other")));
        assert_eq!(edit_of(&mut catalogue, &Edit::Flush), Ok(Value::OK));
        assert!(catalogue.libraries.is_empty());
    }

    #[test]
    fn what_was_dumped_is_restored() {
        let (mut catalogue, functions) = (Catalogue::default(), Functions::default());
        load(&mut catalogue, ONE, false).expect("it is a library");
        functions.follow(&catalogue.libraries);
        let dumped = functions.known().dump();
        let restore = |policy| Edit::restore(&dumped, policy).expect("it was dumped just now");
        let refused = edit_of(&mut catalogue, &restore(Policy::Append));
        assert_eq!(refused, Err("ERR Library 'one' already exists".into()));
        let before = std::mem::take(&mut catalogue.libraries);
        for policy in [Policy::Append, Policy::Replace, Policy::Flush] {
            assert_eq!(edit_of(&mut catalogue, &restore(policy)), Ok(Value::OK));
            assert_eq!(catalogue.libraries, before);
        }
    }

    #[test]
    fn more_libraries_than_all_nodes_are_to_read_are_not_restored() {
        let restore = |texts: &[Bytes]| Edit::restore(&payload::dump(texts.iter()), Policy::Append);
        let library = Bytes::from_static(ONE.as_bytes());
        assert!(restore(&vec![library.clone(); 100]).is_ok());
        assert!(restore(&vec![library; 101]).is_err_and(|error| error.is_error()));
        assert!(restore(&[Bytes::from(vec![b'-'; 2 << 20])]).is_err());
    }

    #[test]
    fn a_call_takes_the_library_with_it() {
        let functions = Functions::default();
        let call = |name: &str| {
            let mut arguments = [name, "f", "0"].map(|word| Bytes::from(word.to_owned()));
            let command = Command::lookup(name.as_bytes()).expect("a command");
            functions.spell_out(command, &mut arguments).map(|command| (command.name, arguments))
        };
        assert_eq!(call("fcall").unwrap_err(), Value::error("ERR Function not found"));
        for (name, text, only_reads) in [("one", ONE, false), ("other", OTHER, true)] {
            functions.follow(&BTreeMap::from([(Bytes::from(name), Bytes::from(text))]));
            let (full, arguments) = call("fcall").expect("there is one");
            let sent = Sent::of(&arguments[1]);
            assert_eq!((full, &sent.text[..], sent.only_reads), ("eval", text.as_bytes(), only_reads));
            assert_eq!(call("fcall_ro").is_ok(), only_reads);
        }
    }
}
