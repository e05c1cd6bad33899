//! Sends administrative commands, and tells a refusal from an unknown outcome.

use consort_client::connection::{Connection, RequestError};
use consort_resp::{ErrorCode, Value};

use super::ADMIN_TIMEOUT;
use super::output::{Failure, Kind};

/// Sends a command that changes nothing.
pub async fn ask(connection: &mut Connection, command: &[&str]) -> Result<Value, Failure> {
    change(connection, command).await.map_err(|failure| failure.message.into())
}

pub async fn change(connection: &mut Connection, command: &[&str]) -> Result<Value, Failure> {
    outcome(connection.request(command, ADMIN_TIMEOUT).await)
}

pub fn outcome(reply: Result<Value, RequestError>) -> Result<Value, Failure> {
    match reply {
        Ok(Value::Error(text)) => {
            let kind =
                if ErrorCode::of(&text) == Some(ErrorCode::Unknown) { Kind::Unknown } else { Kind::Failed };
            Err(Failure { kind, message: text.into_owned() })
        }
        Ok(reply) => Ok(reply),
        Err(error) => Err(Failure { kind: Kind::Unknown, message: error.into() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_reply_is_a_refusal() {
        let replies = [
            Ok(Value::Error("CLUSTERDOWN no majority".into())),
            Ok(Value::Error("UNKNOWN timed out".into())),
            Err(RequestError::Closed),
        ];
        assert_eq!(replies.map(|reply| outcome(reply).unwrap_err().kind as u8), [1, 3, 3]);
    }
}
