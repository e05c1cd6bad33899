//! `CLIENT TRACKING` and what belongs to it: what a connection keeps of what it has read. Who is told of changes is [`crate::tracking`]'s matter.

use bytes::Bytes;
use consort_resp::Value;

use super::{Action, Call, bulk, error, lossy, map, not_an_integer, parse_integer, syntax_error};
use crate::state::tracking::{Keeps, Mode};

/// Each write is compared with all prefixes of all clients.
const MOST_PREFIXES: usize = 100;
/// A prefix has so many bytes at the most.
const LONGEST_PREFIX: usize = 1024;

pub(super) fn tracking(call: &mut Call<'_>) -> Action {
    match (call.is(2, "on"), call.is(2, "off")) {
        (true, _) => begin(call).into(),
        (_, true) => {
            // What is said beside it has to make sense all the same.
            if let Err(error) = Options::parse(call) {
                return error.into();
            }
            call.session.keeps = None;
            call.context.tracking.end(call.session.client.id);
            Value::OK.into()
        }
        _ => syntax_error().into(),
    }
}

/// What is said behind `ON`.
#[derive(Default)]
struct Options {
    redirect: Option<u64>,
    prefixes: Vec<Bytes>,
    broadcasts: bool,
    chosen: bool,
    not_excepted: bool,
    no_loop: bool,
}

impl Options {
    fn parse(call: &Call<'_>) -> Result<Options, Value> {
        let mut options = Options::default();
        let mut words = call.arguments[3..].iter();
        while let Some(word) = words.next() {
            match &word.to_ascii_lowercase()[..] {
                b"bcast" => options.broadcasts = true,
                b"optin" => options.chosen = true,
                b"optout" => options.not_excepted = true,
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
                    let other = u64::try_from(id).ok().and_then(|id| call.context.clients.find(id));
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

    /// Of which keys the connection is to be told that was told as `before` until now.
    fn mode(self, before: Option<&Mode>) -> Result<Mode, Value> {
        let Options { prefixes, broadcasts, chosen, not_excepted, .. } = self;
        if !prefixes.is_empty() && !broadcasts {
            return Err(error("ERR PREFIX option requires BCAST mode to be enabled"));
        }
        if broadcasts && (chosen || not_excepted) {
            return Err(error("ERR OPTIN and OPTOUT are not compatible with BCAST"));
        }
        let mode = match (chosen, not_excepted) {
            (true, true) => return Err(error("ERR You can't specify both OPTIN mode and OPTOUT mode")),
            (true, _) => Mode::Chosen,
            (_, true) => Mode::NotExcepted,
            _ if broadcasts => Mode::Beginning(prefixes),
            _ => Mode::Read,
        };
        match (before, mode) {
            (Some(Mode::Beginning(known)), Mode::Beginning(more)) => beginning(known.clone(), more),
            (None, Mode::Beginning(more)) => beginning(Vec::new(), more),
            (Some(Mode::Beginning(_)), _) | (Some(_), Mode::Beginning(_)) => {
                Err(another("BCAST mode on/off"))
            }
            (Some(Mode::Chosen), Mode::NotExcepted) | (Some(Mode::NotExcepted), Mode::Chosen) => {
                Err(another("OPTIN/OPTOUT mode"))
            }
            (_, mode) => Ok(mode),
        }
    }
}

fn another(what: &str) -> Value {
    error(format!(
        "ERR You can't switch {what} before disabling tracking for this client, and then re-enabling it with a different mode."
    ))
}

/// Those of before and these. A client may say several that do not overlap, or none, which is all keys.
fn beginning(known: Vec<Bytes>, more: Vec<Bytes>) -> Result<Mode, Value> {
    if known.len() + more.len() > MOST_PREFIXES || more.iter().any(|prefix| prefix.len() > LONGEST_PREFIX) {
        return Err(error(format!(
            "ERR a client may name {MOST_PREFIXES} prefixes of up to {LONGEST_PREFIX} bytes: name shorter ones that cover more keys"
        )));
    }
    let mut prefixes = known;
    let former = prefixes.len();
    for prefix in &more {
        let overlaps = |other: &Bytes| other.starts_with(prefix) || prefix.starts_with(other);
        if let Some(at) = prefixes.iter().position(overlaps) {
            let (which, one, other) = match at < former {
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
    if more.is_empty() && !prefixes.iter().any(Bytes::is_empty) {
        prefixes.push(Bytes::new());
    }
    Ok(Mode::Beginning(prefixes))
}

fn begin(call: &mut Call<'_>) -> Result<Value, Value> {
    let options = Options::parse(call)?;
    let (redirect, no_loop) = (options.redirect, options.no_loop);
    let mode = options.mode(call.session.keeps.as_ref().map(|keeps| &keeps.mode))?;
    let keeps = Keeps::new(mode, redirect, no_loop);
    call.context.tracking.begin(&call.session.client, &keeps);
    call.session.keeps = Some(keeps);
    Ok(Value::OK)
}

pub(super) fn caching(call: &mut Call<'_>) -> Action {
    let (is_yes, is_no) = (call.is(2, "yes"), call.is(2, "no"));
    match &mut call.session.keeps {
        Some(keeps) if matches!(keeps.mode, Mode::Chosen | Mode::NotExcepted) => {
            if !is_yes && !is_no {
                return syntax_error().into();
            }
            if (keeps.mode == Mode::Chosen) != is_yes {
                let (word, mode) = if is_yes { ("YES", "OPTIN") } else { ("NO", "OPTOUT") };
                return error(format!(
                    "ERR CLIENT CACHING {word} is only valid when tracking is enabled in {mode} mode."
                ))
                .into();
            }
            keeps.said = true;
            Value::OK.into()
        }
        _ => error("ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled").into(),
    }
}

pub(super) fn getredir(call: &mut Call<'_>) -> Action {
    Value::Integer(redirect(call)).into()
}

/// 0: nobody else is told; -1: nobody at all.
fn redirect(call: &Call<'_>) -> i64 {
    call.session.keeps.as_ref().map_or(-1, |keeps| keeps.redirect.unwrap_or(0) as i64)
}

pub(super) fn trackinginfo(call: &mut Call<'_>) -> Action {
    let mut flags = vec![if call.session.keeps.is_some() { "on" } else { "off" }];
    let mut prefixes = &Vec::new();
    if let Some(keeps) = &call.session.keeps {
        flags.extend(match &keeps.mode {
            Mode::Read => None,
            Mode::Chosen => Some("optin"),
            Mode::NotExcepted => Some("optout"),
            Mode::Beginning(_) => Some("bcast"),
        });
        if let Mode::Beginning(all) = &keeps.mode {
            prefixes = all;
        }
        flags.extend(keeps.said.then_some(if keeps.mode == Mode::Chosen {
            "caching-yes"
        } else {
            "caching-no"
        }));
        flags.extend(keeps.no_loop.then_some("noloop"));
        let is_gone = |id: u64| call.context.clients.find(id).is_none();
        flags.extend(keeps.redirect.is_some_and(is_gone).then_some("broken_redirect"));
    }
    map([
        ("flags", Value::Set(flags.into_iter().map(bulk).collect())),
        ("redirect", Value::Integer(redirect(call))),
        ("prefixes", Value::Array(prefixes.iter().cloned().map(Value::Bulk).collect())),
    ])
    .into()
}
