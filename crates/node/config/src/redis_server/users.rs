//! Reads users from `redis.conf` and from the ACL file.

use std::collections::BTreeMap;
use std::io::{self, Read};

use super::directives::{self, Directive};
use crate::{ConfigError, RedisMode};

/// The arguments of `ACL SETUSER`, by user.
pub type UserRules = BTreeMap<String, Vec<String>>;

impl RedisMode {
    pub fn acl_file(&self) -> Option<&str> {
        self.given.get("aclfile").map(String::as_str).filter(|path| !path.is_empty())
    }

    /// The users in `input`, which has the format of the ACL file.
    pub fn read_users(&self, input: io::Result<impl Read>) -> Result<UserRules, ConfigError> {
        let lines = acl_lines(self.acl_file().unwrap_or_default(), input)?;
        let has_channels =
            self.given.get("acl-pubsub-default").is_some_and(|it| it.eq_ignore_ascii_case("allchannels"));
        let mut problems = Vec::new();
        let users = collect(lines, has_channels, &mut problems);
        let repeated = self.inline_users.iter().filter(|name| users.contains_key(*name));
        problems.extend(repeated.map(|name| format!("redis.conf defines the user {name} too")));
        if problems.is_empty() { Ok(users) } else { Err(ConfigError(problems)) }
    }
}

pub(super) fn acl_lines(path: &str, input: io::Result<impl Read>) -> Result<Vec<Directive>, String> {
    // This file has no quoting.
    directives::parse(path, input, |line| Some(line.split_ascii_whitespace().map(String::from).collect()))
}

pub(super) fn collect(lines: Vec<Directive>, has_channels: bool, problems: &mut Vec<String>) -> UserRules {
    let mut users = UserRules::new();
    for Directive { place, name, values } in lines {
        match values.split_first().filter(|(user, _)| name == "user" && !users.contains_key(*user)) {
            Some((user, rules)) => {
                let first = ["reset", if has_channels { "allchannels" } else { "resetchannels" }];
                users.insert(user.clone(), [&first.map(String::from), rules].concat());
            }
            None => problems.push(format!("{place}: accepted: user NAME RULES, once for each user")),
        }
    }
    users
}
