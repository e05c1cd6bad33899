//! Idempotency tokens as replicas store them, and who may see their replies.
//!
//! A token is a digest of the write. A script's reply depends on the permissions that it ran with, so from
//! cluster version 4 on its token also names the caller:
//!
//! ```text
//! write (32 bytes), user name (16 bytes), permissions (16 bytes; zeros if unlimited)
//! ```
//!
//! Only the first part identifies the write. It therefore runs once, whoever retries it and in which form.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use consort_data::script::ScriptReport;
use consort_resp::{ErrorCode, Value};

use crate::model::refusal::Refusal;

/// Begins the token of an import's batch, which is no digest.
pub const IMPORT_PREFIX: &str = "import-";

const WRITE_BYTES: usize = 32;
const PART_BYTES: usize = 16;
const UNLIMITED: &[u8] = &[0; PART_BYTES];

const OTHER_CALLER: Refusal = Refusal::constant(
    ErrorCode::NoPerm,
    "a user with other permissions has sent this script with this token; it was not run again",
);

pub type Digest = [u8; WRITE_BYTES];

/// `permissions` is `None` for a user who may do everything.
pub fn with_caller(write: &Digest, name: &Digest, permissions: Option<&Digest>) -> Bytes {
    let permissions = permissions.map_or(UNLIMITED, |digest| &digest[..PART_BYTES]);
    [&write[..], &name[..PART_BYTES], permissions].concat().into()
}

/// The name and the permissions.
fn caller_of(token: &[u8]) -> Option<(&[u8], &[u8])> {
    (token.len() == WRITE_BYTES + 2 * PART_BYTES).then(|| token[WRITE_BYTES..].split_at(PART_BYTES))
}

fn write_of(token: &[u8]) -> &[u8] {
    caller_of(token).map_or(token, |_| &token[..WRITE_BYTES])
}

/// The entry for the same write as `token`.
pub fn find<'m, T>(map: &'m BTreeMap<Bytes, T>, token: &[u8]) -> Option<(&'m Bytes, &'m T)> {
    let write = write_of(token);
    let first = map.range::<[u8], _>((Bound::Included(write), Bound::Unbounded)).next();
    first.filter(|(stored, _)| write_of(stored) == write)
}

/// Refuses a retry whose caller may not see the reply of the same write in `map`.
pub fn check_caller<T>(map: &BTreeMap<Bytes, T>, token: &[u8]) -> Result<(), Refusal> {
    let Some((name, permissions)) = caller_of(token) else { return Ok(()) };
    match find(map, token).and_then(|(stored, _)| caller_of(stored)) {
        Some(first) if name != first.0 && ![first.1, UNLIMITED].contains(&permissions) => Err(OTHER_CALLER),
        _ => Ok(()),
    }
}

/// A retry runs no commands, so its reply lacks the script's report of them.
pub fn reply_for_retries(reply: &Value) -> Value {
    let mut reply = reply.clone();
    ScriptReport::detach(&mut reply);
    reply
}
