//! `KEYSPACE FEED` and `KEYSPACE FEEDS`.

use bytes::Bytes;
use consort_cluster::model::feed::{Feed, FeedStatus};
use consort_data::feed::Values;
use consort_data::{Command, database};
use consort_resp::Value;

use crate::command::prefix::check_new_prefix;
use crate::command::{Action, Call, bulk, error, integer, lossy, map};
use crate::operation::{FeedOrder, GivenOptions};

pub(super) const USAGE: &str = "FEED <prefix> TO <stream> [MAXBYTES <size>] [ON-FULL trim|refuse] \
                                [VALUES none|new|both|changed] [INITIAL] [LITERAL] | STOP";

pub(super) fn feed(call: &mut Call<'_>) -> Action {
    if !call.is(3, "to") {
        return syntax_error().into();
    }
    let (prefix, target) =
        (call.arguments[2].clone(), database::stored(call.session.database(), &call.arguments[4]));
    let refusing = [&call.arguments[..5], &["ON-FULL".into(), "refuse".into()]].concat();
    let command = Command::lookup(b"keyspace").expect("KEYSPACE is a command");
    let may_refuse_writes = call.session.user.permits(command, &refusing).is_ok();
    if call.arguments.len() == 6 && call.is(5, "stop") {
        return Action::Feed(FeedOrder { prefix, target, options: None, may_refuse_writes });
    }
    match check_new_prefix(&prefix, &call.arguments[5..]).and_then(|rest| options(&rest)) {
        Ok(options) => Action::Feed(FeedOrder { prefix, target, options: Some(options), may_refuse_writes }),
        Err(error) => error.into(),
    }
}

fn syntax_error() -> Value {
    error(format!("ERR syntax error: KEYSPACE {USAGE}"))
}

fn options(words: &[Bytes]) -> Result<GivenOptions, Value> {
    let (mut options, mut seen) = (GivenOptions::default(), Vec::new());
    let mut words = words.iter().map(|word| lossy(word).to_ascii_lowercase());
    while let Some(word) = words.next() {
        let value = if word == "initial" { String::new() } else { words.next().ok_or_else(syntax_error)? };
        match (word.as_str(), value.as_str()) {
            _ if seen.contains(&word) => return Err(syntax_error()),
            ("initial", _) => options.has_initial = true,
            ("on-full", "trim" | "refuse") => options.refuses = Some(value == "refuse"),
            ("values", _) => {
                options.values =
                    Some(Values::ALL.into_iter().find(|one| one.name() == value).ok_or_else(syntax_error)?);
            }
            ("maxbytes", _) => {
                let invalid = |reason| error(format!("ERR MAXBYTES must be a size such as 100mb ({reason})"));
                options.max_bytes = Some(consort_parse::size(&value).map_err(invalid)?);
            }
            _ => return Err(syntax_error()),
        }
        seen.push(word);
    }
    Ok(options)
}

/// The figures are null if the stream cannot be reached.
pub fn describe_feed(feed: &Feed, status: Option<&FeedStatus>) -> Value {
    let figure = |of: fn(&FeedStatus) -> u64| status.map_or(Value::Null, |status| integer(of(status)));
    map([
        ("prefix", Value::Bulk(feed.prefix.clone())),
        ("stream", Value::Bulk(database::shared_name_of(&feed.target))),
        ("db", integer(database::number_of(&feed.target))),
        ("state", bulk(feed.state_name(status))),
        ("maxbytes", integer(feed.options.max_bytes)),
        ("on_full", bulk(if feed.options.refuses { "refuse" } else { "trim" })),
        ("values", bulk(feed.options.values.name())),
        ("entries", figure(|status| status.entries)),
        ("bytes", figure(|status| status.bytes)),
        ("seq", figure(|status| status.sequence)),
        ("unread", figure(|status| status.unread)),
        ("backlog_bytes", figure(|status| status.lag.backlog_bytes)),
        ("lag_ms", figure(|status| status.lag.lag_ms)),
    ])
}
