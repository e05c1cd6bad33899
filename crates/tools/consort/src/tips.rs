//! Tips for mistyped subcommands, and for arguments in the style of `redis-server` and `redis-cli`.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use consort_server::config::{is_field, redis_advice};
use strsim::levenshtein;

pub fn add(mut error: clap::Error, root: &clap::Command) -> clap::Error {
    let command = std::env::args_os().nth(1).unwrap_or_default();
    if let (ErrorKind::UnknownArgument, Some(ContextValue::String(argument))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
        && let Some(tip) = tip(&command.to_string_lossy(), argument)
    {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    if let (ErrorKind::InvalidSubcommand, Some(ContextValue::String(typed))) =
        (error.kind(), error.get(ContextKind::InvalidSubcommand))
        && let Some(name) = similar_subcommand(root, typed)
    {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(name.into()));
    }
    error
}

fn similar_subcommand<'c>(root: &'c clap::Command, typed: &str) -> Option<&'c str> {
    let before = std::env::args_os().skip(1).take_while(|word| word != typed);
    let parent = before.fold(root, |command, word| command.find_subcommand(word).unwrap_or(command));
    let typed = typed.to_ascii_lowercase();
    let names =
        parent.get_subcommands().filter(|command| !command.is_hide_set()).map(clap::Command::get_name);
    let near =
        names.filter(|name| name.starts_with(&typed) || levenshtein(&typed, name) <= 1 + name.len() / 4);
    near.min_by_key(|name| levenshtein(&typed, name))
}

fn tip(command: &str, argument: &str) -> Option<String> {
    let tip = match (command, argument) {
        ("ctl" | "backup", "-p" | "-u" | "--port" | "--host") => "name the node with --addr HOST:PORT",
        ("ctl" | "backup" | "verify", "-a" | "--pass") => "use --password, or the variable CONSORT_PASSWORD",
        ("ctl" | "backup", "--data") => "name the folder of a consort dev with --dev DIR",
        ("verify", "--duration") => "use --minutes, which also takes a duration such as 90s",
        ("dev", "-p" | "--port") => "use --base-port P; the first node listens on P + 1",
        ("server" | "config", "--auto") => {
            "remove it: every node now joins or replaces its former self unasked"
        }
        ("server", "--bootstrap") => "remove it, and run consort init once to found a new cluster",
        ("server", "--join") => "remove it, and use --token-file, or list a member under [[nodes]]",
        ("server" | "config", file) if file.ends_with(".conf") || file.ends_with(".toml") => {
            "name the configuration file with --config FILE"
        }
        ("server" | "config" | "dev", flag) => {
            let name = flag.strip_prefix("--")?;
            return match is_field(name) {
                true => Some(format!("use --set {name}=VALUE")),
                false => redis_advice(name).map(|advice| {
                    format!("{name} is a Redis setting: {advice}. Settings are passed as --set FIELD=VALUE")
                }),
            };
        }
        _ => return None,
    };
    Some(tip.to_owned())
}
