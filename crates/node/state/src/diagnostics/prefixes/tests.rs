//! Prefixes, bounds and rates of the sampling.

use super::*;

#[test]
fn prefix_ends_before_the_id() {
    for (key, prefix) in [
        ("user:7:name", "user:"),
        ("app:cart:7", "app:cart:"),
        ("user:ann", "user:"),
        ("a:b:c:d", "a:b:"),
        ("job17", "job"),
        ("17", ""),
        ("", ""),
    ] {
        assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes());
    }
}

#[test]
fn flood_of_prefixes_is_bounded_and_hides_no_rare_command() {
    let (usage, mut sampler) = (PrefixUsage::default(), Sampler::default());
    for number in 0..20_000 {
        sampler.record(&usage, format!("{number}:x").as_bytes(), &Use::plain("set"), 1, number / 2);
    }
    sampler.record(&usage, b"jobs:1", &Use::plain("blpop"), 1, 9_999);
    sampler.record(&usage, b"v2:1", &Use::plain("xadd"), 1, 9_999);
    let samples = usage.samples(10_000);
    assert!(samples.len() <= MAX_PREFIXES);
    assert!(samples.iter().any(|sample| sample.prefix == b"jobs:" && sample.used.command == "blpop"));
    assert!(samples.iter().any(|sample| sample.may_be_under(b"v2:") && sample.used.command == "xadd"));
    assert!(usage.samples(10_000 + RETENTION_MS).is_empty());
}

#[test]
fn rates_of_runs_are_estimated_from_few_commands() {
    let (usage, mut sampler, mut picked) = (PrefixUsage::default(), Sampler::default(), 0);
    for number in 0..1_200_000 {
        if !sampler.skips(1, number / 20) {
            let (count, key) = (sampler.pick(), if number % 4 == 0 { b"a:1" } else { b"b:1" });
            sampler.record(&usage, key, &Use::plain("get"), count, number / 20);
            picked += 1;
        }
    }
    let rates = Vec::from_iter(usage.samples(60_000).iter().map(|sample| sample.per_second));
    assert!((rates[0] - 5000.0).abs() < 750.0 && (rates[1] - 15_000.0).abs() < 750.0, "{rates:?}");
    assert!(picked < 15_000, "{picked}");
}
