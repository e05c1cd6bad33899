//! Tips for arguments in the style of `redis-server` and `redis-cli`.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use consort_server::config::{is_field, redis_advice};

pub fn add(mut error: clap::Error) -> clap::Error {
    let command = std::env::args_os().nth(1).unwrap_or_default();
    if let (ErrorKind::UnknownArgument, Some(ContextValue::String(argument))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
        && let Some(tip) = tip(&command.to_string_lossy(), argument)
    {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn tip(command: &str, argument: &str) -> Option<String> {
    let tip = match (command, argument) {
        ("ctl" | "backup", "-p" | "-u" | "--port" | "--host") => "name the node with --addr HOST:PORT",
        ("ctl" | "backup" | "verify", "-a" | "--pass") => "use --password, or the variable CONSORT_PASSWORD",
        ("dev", "-p" | "--port") => "use --base-port P; the first node listens on P + 1",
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
