//! The arguments of `MIGRATE`. The server runs the command, because it talks to another server.

use std::ops::Range;

use bytes::Bytes;
use consort_resp::Value;

use super::{integer, is_word};
use crate::errors;

const DEFAULT_TIMEOUT_MS: u64 = 1000;

/// Not `Debug`, because it holds a password.
#[derive(Clone)]
pub struct MigrateOptions {
    pub host: String,
    pub port: u16,
    pub database: i64,
    /// The longest pause in the exchange with the target.
    pub timeout_ms: u64,
    pub copy: bool,
    pub replace: bool,
    /// The arguments of `AUTH` at the target; empty for no login.
    pub credentials: Vec<Bytes>,
    /// The argument indexes of the keys.
    pub keys: Range<usize>,
}

impl MigrateOptions {
    pub fn parse(arguments: &[Bytes]) -> Result<MigrateOptions, Value> {
        let [_, host, port, key, database, timeout_ms, options @ ..] = arguments else {
            return Err(errors::wrong_arity("migrate"));
        };
        let (mut copy, mut replace, mut credentials, mut keys) = (false, false, Vec::new(), 3..4);
        let mut rest = options;
        while let Some((word, after)) = rest.split_first() {
            rest = after;
            match () {
                () if is_word(word, "COPY") => copy = true,
                () if is_word(word, "REPLACE") => replace = true,
                () if is_word(word, "AUTH") || is_word(word, "AUTH2") => {
                    let count = if is_word(word, "AUTH") { 1 } else { 2 };
                    let (given, after) = rest.split_at_checked(count).ok_or(errors::SYNTAX)?;
                    (credentials, rest) = (given.to_vec(), after);
                }
                () if is_word(word, "KEYS") && !key.is_empty() => return Err(errors::MIGRATE_KEY_AND_KEYS),
                () if is_word(word, "KEYS") => {
                    keys = arguments.len() - rest.len()..arguments.len();
                    break;
                }
                () => return Err(errors::SYNTAX),
            }
        }
        let timeout_ms = u64::try_from(integer(timeout_ms)?).ok().filter(|timeout_ms| *timeout_ms > 0);
        Ok(MigrateOptions {
            host: String::from_utf8_lossy(host).into_owned(),
            port: integer(port)?.try_into().map_err(|_| errors::NOT_INTEGER)?,
            database: integer(database)?,
            timeout_ms: timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS),
            copy,
            replace,
            credentials,
            keys,
        })
    }
}
