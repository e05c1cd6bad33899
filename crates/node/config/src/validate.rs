//! Cross-field validation. Each message names the conflicting fields and shows the values that would work.

use super::units::{format_bytes, format_duration};
use super::{Config, Redirect, load, redact};

pub fn validate(config: &Config, problems: &mut Vec<String>, warnings: &mut Vec<String>) {
    check_nodes(config, problems);
    check_replication(config, warnings);
    check_timing(config, problems, warnings);
    check_limits(config, problems);
    check_compatibility(config, problems);
}

fn check_compatibility(config: &Config, problems: &mut Vec<String>) {
    if config.is_standalone && config.redirect == Redirect::Always {
        problems.push(
            "redirect is always, which needs cluster clients, but redis_mode is standalone; accepted: \
             redis_mode = cluster, or the default of redirect"
                .into(),
        );
    }
    let (port, offset) = (config.listen_client.port, config.sentinel.port_offset);
    if port.checked_add(offset).is_none() {
        problems.push(format!(
            "sentinel.port_offset is {offset} and the client port is {port}; accepted: an offset of at most {}",
            u16::MAX - port
        ));
    }
    if offset > 0 && config.sentinel.name.is_none() {
        problems.push("sentinel.port_offset is set, but sentinel.name is empty; set both or neither".into());
    }
    if offset == 0 && config.sentinel.password.is_set() {
        problems.push(
            "sentinel.password is set, but sentinel.port_offset is 0; the password applies only to the \
             Sentinel port"
                .into(),
        );
    }
}

fn check_nodes(config: &Config, problems: &mut Vec<String>) {
    let names: Vec<&str> = config.nodes.iter().map(|node| node.name.as_str()).collect();
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_invalid = |name: &&&str| !(1..=64).contains(&name.len()) || !name.bytes().all(allowed);
    for name in names.iter().filter(is_invalid) {
        let name = redact::value(name);
        problems.push(format!(
            "name of a node is \"{name}\"; accepted: 1 to 64 letters, digits, '.', '_' or '-'"
        ));
    }
    if names.iter().any(|name| is_invalid(&name)) {
        // The messages below would print the invalid name unredacted.
        return;
    }
    if config.node.is_empty() {
        problems.push(format!(
            "name is not set; accepted: one of the names under [[nodes]]: {}",
            names.join(", ")
        ));
    } else if !names.contains(&config.node.as_str()) && config.unlisted.is_none() {
        let near = load::nearest(&config.node, names.iter().copied()).unwrap_or_default();
        problems.push(format!(
            "name is \"{}\"; accepted: one of the names under [[nodes]]: {} (the nearest is {near}), or a new \
             name if listen.client and listen.peer are addresses that others can reach",
            config.node,
            names.join(", ")
        ));
    }
    for (index, name) in names.iter().enumerate() {
        if names[..index].contains(name) {
            problems.push(format!("two entries of nodes have the name {name}; each needs its own"));
        }
    }
    let mut addresses = Vec::new();
    for node in config.nodes.iter().chain(&config.unlisted) {
        for (kind, address) in [("client", &node.client), ("peer", &node.peer)] {
            if let Some((other, _)) = addresses.iter().find(|(_, seen)| *seen == address) {
                problems.push(format!(
                    "{kind} of node {} is {address}, which is also {other}; each needs its own",
                    node.name
                ));
            }
            addresses.push((format!("{kind} of node {}", node.name), address));
        }
    }
    if config.listen_client == config.listen_peer {
        problems.push(format!(
            "listen.client and listen.peer are both {}; each needs its own",
            config.listen_client
        ));
    }
}

fn check_replication(config: &Config, warnings: &mut Vec<String>) {
    let factor = config.replication_factor;
    if factor.is_multiple_of(2) {
        warnings.push(format!(
            "replication_factor is {factor}: a majority is {}, so {} nodes may fail, no more than with {}",
            factor / 2 + 1,
            factor - (factor / 2 + 1),
            factor - 1
        ));
    }
}

fn check_timing(config: &Config, problems: &mut Vec<String>, warnings: &mut Vec<String>) {
    let (election, heartbeat) = (config.timing.election_timeout, config.timing.heartbeat);
    if election < heartbeat * 3 {
        problems.push(format!(
            "timing.election_timeout is {} and timing.heartbeat is {}; accepted: an election timeout of at least 3 \
             heartbeats, that is {} or more, or a heartbeat of {} or less",
            format_duration(election),
            format_duration(heartbeat),
            format_duration(heartbeat * 3),
            format_duration(election / 3),
        ));
    }
    if config.timing.request_timeout < election * 2 {
        warnings.push(format!(
            "timing.request_timeout is {}, less than 2 x timing.election_timeout = {}: commands may time \
             out during a normal election",
            format_duration(config.timing.request_timeout),
            format_duration(election * 2),
        ));
    }
}

fn check_limits(config: &Config, problems: &mut Vec<String>) {
    let limits = &config.limits;
    let minimum = limits.bulk_bytes + (64 << 10);
    if limits.request_bytes < minimum {
        problems.push(format!(
            "limits.request_bytes is {} and limits.bulk_bytes is {}; accepted: request_bytes of at least bulk_bytes + \
             64KiB, that is {}",
            format_bytes(limits.request_bytes as u64),
            format_bytes(limits.bulk_bytes as u64),
            format_bytes(minimum as u64),
        ));
    }
    if limits.output_buffer_bytes < limits.bulk_bytes {
        problems.push(format!(
            "limits.output_buffer_bytes is {} and limits.bulk_bytes is {}; accepted: output_buffer_bytes of at least \
             bulk_bytes, or the longest value could not be read",
            format_bytes(limits.output_buffer_bytes as u64),
            format_bytes(limits.bulk_bytes as u64),
        ));
    }
}
