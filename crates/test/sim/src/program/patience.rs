//! Clients that wait for their replies during an overload without faults. They get no error within 30 s, no
//! command overtakes a refused one, and light clients hardly wait.

use consort_resp::{ErrorCode, Value};

use super::io::{Io, Socket};
use super::{Checked, run_all, unexpected};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::scenario::Load;
use crate::task::Task;

/// The longest queue that a link or a disk may have.
const LIGHT_WAIT: TrueTime = 2 * SECOND;
const HEAVY_CLIENTS: u64 = 200;

/// Beside the scheduled clients of a [`Load`].
pub async fn light(io: &Io) -> Checked {
    let client = async |number| {
        io.sleep(Load::BEGINS_AT).await;
        while io.is_running() {
            let (mut socket, began) = (io.connect().await, io.now());
            send(io, &mut socket, &[format!("INCR light{number}"), format!("EXPIRE light{number} 600")])
                .await?;
            if io.now() > began + LIGHT_WAIT {
                let text = format!("a light client has waited {} ms", (io.now() - began) / MILLISECOND);
                return Err(Violation::new("patience", text));
            }
            io.count("check.light_clients");
            io.think(1000).await;
        }
        Ok(())
    };
    run_all((0..2).map(|number| Task::new(client(number))).collect()).await
}

/// Each client sends one pipeline of runs, which is longer than its connection takes at once.
pub async fn heavy(io: &Io) -> Checked {
    let client = async |number| {
        io.sleep(io.between(Load::BURST.start, Load::BURST.end)).await;
        let (mut socket, key) = (io.connect().await, format!("count{number}"));
        let mut commands = vec![format!("SET {{{key}}} {}", "v".repeat(5000)); 6];
        commands.extend((0..20).flat_map(|_| [format!("INCR {key}"), format!("DEL {{{key}}} {{{key}}}2")]));
        let done = send(io, &mut socket, &commands).await?;
        let expected = commands[..done].iter().filter(|command| command.starts_with("INCR")).count();
        socket.send(&[format!("INCRBY {key} 0")]);
        match socket.receive_until(TrueTime::MAX).await.unwrap_or(Value::Null) {
            Value::Integer(count) if count == expected as i64 => Ok(()),
            other => Err(unexpected(&other)),
        }
    };
    run_all((0..HEAVY_CLIENTS).map(|number| Task::new(client(number))).collect()).await
}

/// Returns the number of commands that are done.
async fn send(io: &Io, socket: &mut Socket<'_>, commands: &[String]) -> Result<usize, Violation> {
    let (began, mut done) = (io.now(), 0);
    socket.send(commands);
    for index in 0..commands.len() {
        match socket.receive_until(TrueTime::MAX).await {
            Some(reply) if !reply.is_error() && done == index => done += 1,
            Some(reply)
                if reply.error_code() == Some(ErrorCode::Busy) && io.now() >= began + Load::MIN_WAIT =>
            {
                io.count("check.refused_pipelines");
            }
            reply => {
                let waited = (io.now() - began) / MILLISECOND;
                let text = format!("command {index} got {reply:?} after {waited} ms, and {done} were done");
                return Err(Violation::new("patience", text));
            }
        }
    }
    Ok(done)
}
