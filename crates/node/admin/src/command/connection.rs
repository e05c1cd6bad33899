//! Connection commands, and a few standalone commands about the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use consort_resp::{Protocol, Value, known_error};
use consort_state::cluster_view::sentinel::{listed_replicas, note_role_query, replica_of};
use consort_state::users::{DEFAULT, User};

use super::{
    Action, Call, REDIS_VERSION, bulk, error, integer, parse_integer, simple, syntax_error, wrong_arity,
};

const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

pub(super) fn ping(call: &mut Call<'_>) -> Action {
    match call.arguments {
        [_] => simple("PONG").into(),
        [_, message] => Value::Bulk(message.clone()).into(),
        _ => wrong_arity("ping").into(),
    }
}

pub(super) fn echo(call: &mut Call<'_>) -> Action {
    Value::Bulk(call.arguments[1].clone()).into()
}

pub(super) fn quit(_: &mut Call<'_>) -> Action {
    Action::Close(Value::OK)
}

pub(super) fn reset(call: &mut Call<'_>) -> Action {
    call.session.reset(&call.context.users);
    Action::Reset(simple("RESET"))
}

pub(super) fn select(call: &mut Call<'_>) -> Action {
    let (config, number) = (&call.context.config, &call.arguments[1]);
    let database = match config.selection(0).resolve(number) {
        Ok(database) => database,
        Err(error) => return error.into(),
    };
    let profile = parse_integer(number).and_then(|number| config.select_profiles.get(&(number as u32)));
    call.session.select(database, profile.copied().unwrap_or_default());
    Value::OK.into()
}

pub(super) fn readonly(call: &mut Call<'_>) -> Action {
    call.session.cluster_aware = true;
    call.session.set_readonly(true);
    Value::OK.into()
}

pub(super) fn readwrite(call: &mut Call<'_>) -> Action {
    call.session.cluster_aware = true;
    call.session.set_readonly(false);
    Value::OK.into()
}

/// A move changes a partition's replicas while its leader keeps serving, so a slot is never half migrated.
/// `ASK` is never sent, and `ASKING` does not affect routing.
pub(super) fn asking(call: &mut Call<'_>) -> Action {
    call.session.cluster_aware = true;
    Value::OK.into()
}

pub(super) fn auth(call: &mut Call<'_>) -> Action {
    let (user, password) = match call.arguments {
        [_, _] if call.context.users.is_known() && call.context.users.is_open() => {
            return error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            )
            .into();
        }
        [_, password] => (&Bytes::from_static(DEFAULT), password),
        [_, user, password] => (user, password),
        _ => return syntax_error().into(),
    };
    match authenticate(call, user, password) {
        Ok(authenticated) => {
            call.session.become_user(user, authenticated, password);
            Value::OK.into()
        }
        Err(error) => error.into(),
    }
}

fn authenticate(call: &mut Call<'_>, name: &Bytes, password: &[u8]) -> Result<Arc<User>, Value> {
    let authenticated = call.context.users.authenticate(name, password);
    if !call.context.users.is_known() && authenticated.as_ref().is_none_or(|user| user.is_open()) {
        call.session.fail_login();
        return Err(super::NO_CATALOGUE);
    }
    authenticated.ok_or_else(|| {
        let command = call.arguments[0].clone();
        call.context.users.log_denial(&call.session.client, "auth", "toplevel", command, name.clone());
        call.session.fail_login();
        call.session.login_delay =
            call.context.on_failed_login("the client port", call.session.client.peer, name);
        error(WRONG_PASSWORD)
    })
}

pub(super) fn hello(call: &mut Call<'_>) -> Action {
    hello_checked(call).into()
}

