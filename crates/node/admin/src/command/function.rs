//! `FUNCTION`: the libraries called by `FCALL`, which are the same on all nodes.

use std::sync::Arc;

use bytes::Bytes;
use consort_data::glob;
use consort_data::script::functions::{Function, Library};
use consort_resp::Value;
use consort_state::scripts::functions::{Edit, RestorePolicy};
use consort_state::scripts::long_running::ScriptKind;

use super::subcommand::{Container, row};
use super::{Action, Call, bulk, error, integer, lossy, map, simple};

pub(super) const FUNCTION: Container = Container {
    name: "function",
    subcommands: &[
        row("delete", 3, "DELETE <library-name>", "Delete a library on all nodes.", |call| {
            Action::Functions(Edit::Delete(call.arguments[2].clone()))
        }),
        row(
            "dump",
            2,
            "DUMP",
            "Return all libraries in a format that RESTORE accepts, in Consort or Redis.",
            |call| Value::Bulk(call.context.scripts.functions().registry().dump()).into(),
        ),
        row("flush", -2, "FLUSH [ASYNC|SYNC]", "Delete all libraries on all nodes.", flush),
        row("kill", 2, "KILL", "Kill the function that keeps a node busy.", |call| {
            super::script::kill(call, ScriptKind::Function)
        }),
        row(
            "list",
            -2,
            "LIST [LIBRARYNAME <pattern>] [WITHCODE]",
            "List the libraries and their functions.",
            list,
        ),
        row(
            "load",
            -3,
            "LOAD [REPLACE] <library-code>",
            "Create a library on all nodes and return its name.",
            load,
        ),
        row(
            "restore",
            -3,
            "RESTORE <dump> [FLUSH|APPEND|REPLACE]",
            "Restore libraries from a dump. FLUSH deletes all existing ones first, APPEND (the default) \
             fails on a name conflict, REPLACE overwrites on a name conflict.",
            restore,
        ),
        row(
            "stats",
            2,
            "STATS",
            "Return the running function and the number of libraries and functions.",
            stats,
        ),
    ],
    unsupported: &[],
};

pub(super) fn function(call: &mut Call<'_>) -> Action {
    FUNCTION.run(call)
}

fn too_many_arguments(call: &Call<'_>) -> Action {
    let name = call.text(1);
    error(format!("ERR unknown subcommand or wrong number of arguments for '{name}'. Try FUNCTION HELP."))
        .into()
}

fn flush(call: &mut Call<'_>) -> Action {
    let is_mode = call.is(2, "async") || call.is(2, "sync");
    if call.arguments.len() > 3 {
        return too_many_arguments(call);
    }
    if call.arguments.len() == 3 && !is_mode {
        return error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option").into();
    }
    Action::Functions(Edit::Flush)
}

fn load(call: &mut Call<'_>) -> Action {
    let replaces = call.arguments.len() > 3;
    if call.arguments.len() > 4 || replaces && !call.is(2, "replace") {
        return error(format!("ERR Unknown option given: {}", lossy(&call.arguments[2]))).into();
    }
    let text = call.arguments[call.arguments.len() - 1].clone();
    Action::Functions(Edit::Load { text, replaces })
}

fn restore(call: &mut Call<'_>) -> Action {
    let policy = match call.arguments.len() {
        3 => RestorePolicy::Append,
        4 if call.is(3, "append") => RestorePolicy::Append,
        4 if call.is(3, "flush") => RestorePolicy::Flush,
        4 if call.is(3, "replace") => RestorePolicy::Replace,
        4 => {
            return error("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.")
                .into();
        }
        _ => return too_many_arguments(call),
    };
    match Edit::restore(&call.arguments[2], policy) {
        Ok(edit) => Action::Functions(edit),
        Err(error) => error.into(),
    }
}

fn list(call: &mut Call<'_>) -> Action {
    let (mut pattern, mut with_code) = (None, false);
    let mut words = call.arguments[2..].iter();
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"withcode") && !with_code {
            with_code = true;
        } else if word.eq_ignore_ascii_case(b"libraryname") && pattern.is_none() {
            let Some(given) = words.next() else {
                return error("ERR library name argument was not given").into();
            };
            match glob::Pattern::parse(&given.to_ascii_lowercase()) {
                Ok(parsed) => pattern = Some(parsed),
                Err(refusal) => return refusal.into(),
            }
        } else {
            return error(format!("ERR Unknown argument {}", lossy(word))).into();
        }
    }
    let registry = call.context.scripts.functions().registry();
    let is_match = |library: &Library| {
        let name = library.name.to_ascii_lowercase();
        pattern.as_ref().is_none_or(|pattern: &glob::Pattern| pattern.matches(name.as_bytes()))
    };
    let matching = registry.libraries().filter(|(library, _)| is_match(library));
    Value::Array(
        matching.map(|(library, text)| describe_library(library, with_code.then_some(text))).collect(),
    )
    .into()
}

fn describe_library(library: &Arc<Library>, text: Option<&Bytes>) -> Value {
    let function = |function: &Function| {
        let flags = function.flags.iter().cloned().map(simple);
        map([
            ("name", bulk(function.name.clone())),
            ("description", function.description.clone().map_or(Value::Null, bulk)),
            ("flags", Value::Set(flags.collect())),
        ])
    };
    let mut entries = vec![
        (bulk("library_name"), bulk(library.name.clone())),
        (bulk("engine"), bulk("LUA")),
        (bulk("functions"), Value::Array(library.functions.iter().map(function).collect())),
    ];
    entries.extend(text.map(|text| (bulk("library_code"), Value::Bulk(text.clone()))));
    Value::Map(entries)
}

fn stats(call: &mut Call<'_>) -> Action {
    let registry = call.context.scripts.functions().registry();
    let lua = map([
        ("libraries_count", integer(registry.libraries().count())),
        ("functions_count", integer(registry.function_count())),
    ]);
    let running = call.context.scripts.long_running().function().map_or(Value::Null, |(command, elapsed)| {
        map([
            ("name", Value::Bulk(command[1].clone())),
            ("command", Value::Array(command.into_iter().map(Value::Bulk).collect())),
            ("duration_ms", integer(elapsed.as_millis())),
        ])
    });
    map([("running_script", running), ("engines", map([("LUA", lua)]))]).into()
}
