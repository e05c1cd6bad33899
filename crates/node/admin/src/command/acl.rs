//! `ACL`: users, their permissions and the log of denials.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_cluster::catalogue::{Catalogue, Change};
use consort_cluster::model::refusal::Refusal;
use consort_config::redis_server::UserRules;
use consort_data::Command;
use consort_process::clock::wall_clock_ms;
use consort_resp::Value;
use consort_state::clients::session::Session;
use consort_state::users;
use consort_state::users::passwords::Passwords;
use consort_state::users::{DEFAULT, Denied, LogEntry, User, Users, passwords};

use super::subcommand::{Container, row};
use super::{Action, Call, Context, bulk, error, integer, lossy, map, parse_integer, wrong_arity};
use crate::operation::ConfigFile;

pub(super) const ACL: Container = Container {
    name: "acl",
    subcommands: &[
        row(
            "cat",
            -2,
            "CAT [<category>]",
            "List the command categories, or the commands in one category.",
            cat,
        ),
        row(
            "deluser",
            -3,
            "DELUSER <username> [<username> ...]",
            "Delete users on all nodes and close their connections.",
            |call| edit(Edit::Delete(call.arguments[2..].to_vec())),
        ),
        row(
            "dryrun",
            -4,
            "DRYRUN <username> <command> [<arg> ...]",
            "Check whether the user may run the command, without running it.",
            dry_run,
        ),
        row(
            "genpass",
            -2,
            "GENPASS [<bits>]",
            "Generate a random hexadecimal password of <bits> bits (default 256).",
            generate,
        ),
        row("getuser", 3, "GETUSER <username>", "Get the rules of a user.", get_user),
        row("list", 2, "LIST", "List the users and their rules in SETUSER format.", list),
        row("load", 2, "LOAD", "Replace the users on all nodes by those in this node's ACL file.", |call| {
            with_file(
                call,
                ConfigFile::LoadUsers,
                error(format!("{NO_FILE}; users are stored in the cluster")),
            )
        }),
        row("log", -2, "LOG [<count> | RESET]", "List or clear this node's log of denials.", log),
        row("save", 2, "SAVE", "Write the users to this node's ACL file, if it has one.", |call| {
            // Without a file there is nothing to do, unless the catalogue ends with the process.
            let reply = if call.context.config.is_transient() { error(NO_FILE) } else { Value::OK };
            with_file(call, ConfigFile::SaveUsers, reply)
        }),
        row(
            "setuser",
            -3,
            "SETUSER <username> [<rule> ...]",
            "Create or change a user on all nodes. Rules are those of Redis 7, plus: consistency=<level> \
             ack=<level> r=<replicas> w=<replicas>.",
            set_user,
        ),
        row("users", 2, "USERS", "List the names of the users.", |call| {
            let names = call.context.users.all().into_iter().map(|(name, _)| Value::Bulk(name));
            Value::Array(names.collect()).into()
        }),
        row("whoami", 2, "WHOAMI", "Return the name of the user of this connection.", |call| {
            Value::Bulk(call.session.client.names().user).into()
        }),
    ],
    unsupported: &[],
};

/// Programs know Redis' words, and then go on without the file.
const NO_FILE: &str = "ERR This Redis instance is not configured to use an ACL file";

fn with_file(call: &Call<'_>, action: ConfigFile, otherwise: Value) -> Action {
    let file = call.context.config.redis.as_ref().and_then(|redis| redis.acl_file());
    if file.is_some() { Action::File(action) } else { otherwise.into() }
}

/// An edit to the users, applied to the catalogue that is current at each attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Applies rules on top of the user's existing ones.
    Set(Bytes, Vec<Bytes>),
    Delete(Vec<Bytes>),
    /// Sets the `listed` users, and deletes all others except `default` and the `kept` ones.
    Replace {
        listed: UserRules,
        kept: BTreeSet<String>,
    },
}

impl Edit {
    /// Returns the catalogue change and the reply to send once it is applied.
    pub fn change(&self, catalogue: &Catalogue, users: &Users) -> Result<(Change, Value), Refusal> {
        match self {
            Edit::Set(name, rules) => {
                let record = edited_record(name, rules, catalogue, users)?;
                Ok((Change::Users(BTreeMap::from([(name.clone(), Some(record))])), Value::OK))
            }
            Edit::Delete(names) => {
                let deleted: BTreeMap<Bytes, Option<Bytes>> = names
                    .iter()
                    .filter(|name| catalogue.users.contains_key(name))
                    .map(|name| (name.clone(), None))
                    .collect();
                let count = deleted.len();
                Ok((Change::Users(deleted), integer(count)))
            }
            Edit::Replace { listed, kept } => {
                let is_kept =
                    |name: &Bytes| name == DEFAULT || kept.iter().any(|kept| name == kept.as_bytes());
                let others = catalogue.users.iter().filter(|(name, _)| !is_kept(name));
                let mut records = BTreeMap::from_iter(others.map(|(name, _)| (name.clone(), None)));
                for (name, rules) in listed {
                    let name = Bytes::from(name.clone());
                    let rules = Vec::from_iter(rules.iter().cloned().map(Bytes::from));
                    records.insert(name.clone(), Some(edited_record(&name, &rules, catalogue, users)?));
                }
                Ok((Change::Users(records), Value::OK))
            }
        }
    }