/// Applies either all of the options or none.
fn hello_checked(call: &mut Call<'_>) -> Result<Value, Value> {
    let mut protocol = call.session.state.protocol;
    if let Some(version) = call.arguments.get(1) {
        protocol = match parse_integer(version) {
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            Some(_) => return Err(error("NOPROTO unsupported protocol version")),
            None => return Err(error("ERR Protocol version is not an integer or out of range")),
        };
    }
    let (mut credentials, mut name) = (None, None);
    let mut next = 2;
    while next < call.arguments.len() {
        let remaining = call.arguments.len() - next - 1;
        if call.is(next, "auth") && remaining >= 2 {
            credentials = Some((&call.arguments[next + 1], &call.arguments[next + 2]));
            next += 3;
        } else if call.is(next, "setname") && remaining >= 1 {
            name = Some(super::client::valid_name(&call.arguments[next + 1], "Client names")?);
            next += 2;
        } else {
            return Err(error(format!("ERR Syntax error in HELLO option '{}'", call.text(next))));
        }
    }
    let authenticated = match credentials {
        Some((user, password)) => Some((user, authenticate(call, user, password)?, password)),
        None => None,
    };
    if credentials.is_none() && !call.session.authenticated {
        call.session.require_login();
        return Err(error(known_error::hello_before_login()));
    }
    if let Some((name, user, password)) = authenticated {
        call.session.become_user(name, user, password);
    }
    call.session.set_protocol(protocol);
    if let Some(name) = name {
        call.session.client.change_names(|names| names.name = name);
    }
    let is_replica = replica_of(call.context, &call.context.cluster.state()).is_some();
    let mut fields = vec![
        ("server", bulk("redis")),
        ("version", bulk(REDIS_VERSION)),
        ("proto", integer(call.session.client.protocol.load(Ordering::Relaxed))),
        ("id", integer(call.session.client.id)),
        ("mode", bulk(call.context.config.redis_mode())),
        ("role", bulk(if is_replica { "replica" } else { "master" })),
        ("modules", Value::Array(Vec::new())),
    ];
    // As in Valkey, only a node with a zone has this field.
    let zone = call.context.config.own_zone();
    fields.extend((!zone.is_empty()).then(|| ("availability_zone", bulk(zone))));
    Ok(Value::Map(fields.into_iter().map(|(name, value)| (bulk(name), value)).collect()))
}

/// Every node accepts writes, so by default it reports itself as a master with the other nodes as replicas.
pub(super) fn role(call: &mut Call<'_>) -> Action {
    let state = call.context.cluster.state();
    let offset: u64 = state.statuses().map(|status| status.applied).sum();
    note_role_query(call.context, &state, &call.session.client);
    if let Some(master) = replica_of(call.context, &state) {
        let (host, port) = (bulk(master.host.clone()), integer(master.port));
        return Value::Array(vec![bulk("slave"), host, port, bulk("connected"), integer(offset)]).into();
    }
    let replicas = listed_replicas(&call.context.config, &state).into_iter().map(|node| {
        let (host, port) = (node.client.host.clone(), node.client.port.to_string());
        Value::Array(vec![bulk(host), bulk(port), bulk(offset.to_string())])
    });
    Value::Array(vec![bulk("master"), integer(offset), Value::Array(replicas.collect())]).into()
}

/// Start scripts send `REPLICAOF NO ONE` to make sure of a writable master. It changes nothing, so it
/// succeeds only if the node already is one.
pub(super) fn replicaof(call: &mut Call<'_>) -> Action {
    let (context, state) = (call.context, call.context.cluster.state());
    let is_importing = context.jobs.imports().is_any_running()
        || state.catalogue.as_ref().is_some_and(|catalogue| !catalogue.imports.is_empty());
    if !(call.is(1, "no") && call.is(2, "one")) {
        error("ERR a node cannot become a replica: use KEYSPACE IMPORT to follow a Redis").into()
    } else if is_importing {
        error("ERR an import is following a Redis: end it with KEYSPACE IMPORT <prefix> STOP").into()
    } else if replica_of(context, &state).is_some() {
        error("ERR the cluster elects its master: use consort ctl transfer to choose another").into()
    } else {
        Value::OK.into()
    }
}

pub(super) fn shutdown(call: &mut Call<'_>) -> Action {
    const OPTIONS: [&str; 5] = ["now", "force", "abort", "save", "nosave"];
    let indexes = || 1..call.arguments.len();
    let [now, is_forced, abort, save, nosave] =
        OPTIONS.map(|name| indexes().any(|index| call.is(index, name)));
    if (save && nosave) || !indexes().all(|index| OPTIONS.iter().any(|name| call.is(index, name))) {
        return syntax_error().into();
    }
    let (now, has_dump) = (now || is_forced, call.context.jobs.saves().dump_writer.get().is_some());
    match (abort, call.arguments.len()) {
        (false, _) if save && has_dump => Action::SaveAndShutdown { now, is_forced },
        (false, _) => Action::Shutdown { now },
        // A shutdown cannot be aborted: it has already handed over leadership and finishes quickly.
        (true, 2) => error("ERR No shutdown in progress.").into(),
        (true, _) => syntax_error().into(),
    }
}

pub(super) fn uptime_ms(context: &super::Context) -> u64 {
    context.started.elapsed().as_millis() as u64
}
