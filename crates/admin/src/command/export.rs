//! `REPLCONF`, `SYNC` and `PSYNC`: the handshake of a Redis replica. The server then serves it.

use bytes::Bytes;
use consort_data::Command;
use consort_resp::Value;
use consort_state::clients::ExportProgress;

use super::{Action, Call};
use crate::operation::{RedisReplica, number};

const MAX_REPLICAS: usize = 8;

pub(super) fn replconf(call: &mut Call<'_>) -> Action {
    for pair in call.arguments[1..].chunks(2) {
        let [option, value] = pair else { return Value::error("ERR syntax error").into() };
        let options = &mut call.session.replconf;
        match (&option.to_ascii_lowercase()[..], number(value)) {
            (b"listening-port", Some(port @ ..=0xffff)) => options.port = port as u16,
            (b"capa", _) => options.supports_eof |= value.eq_ignore_ascii_case(b"eof"),
            (b"rdb-only", Some(only @ (0 | 1))) => options.wants_only_snapshot = only == 1,
            (b"ip-address" | b"version", _) => {}
            _ => {
                let option = String::from_utf8_lossy(&option[..option.len().min(64)]);
                return Value::error(format!("ERR Unrecognized REPLCONF option or value: {option}")).into();
            }
        }
    }
    Value::OK.into()
}

/// `SYNC` and `PSYNC replicationid offset`, where the offset is that of the next byte, counted from 1.
pub(super) fn psync(call: &mut Call<'_>) -> Action {
    let (options, user) = (call.session.replconf, call.session.user.clone());
    let command = Command::lookup(&call.arguments[0]).expect("dispatch already looked up the command");
    let patterns = user.readable_patterns(command, call.arguments);
    let replica_count =
        call.context.clients.all().iter().filter(|client| client.export_progress().is_some()).count();
    let refusal = if !options.supports_eof {
        "the snapshot length is not known in advance: send REPLCONF capa eof first".into()
    } else if patterns.is_empty() {
        // The replica would discard all its data and get nothing.
        "a replica receives the keys that its user may read, and this user may read none".into()
    } else if replica_count >= MAX_REPLICAS {
        format!("this node already has {MAX_REPLICAS} replicas")
    } else {
        call.session
            .client
            .set_export_progress(ExportProgress { port: options.port, ..ExportProgress::default() });
        return Action::Export(RedisReplica {
            options,
            wants_offset: call.arguments.len() > 1,
            position: position_in(call.arguments).filter(|_| !options.wants_only_snapshot),
            user,
            patterns,
        });
    };
    Value::error(format!("ERR {refusal}")).into()
}

fn position_in(arguments: &[Bytes]) -> Option<(String, u64)> {
    let [_, id, offset] = arguments else { return None };
    let offset = number(offset).filter(|offset| i64::try_from(*offset).is_ok())?;
    Some((std::str::from_utf8(id).ok().filter(|id| id.len() == 40)?.into(), offset.checked_sub(1)?))
}
