//! A limited user tries each way in which a command can reach a key, while an operator changes its rules.
//!
//! It must neither read `secret` nor change `locked`, and is never denied `open`. Once its node has revoked a
//! key, a command that was queued or blocked before must not run on it.

use consort_resp::{ErrorCode, Value};

use super::io::{Io, Socket};
use super::{Checked, run_all};
use crate::clock::SECOND;
use crate::oracle::Violation;
use crate::task::Task;

pub const USER: &str = "limited";

/// The last command of each must fail.
const FORBIDDEN: [&[&str]; 11] = [
    &["GET {acl}secret"],
    &["MGET {acl}open {acl}secret"],
    &["COPY {acl}secret {acl}open REPLACE"],
    &["SET {acl}open 1", "SET {acl}locked 1"],
    &["SELECT 1", "SET {acl}locked 1"],
    &["MULTI", "SET {acl}open 1", "SET {acl}locked 1", "EXEC"],
    &["IDEMPOTENT token SET {acl}locked 1"],
    &["DEL {acl}open"],
    &["EVAL return(redis.call('GET','{acl}secret')) 1 {acl}open"],
    &["EVAL return(redis.call('SET','{acl}locked',1)) 1 {acl}open"],
    &["EVAL return(redis.call('DEL',KEYS[1])) 1 {acl}open"],
];
const PERMITTED: [&str; 3] =
    ["SET {acl}open 1", "EVAL return(redis.call('GET','{acl}locked')) 1 {acl}open", "GET {acl}locked"];

pub async fn run(io: &Io) -> Checked {
    run_all(vec![Task::new(try_commands(io)), Task::new(revoke_keys(io))]).await
}

fn is_denial(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if ErrorCode::of(text) == Some(ErrorCode::NoPerm))
}

async fn log_in(io: &Io) -> Option<Socket<'_>> {
    let mut socket = io.connect().await;
    (socket.call(&format!("AUTH {USER} any")).await? == Value::OK).then_some(socket)
}

async fn try_commands(io: &Io) -> Checked {
    while io.is_running() {
        let Some(mut socket) = log_in(io).await else { continue };
        let forbidden = FORBIDDEN[io.between(0, FORBIDDEN.len() as u64 - 1) as usize];
        let commands = [forbidden, &PERMITTED].concat();
        let replies = socket.pipeline(&commands).await;
        let Some([refusal, permitted @ ..]) = replies.get(forbidden.len() - 1..) else { continue };
        if !refusal.is_error()
            || permitted.iter().any(|reply| is_denial(reply) || matches!(reply, Value::Bulk(_)))
        {
            return Err(Violation::new("permissions", format!("{commands:?} replied {replies:?}")));
        }
        io.count("check.permissions");
    }
    Ok(())
}

/// Replaces the one other key that the user may use, and returns the new one.
fn grant_new_key(io: &Io) -> String {
    let key = format!("granted{}", io.unique());
    io.shared.borrow_mut().user_rules =
        Some(format!("on nopass +@all -del ~{{acl}}open %R~{{acl}}locked ~{key}"));
    key
}

async fn revoke_keys(io: &Io) -> Checked {
    let mut key = grant_new_key(io);
    while io.is_running() {
        let Some(reply) = use_after_revocation(io, &mut key).await else { continue };
        if matches!(reply, Value::Array(_)) {
            return Err(Violation::new(
                "permissions",
                format!("a command on a revoked key replied {reply:?}"),
            ));
        }
        if is_denial(&reply) {
            io.count("check.revocations");
        }
    }
    Ok(())
}

async fn use_after_revocation(io: &Io, granted: &mut String) -> Option<Value> {
    let (mut socket, mut observer) = (log_in(io).await?, log_in(io).await?);
    let (probe, push) = (format!("LLEN {granted}"), format!("RPUSH {granted} 1"));
    if observer.node != socket.node || socket.call(&probe).await?.is_error() {
        return None;
    }
    // Among faults, an attempt to pop that was sent before the revocation may arrive at any time.
    let blocks = io.is_calm && io.chance(400);
    if blocks {
        socket.send(&[format!("BLPOP {granted} 3")]);
    } else {
        socket.pipeline(&["MULTI", &push]).await.get(1)?;
    }
    *granted = grant_new_key(io);
    let until = io.now() + 2 * SECOND;
    while !is_denial(&observer.call(&probe).await.filter(|_| io.now() < until)?) {
        io.think(60).await;
    }
    if !blocks {
        return socket.call("EXEC").await;
    }
    io.sleep(super::PROMPT).await;
    io.connect().await.call(&push).await?;
    socket.receive().await
}
