//! Every command on keys gives the same reply over pending writes, in transactions and in scripts as over
//! applied writes. This needs no Redis.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_data::database::Selection;
use consort_data::registry::Kind;
use consort_data::{Command, listed_prefix};
use consort_resp::Value;

use super::agree::{is_random, via_resp2};
use super::examples::EXAMPLES;
use super::generator::Random;
use super::ours::{Ours, command, now_ms};
use super::{generate_for, order, show, words};

/// What the other generators leave out, as templates of [`order::expand`].
const OTHERS: &str = "KEYS [^x]*|SCAN 0 COUNT 999|DBSIZE|RANDOMKEY|DUMP h?|DUMP e?|DUMP i?|DUMP z?|\
    OBJECT ENCODING e?|OBJECT ENCODING m1|MEMORY USAGE m1|MEMORY USAGE n?|MOVE n? 1|SWAPDB 1 1|\
    RESTORE-ASKING n? 0 x|MSETEX 2 n1 # n2 # EX 9000|DELEX n? IFEQ #|DELIFEQ n? #|DIGEST n?|INCREX n?|\
    HPEXPIRE e? 900000# FIELDS 1 f#|HEXPIREAT e? 4000000000 FIELDS 2 f# f#|HTTL e? FIELDS 1 f#|\
    HPTTL e? FIELDS 1 f#|HEXPIRETIME e? FIELDS 1 f#|HPEXPIRETIME e? FIELDS 1 f#|ZADD z? * # #|\
    XLAST x3|XNACK x3 g FAIL IDS 1 #|XACKDEL x3 g IDS 1 #|XDELEX x3 IDS 1 #|XCFGSET x3 IDMP-MAXSIZE 1#|\
    LSCAN l? 0|LPUT l? 700000000000000? #|LTAKE l? 700000000000000?|\
    XPUT x3 05000000000000000?0000000000000001 01660176|XTAKE x3 05000000000000000?0000000000000001|\
    TAKESELECTED x3 0500000905000001ba60d338000106";

/// The server turns the first into `EVAL`. No transaction may hold `BACKUP`. The others concern a merged
/// table's versions, which a write has only once it is applied.
const EXEMPT: [&str; 9] =
    ["evalsha", "evalsha_ro", "fcall", "fcall_ro", "backup", "siblings", "resolve", "rights", "conflicts"];

fn generate(ours: &Ours, random: &mut Random, size: usize) -> Vec<Bytes> {
    let mut arguments = match random.below(10) {
        0 => words(random.pick(EXAMPLES)),
        1 => order::expand(random.pick(&Vec::from_iter(OTHERS.split('|'))), random, size),
        2..5 => order::generate(random, size),
        _ => generate_for(ours, random),
    };
    let spec = command(&arguments);
    if spec.check_arity(&arguments).is_err() {
        return generate(ours, random, size);
    }
    if spec.names_databases {
        Selection { count: 2, ..Selection::default() }.qualify(spec, &mut arguments);
    }
    arguments
}

fn compare(is_merged: bool, size: usize, compared: &mut BTreeSet<&str>) {
    let (mut random, time_ms) = (Random::new(size as u64), now_ms());
    let [mut applied, mut pending] = [is_merged; 2].map(Ours::new);
    for _ in 0..400 {
        let calls = Vec::from_iter((0..=random.below(12)).map(|_| generate(&applied, &mut random, size)));
        let batch = Vec::from_iter(
            calls
                .iter()
                .cloned()
                .map(|arguments| if random.below(8) == 0 { order::in_script(arguments) } else { arguments }),
        );
        for ((call, sent), reply) in calls.iter().zip(&batch).zip(pending.run_in_one_group(&batch, time_ms)) {
            let name = command(call).name;
            // These have other handlers outside transactions.
            let expected = match call == sent && name != "dbsize" && listed_prefix(name, call).is_some() {
                true => applied.run(sent),
                false => applied.run_in_one_group(std::slice::from_ref(sent), time_ms).remove(0),
            };
            applied.apply_all_but(0);
            // The layout of a long or merged value is known only once it is stored.
            let is_estimate = name == "memory" && (is_merged || matches!(expected, Value::Integer(1024..)));
            // `COUNT` counts applied keys, so a page may end elsewhere. `view::tests` compares whole scans.
            let continues =
                |reply: &Value| matches!(reply, Value::Array(parts) if parts[0] != Value::bulk("0"));
            let is_page = name == "scan" && (continues(&reply) || continues(&expected));
            if is_estimate || is_page || is_random(call, &via_resp2(&expected)) {
                assert_eq!(std::mem::discriminant(&reply), std::mem::discriminant(&expected));
            } else {
                assert_eq!(reply, expected, "{}, size {size}, merged {is_merged}", show(sent));
            }
            compared.insert(name);
        }
        pending.apply_all_but(random.below(20));
    }
}

#[test]
fn every_reply_is_the_same_over_pending_writes() {
    let mut compared = BTreeSet::from(EXEMPT);
    for (is_merged, size) in [(false, 9), (true, 10), (false, 901), (true, 101)] {
        compare(is_merged, size, &mut compared);
    }
    let on_keys = Command::all().iter().filter(|row| row.kind != Kind::Server).map(|row| row.name);
    assert_eq!(Vec::from_iter(on_keys.filter(|name| !compared.contains(name))), [""; 0]);
}