    /// Validates the parts of the edit that do not depend on the catalogue.
    pub fn check(&self) -> Result<(), Value> {
        match self {
            Edit::Set(name, _) => {
                let is_plain = std::str::from_utf8(name).is_ok_and(|name| {
                    !name.is_empty() && !name.contains(|c: char| c.is_control() || c.is_whitespace())
                });
                match is_plain {
                    true => Ok(()),
                    false => {
                        Err(error("ERR Usernames can't be empty, or contain spaces or control characters"))
                    }
                }
            }
            Edit::Delete(names) if names.iter().any(|name| name == DEFAULT) => {
                Err(error("ERR The 'default' user cannot be removed"))
            }
            Edit::Delete(_) => Ok(()),
            Edit::Replace { listed, .. } => {
                listed.keys().try_for_each(|name| Edit::Set(name.clone().into(), Vec::new()).check())
            }
        }
    }
}

fn edited_record(
    name: &Bytes,
    rules: &[Bytes],
    catalogue: &Catalogue,
    users: &Users,
) -> Result<Bytes, Refusal> {
    let stored = passwords::default_rules(&catalogue.users);
    let mut is_configured = name == DEFAULT && (stored.is_some() || !catalogue.users.contains_key(name));
    let mut user = match catalogue.users.get(name) {
        _ if is_configured => Passwords { rules: stored, ..users.passwords() }.default_user(),
        Some(text) => User::from_record(text),
        None => User::with_id(consort_process::random::number()),
    };
    for rule in users::parse_rules(rules).map_err(|invalid| Refusal::generic(invalid.0))? {
        let rule = Bytes::from(rule);
        is_configured &= !passwords::names_password(&rule);
        check_pattern(&rule).map_err(Refusal::generic)?;
        user.set(&rule).map_err(|reason| {
            Refusal::generic(format!(
                "Error in ACL SETUSER modifier '{}': {reason}",
                lossy(&redact_password(&rule))
            ))
        })?;
    }
    Ok(match is_configured {
        true => passwords::default_record(user, &catalogue.passwords, &catalogue.parameters),
        false => user.record(),
    })
}

/// Refuses a new key or channel pattern that is slow to match. Stored users keep the patterns they have.
fn check_pattern(rule: &[u8]) -> Result<(), String> {
    let pattern = match rule {
        [b'~' | b'&', pattern @ ..] => pattern,
        [b'%', rest @ ..] => rest.splitn(2, |byte| *byte == b'~').nth(1).unwrap_or_default(),
        _ => return Ok(()),
    };
    match consort_data::glob::Pattern::parse(pattern) {
        Err(Value::Error(reason)) => Err(reason.trim_start_matches("ERR ").to_owned()),
        _ => Ok(()),
    }
}

fn redact_password(rule: &Bytes) -> Bytes {
    let begins_word = |at: usize| at == 0 || matches!(rule[at - 1], b' ' | b'(');
    match (0..rule.len()).find(|at| matches!(rule[*at], b'>' | b'<') && begins_word(*at)) {
        Some(at) => Bytes::from([&rule[..=at], b"(password)"].concat()),
        None => rule.clone(),
    }
}

/// A denial is also recorded for `ACL LOG`.
pub fn check_permission(
    command: &'static Command,
    arguments: &[Bytes],
    session: &Session,
    context: &Context,
    in_transaction: bool,
) -> Result<(), Value> {
    let Err(denied) = session.user.permits(command, arguments) else { return Ok(()) };
    // Client libraries try subcommands of newer servers at every connection, which is no denial.
    if let Some(name) = arguments.get(1).filter(|_| !command.resolve(arguments).subcommands.is_empty()) {
        return Err(consort_data::errors::unknown_subcommand(name, command.name));
    }
    let log_context = if in_transaction { "multi" } else { "toplevel" };
    let user = session.client.names().user;
    let (reason, object) = match &denied {
        Denied::Command(name) => ("command", Bytes::from_static(name.as_bytes())),
        Denied::Key(key) => ("key", key.clone()),
        Denied::Channel(channel) => ("channel", channel.clone()),
    };
    context.users.log_denial(&session.client, reason, log_context, object, user.clone());
    Err(error(denial_message(&denied, &user)))
}

pub fn denial_message(denied: &Denied, user: &[u8]) -> String {
    match denied {
        Denied::Command(name) => {
            format!("NOPERM User {} has no permissions to run the '{name}' command", lossy(user))
        }
        Denied::Key(_) => "NOPERM No permissions to access a key".into(),
        Denied::Channel(_) => "NOPERM No permissions to access a channel".into(),
    }
}

pub(super) fn acl(call: &mut Call<'_>) -> Action {
    ACL.run(call)
}

fn set_user(call: &mut Call<'_>) -> Action {
    edit(Edit::Set(call.arguments[2].clone(), call.arguments[3..].to_vec()))
}

