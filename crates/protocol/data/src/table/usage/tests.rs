//! Accounts compared with a recount, and the keys that each policy chooses.

use std::collections::BTreeSet;

use consort_resp::Value;

use super::*;
use crate::{Command, Stamp, View, prepare};

fn rules(rows: &[(&'static str, Option<Eviction>)]) -> Arc<AccountingRules> {
    Arc::new(rows.iter().map(|(prefix, eviction)| (Bytes::from(*prefix), *eviction)).collect())
}

fn accounted(rows: &[(&'static str, Option<Eviction>)]) -> Table {
    let mut table = Table::new();
    table.set_accounting(&rules(rows), 0, 1);
    assert!(table.scan_usage(&mut 1));
    table
}

fn prepared(table: &Table, line: &str) -> crate::Prepared {
    let arguments: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
    let command = Command::lookup(&arguments[0]).expect("a command");
    prepare(command, &arguments, &View::new(table, None, 0), &Stamp::default())
}

fn run(table: &mut Table, line: &str) -> Value {
    let prepared = prepared(table, line);
    prepared.mutation.iter().for_each(|mutation| table.apply(mutation).expect("well formed"));
    prepared.reply
}

fn assert_exact(table: &Table) {
    let accounting = table.accounting.as_ref().expect("accounts");
    for (prefix, account) in &accounting.accounts {
        let mut expected = Usage::default();
        for (position, entry) in table.entries_from(0) {
            let is_own =
                longest_prefix(&accounting.rules, entry.key).is_some_and(|(owner, _)| owner == prefix);
            let (footprint, is_counted) = (Footprint::of(&entry), is_own && accounting.is_counted(position));
            let is_evictable = is_counted && account.may_evict(footprint);
            assert_eq!(account.candidates.get(position).is_some(), is_evictable);
            expected.keys += u64::from(is_counted);
            expected.bytes += u64::from(is_counted) * footprint.bytes;
            expected.evictable_bytes += u64::from(is_evictable) * footprint.bytes;
        }
        assert_eq!(account.usage, expected, "{prefix:?}");
        if let Some((position, _)) = account.candidates.sample(&mut Random::new(table.len() as u64)) {
            assert!(table.evictable_at(position, &accounting.rules, prefix).is_some(), "a stale candidate");
        }
    }
}

#[test]
fn accounts_stay_exact_through_writes_scans_undo_and_splits() {
    let (lru, ttl) = (Some(Eviction::AllKeysLru), Some(Eviction::VolatileTtl));
    let all_rules = [
        rules(&[("a", lru), ("ab", None), ("b", ttl)]),
        rules(&[("", ttl), ("a", Some(Eviction::Never)), ("b", lru)]),
    ];
    let (mut table, mut random) = (Table::new(), Random::new(7));
    table.set_accounting(&all_rules[0], 0, 1);
    for _ in 0..3000 {
        let key = format!("{}{}", ["a", "ab", "b", "c"][random.below(4) as usize], random.below(12));
        let value = "x".repeat(1 + random.below(3000) as usize);
        let line = match random.below(100) {
            0..20 => format!("set {key} {value}"),
            20..35 => format!("set {key} {value} ex 100"),
            35..50 => format!("append {key} {value}"),
            50..65 => format!("hset {key} f{} {value} g h", random.below(4)),
            65..70 => format!("hdel {key} g"),
            70..78 => format!("expire {key} 50"),
            78..84 => format!("persist {key}"),
            84..99 => format!("del {key}"),
            _ => "flushall".into(),
        };
        let Some(mutation) = prepared(&table, &line).mutation else { continue };
        let inverse = table.apply_reversibly(&mutation, None).expect("well formed");
        match random.below(40) {
            0..5 => table.undo(inverse),
            5..15 => drop(table.scan_usage(&mut 9)),
            15 => table.set_accounting(&all_rules[random.below(2) as usize], 0, 1),
            16 => assert_exact(&table.split_off(12_000)),
            17..30 => drop(table.prepare_split(12_000, &mut 3)),
            30 => drop(table.prepare_split(5_000, &mut 40)),
            _ => {}
        }
        assert_exact(&table);
    }
}

/// Evicts 100 of 400 keys, of which key `n` was written after key `n - 1`, and returns their numbers.
fn evicted(eviction: Eviction, set_options: impl Fn(u64) -> String, then: impl Fn(&mut Table)) -> Vec<u64> {
    let mut table = accounted(&[("c:", Some(eviction)), ("c:kept:", None)]);
    for number in 0..400 {
        table.set_access_time(number * 100);
        run(&mut table, &format!("set c:{number} v{}", set_options(number)));
        run(&mut table, &format!("set c:kept:{number} v ex 1"));
        run(&mut table, &format!("set other:{number} v ex 1"));
    }
    table.set_access_time(50_000);
    then(&mut table);
    let mut random = Random::new(3);
    let evict = |_| {
        let (key, _) = table.victim(b"c:", |_| false, &mut random).expect("a victim");
        let key = String::from_utf8_lossy(key).into_owned();
        run(&mut table, &format!("del {key}"));
        key["c:".len()..].parse().expect("a key of the keyspace itself")
    };
    (0..100).map(evict).collect()
}

#[test]
fn each_policy_evicts_its_coldest_keys() {
    let read_first_half = |table: &mut Table| {
        (0..200)
            .for_each(|number| table.record_reads(&[position_of(format!("c:{number}").as_bytes())], drop));
    };
    let in_first_half = |numbers: Vec<u64>| numbers.iter().filter(|number| **number < 200).count();
    let plain = |eviction| in_first_half(evicted(eviction, |_| String::new(), read_first_half));
    assert!(plain(Eviction::AllKeysLru) <= 1);
    assert!(plain(Eviction::AllKeysLfu) <= 1);
    assert!(plain(Eviction::AllKeysLrm) >= 99);
    assert!((30..70).contains(&plain(Eviction::AllKeysRandom)));
    let later_first = |number: u64| format!(" ex {}", 1000 - number);
    assert!(in_first_half(evicted(Eviction::VolatileTtl, later_first, |_| ())) <= 1);
    for eviction in Eviction::ALL.into_iter().filter(|policy| policy.name().starts_with("volatile")) {
        let even_expire = |number: u64| if number.is_multiple_of(2) { " ex 9".into() } else { String::new() };
        let numbers: BTreeSet<u64> = evicted(eviction, even_expire, |_| ()).into_iter().collect();
        assert!(
            numbers.len() == 100 && numbers.iter().all(|number| number.is_multiple_of(2)),
            "{eviction:?}"
        );
    }
}

#[test]
fn object_reports_accesses_which_survive_splits_and_new_rules() {
    let (lru, lfu) = (Some(Eviction::AllKeysLru), Some(Eviction::AllKeysLfu));
    let mut table = accounted(&[("r", lru), ("f", lfu)]);
    for line in ["set r v", "set f v", "set n v"] {
        run(&mut table, line);
    }
    let digest = table.digest();
    assert_eq!(run(&mut table, "object freq f"), Value::Integer(5));
    let mut counted = 0;
    table.record_reads(&[position_of(b"f"); 1000], |_| counted += 1);
    assert_eq!(counted, 1000);
    let Value::Integer(frequency @ 12..=26) = run(&mut table, "object freq f") else {
        panic!("out of range")
    };
    table.set_accounting(&rules(&[("r", lru), ("f", lfu), ("x", lru)]), 125_000, 1);
    assert!(table.scan_usage(&mut 10));
    let mut table = table.split_off(1);
    assert_eq!(run(&mut table, "object freq f"), Value::Integer(frequency - 2), "two minutes have passed");
    assert_eq!(run(&mut table, "object idletime r"), Value::Integer(125));
    assert_eq!(run(&mut table, "object idletime n"), Value::Integer(0));
    assert!(run(&mut table, "object freq r").is_error());
    assert_eq!(table.digest(), digest);
}

#[test]
fn growth_predicts_the_usage_of_strings() {
    let mut table = accounted(&[("", Some(Eviction::VolatileLru))]);
    for line in
        ["set a xyz", "set a longer", "append a more", "set b v ex 9", "setrange b 100 x", "mset c 1 d 2"]
    {
        let usage = |table: &Table| table.usage().next().expect("an account").1;
        let (before, mutation) = (usage(&table), prepared(&table, line).mutation.expect("a write"));
        let growth = table.growth_of(&mutation, |_| false)[0].1;
        run(&mut table, line);
        assert_eq!(usage(&table).bytes, before.bytes + growth.bytes, "{line}");
        assert_eq!(usage(&table).evictable_bytes, before.evictable_bytes + growth.evictable_bytes, "{line}");
    }
}

#[test]
fn prepared_split_visits_no_key() {
    const KEYS: usize = 1000;
    let mut table = accounted(&[("", Some(Eviction::AllKeysLru))]);
    let write = |table: &mut Table, number: usize| {
        run(table, &format!("hsetex k{} ex {} fields 1 f v", number % KEYS, 9 + number % 7));
        run(table, &format!("expire k{} {}", number % KEYS, 9 + number % 11));
    };
    (0..KEYS).for_each(|number| write(&mut table, number));
    let mut steps = 0;
    while !table.prepare_split(8192, &mut 10) {
        write(&mut table, KEYS + steps);
        steps += 1;
    }
    // Half of the entries, and all items of three indexes.
    assert!((330..370).contains(&steps), "{steps} steps");
    (0..KEYS).for_each(|number| write(&mut table, number));
    assert!(table.prepare_split(8192, &mut 0));
    for half in [table.split_off(8192), table] {
        assert_exact(&half);
        assert_eq!((half.digest(), half.expiring()), (half.recompute_digest(), half.entries_from(0).count()));
        assert_eq!(half.expired(u64::MAX, usize::MAX).len(), 2 * half.len());
    }
}

#[test]
fn hints_change_neither_accounts_nor_ranks() {
    for eviction in [Eviction::AllKeysLru, Eviction::VolatileLrm, Eviction::VolatileTtl] {
        let [mut hinted, mut plain] = [(); 2].map(|()| accounted(&[("1", Some(eviction)), ("11", None)]));
        let mut random = Random::new(1);
        for at_ms in 1..500 {
            let [one, other, value] = [(); 3].map(|()| random.below(20));
            let line = match random.below(5) {
                0 => format!("mset {one} {value} {other} {value}"),
                1 => format!("incr {one}"),
                2 => format!("del {one} {other}"),
                _ => format!("set {one} {value} ex {at_ms}"),
            };
            let Some(mutation) = prepared(&plain, &line).mutation else { continue };
            hinted.set_access_time(at_ms);
            plain.set_access_time(at_ms);
            let hint = hinted.prefetch([one.to_string().as_bytes()].into_iter())[0];
            hinted.apply_with(&mutation, Some(hint)).expect("well formed");
            mutation.operations().flatten().for_each(|one| plain.apply_one_accounted(&one, &mut None));
            assert_exact(&hinted);
            let ranks = |table: &Table| table.sample_coldness(b"1", 20, &mut Random::new(at_ms));
            assert_eq!((hinted.digest(), ranks(&hinted)), (plain.digest(), ranks(&plain)), "{line}");
        }
    }
}
