//! `CLIENT TRACKING` and related subcommands, which configure client-side caching.
//! [`consort_session::tracking`] sends the invalidations.

use bytes::Bytes;
use consort_resp::Value;
use consort_session::tracking::{TrackingMode, TrackingState};

use super::{Action, Call, bulk, error, lossy, map, not_an_integer, parse_integer, syntax_error};

/// Limited because every write is compared with all prefixes of all clients.
const MAX_PREFIXES: usize = 100;
const MAX_PREFIX_BYTES: usize = 1024;

pub(super) fn tracking(call: &mut Call<'_>) -> Action {
    match (call.is(2, "on"), call.is(2, "off")) {
        (true, _) => enable(call).into(),
        (_, true) => {
            // The other options must still be valid.
            if let Err(error) = Options::parse(call) {
                return error.into();
            }
            call.session.state.tracking = None;
            call.context.clients.tracking().end(call.session.client.id);
            Value::OK.into()
        }
        _ => syntax_error().into(),
    }
}

#[derive(Default)]
struct Options {
    redirect: Option<u64>,
    prefixes: Vec<Bytes>,
    broadcasts: bool,
    opt_in: bool,
    opt_out: bool,
    no_loop: bool,
}

impl Options {
    fn parse(call: &Call<'_>) -> Result<Options, Value> {
        let mut options = Options::default();
        let mut words = call.arguments[3..].iter();
        while let Some(word) = words.next() {
            match &word.to_ascii_lowercase()[..] {
                b"bcast" => options.broadcasts = true,
                b"optin" => options.opt_in = true,
                b"optout" => options.opt_out = true,
                b"noloop" => options.no_loop = true,
                b"prefix" => {
                    options.prefixes.push(Bytes::copy_from_slice(words.next().ok_or_else(syntax_error)?))
                }
                b"redirect" => {
                    let id = words.next().ok_or_else(syntax_error)?;
                    if options.redirect.is_some() {
                        return Err(error("ERR A client can only redirect to a single other client"));
                    }
                    let id = parse_integer(id).ok_or_else(not_an_integer)?;
                    let other =
                        u64::try_from(id).ok().and_then(|id| call.context.clients.registry().find(id));
                    options.redirect = Some(
                        other
                            .map(|other| other.id)
                            .ok_or_else(|| error("ERR The client ID you want redirect to does not exist"))?,
                    );
                }
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }

    fn mode(self, before: Option<&TrackingMode>) -> Result<TrackingMode, Value> {
        let Options { prefixes, broadcasts, opt_in, opt_out, .. } = self;
        if !prefixes.is_empty() && !broadcasts {
            return Err(error("ERR PREFIX option requires BCAST mode to be enabled"));
        }
        if broadcasts && (opt_in || opt_out) {
            return Err(error("ERR OPTIN and OPTOUT are not compatible with BCAST"));
        }
        let mode = match (opt_in, opt_out) {
            (true, true) => return Err(error("ERR You can't specify both OPTIN mode and OPTOUT mode")),
            (true, _) => TrackingMode::OptIn,
            (_, true) => TrackingMode::OptOut,
            _ if broadcasts => TrackingMode::Broadcast(prefixes),
            _ => TrackingMode::Read,
        };
        match (before, mode) {
            (Some(TrackingMode::Broadcast(existing)), TrackingMode::Broadcast(added)) => {
                add_prefixes(existing.clone(), added)
            }
            (None, TrackingMode::Broadcast(added)) => add_prefixes(Vec::new(), added),
            (Some(TrackingMode::Broadcast(_)), _) | (Some(_), TrackingMode::Broadcast(_)) => {
                Err(mode_switch_error("BCAST mode on/off"))
            }
            (Some(TrackingMode::OptIn), TrackingMode::OptOut)
            | (Some(TrackingMode::OptOut), TrackingMode::OptIn) => {
                Err(mode_switch_error("OPTIN/OPTOUT mode"))
            }
            (_, mode) => Ok(mode),
        }
    }
}

fn mode_switch_error(modes: &str) -> Value {
    error(format!(
        "ERR You can't switch {modes} before disabling tracking for this client, and then re-enabling it with a different mode."
    ))
}

/// Prefixes must not overlap; giving none selects all keys.
fn add_prefixes(existing: Vec<Bytes>, added: Vec<Bytes>) -> Result<TrackingMode, Value> {
    if existing.len() + added.len() > MAX_PREFIXES
        || added.iter().any(|prefix| prefix.len() > MAX_PREFIX_BYTES)
    {
        return Err(error(format!(
            "ERR a client may track at most {MAX_PREFIXES} prefixes of up to {MAX_PREFIX_BYTES} bytes: use \
             shorter ones that cover more keys"
        )));
    }
    let mut prefixes = existing;
    let existing_count = prefixes.len();
    for prefix in &added {
        let overlaps = |other: &Bytes| other.starts_with(prefix) || prefix.starts_with(other);
        if let Some(at) = prefixes.iter().position(overlaps) {
            let (which, one, other) = match at < existing_count {
                true => ("an existing", prefix, &prefixes[at]),
                false => ("another provided", &prefixes[at], prefix),
            };
            return Err(error(format!(
                "ERR Prefix '{}' overlaps with {which} prefix '{}'. Prefixes for a single client must not overlap.",
                lossy(one),
                lossy(other)
            )));
        }
        prefixes.push(prefix.clone());
    }
    if added.is_empty() && !prefixes.iter().any(Bytes::is_empty) {
        prefixes.push(Bytes::new());
    }
    Ok(TrackingMode::Broadcast(prefixes))
}

fn enable(call: &mut Call<'_>) -> Result<Value, Value> {
    let options = Options::parse(call)?;
    let (redirect, no_loop) = (options.redirect, options.no_loop);
    let mode = options.mode(call.session.state.tracking.as_ref().map(|state| &state.mode))?;
    let state = TrackingState::new(mode, redirect, no_loop);
    call.context.clients.tracking().begin(&call.session.client, &state);
    call.session.state.tracking = Some(state);
    Ok(Value::OK)
}

pub(super) fn caching(call: &mut Call<'_>) -> Action {
    let (is_yes, is_no) = (call.is(2, "yes"), call.is(2, "no"));
    match &mut call.session.state.tracking {
        Some(state) if matches!(state.mode, TrackingMode::OptIn | TrackingMode::OptOut) => {
            if !is_yes && !is_no {
                return syntax_error().into();
            }
            if (state.mode == TrackingMode::OptIn) != is_yes {
                let (word, mode) = if is_yes { ("YES", "OPTIN") } else { ("NO", "OPTOUT") };
                return error(format!(
                    "ERR CLIENT CACHING {word} is only valid when tracking is enabled in {mode} mode."
                ))
                .into();
            }
            state.caching_next = true;
            Value::OK.into()
        }
        _ => error("ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled").into(),
    }
}

pub(super) fn getredir(call: &mut Call<'_>) -> Action {
    Value::Integer(redirect(call)).into()
}

/// The id of the redirect target; 0 without redirection, -1 without tracking.
fn redirect(call: &Call<'_>) -> i64 {
    call.session.state.tracking.as_ref().map_or(-1, |state| state.redirect.unwrap_or(0) as i64)
}

pub(super) fn trackinginfo(call: &mut Call<'_>) -> Action {
    let mut flags = vec![if call.session.state.tracking.is_some() { "on" } else { "off" }];
    let mut prefixes = &Vec::new();
    if let Some(state) = &call.session.state.tracking {
        flags.extend(match &state.mode {
            TrackingMode::Read => None,
            TrackingMode::OptIn => Some("optin"),
            TrackingMode::OptOut => Some("optout"),
            TrackingMode::Broadcast(_) => Some("bcast"),
        });
        if let TrackingMode::Broadcast(all) = &state.mode {
            prefixes = all;
        }
        flags.extend(state.caching_next.then_some(if state.mode == TrackingMode::OptIn {
            "caching-yes"
        } else {
            "caching-no"
        }));
        flags.extend(state.no_loop.then_some("noloop"));
        let is_gone = |id: u64| call.context.clients.registry().find(id).is_none();
        flags.extend(state.redirect.is_some_and(is_gone).then_some("broken_redirect"));
    }
    map([
        ("flags", Value::Set(flags.into_iter().map(bulk).collect())),
        ("redirect", Value::Integer(redirect(call))),
        ("prefixes", Value::Array(prefixes.iter().cloned().map(Value::Bulk).collect())),
    ])
    .into()
}