fn edit(edit: Edit) -> Action {
    match edit.check() {
        Ok(()) => Action::Users(edit),
        Err(error) => error.into(),
    }
}

fn cat(call: &mut Call<'_>) -> Action {
    match call.arguments {
        [_, _] => Value::Array(users::categories().into_iter().map(bulk).collect()).into(),
        [_, _, category] => {
            let names = users::commands_of(&lossy(category).to_ascii_lowercase());
            match names.is_empty() {
                true => error(format!("ERR Unknown category '{}'", lossy(category))).into(),
                false => Value::Array(names.into_iter().map(bulk).collect()).into(),
            }
        }
        _ => wrong_arity("acl|cat").into(),
    }
}

fn dry_run(call: &mut Call<'_>) -> Action {
    let (name, command_line) = (&call.arguments[2], &call.arguments[3..]);
    let Some(user) = call.context.users.find(name).filter(|_| name != users::INTERNAL_USER) else {
        return error(format!("ERR User '{}' not found", lossy(name))).into();
    };
    let Some(command) = Command::lookup(&command_line[0]) else {
        return error(format!("ERR Command '{}' not found", lossy(&command_line[0]))).into();
    };
    if let Err(error) = command.check_arity(command_line) {
        return error.into();
    }
    match user.permits(command, command_line) {
        Ok(()) => Value::OK.into(),
        Err(Denied::Key(key)) => {
            bulk(format!("User {} has no permissions to access the '{}' key", lossy(name), lossy(&key)))
                .into()
        }
        Err(Denied::Channel(channel)) => {
            let (name, channel) = (lossy(name), lossy(&channel));
            bulk(format!("User {name} has no permissions to access the '{channel}' channel")).into()
        }
        Err(denied) => bulk(denial_message(&denied, name).trim_start_matches("NOPERM ").to_owned()).into(),
    }
}

fn generate(call: &mut Call<'_>) -> Action {
    const INVALID_BITS: &str = "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096";
    let bits = match call.arguments {
        [_, _] => 256,
        [_, _, bits] if parse_integer(bits).is_none() => return super::not_an_integer().into(),
        [_, _, bits] => match parse_integer(bits).filter(|bits| (1..=4096).contains(bits)) {
            Some(bits) => bits as usize,
            None => return error(INVALID_BITS).into(),
        },
        _ => return wrong_arity("acl|genpass").into(),
    };
    let digits = bits.div_ceil(4);
    let mut bytes = vec![0; digits.div_ceil(2)];
    consort_process::random::fill(&mut bytes);
    let mut password: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    password.truncate(digits);
    bulk(password).into()
}

fn get_user(call: &mut Call<'_>) -> Action {
    let name = &call.arguments[2];
    let Some(user) = call.context.users.find(name).filter(|_| name != users::INTERNAL_USER) else {
        return Value::Null.into();
    };
    let profile: Vec<String> = user.profile().rules().collect();
    let mut permissions = user.permissions().map(|set| {
        [
            ("commands", bulk(set.commands_text())),
            ("keys", Value::Bulk(set.keys_text())),
            ("channels", Value::Bulk(set.channels_text())),
        ]
    });
    let [commands, keys, channels] = permissions.next().expect("every user has root permissions");
    map([
        ("flags", Value::Set(user.flags().into_iter().map(bulk).collect())),
        ("passwords", Value::Array(user.passwords().into_iter().map(bulk).collect())),
        commands,
        keys,
        channels,
        ("selectors", Value::Array(permissions.map(map).collect())),
        ("profile", bulk(profile.join(" "))),
    ])
    .into()
}

fn list(call: &mut Call<'_>) -> Action {
    let line = |(name, user): (Bytes, std::sync::Arc<User>)| {
        Value::Bulk(Bytes::from([b"user ", &name[..], b" ", &user.text()[..]].concat()))
    };
    Value::Array(call.context.users.all().into_iter().map(line).collect()).into()
}

fn log(call: &mut Call<'_>) -> Action {
    let count = match call.arguments {
        [_, _] => 10,
        [_, _, _] if call.is(2, "reset") => {
            call.context.users.reset_log();
            return Value::OK.into();
        }
        [_, _, count] => match parse_integer(count).and_then(|count| usize::try_from(count).ok()) {
            Some(count) => count,
            None => return super::not_an_integer().into(),
        },
        _ => return wrong_arity("acl|log").into(),
    };
    let now_ms = wall_clock_ms();
    let entry = |entry: LogEntry| {
        let age = now_ms.saturating_sub(entry.updated_ms) as f64 / 1000.0;
        map([
            ("count", integer(entry.count)),
            ("reason", bulk(entry.reason)),
            ("context", bulk(entry.context)),
            ("object", Value::Bulk(entry.object)),
            ("username", Value::Bulk(entry.user)),
            ("age-seconds", Value::Double(age)),
            ("client-info", bulk(entry.client)),
            ("entry-id", integer(entry.id)),
            ("timestamp-created", integer(entry.created_ms)),
            ("timestamp-last-updated", integer(entry.updated_ms)),
        ])
    };
    Value::Array(call.context.users.log().into_iter().take(count).map(entry).collect()).into()
}
