//! Merges the file, the environment and the flags into a configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use consort_types::timing::{ELECTION_TIMEOUT, HEARTBEAT, REQUEST_TIMEOUT};

use super::field::{Draft, Field, env_name, fields};
use super::{
    Address, Config, Hints, Limits, Membership, NodeConfig, Storage, Timing, Tokens, file, nodes, redact,
    redis_names, validate,
};

/// The sources of values; each overrides the previous one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sources<'a> {
    /// The file's name, for messages, and its contents.
    pub file: Option<(&'a str, &'a str)>,
    /// All environment variables. Only those that begin with `CONSORT_` are used.
    pub environment: &'a [(String, String)],
    /// `field=value` pairs from the command line.
    pub flags: &'a [(String, String)],
}

#[derive(Clone, Debug)]
pub struct Loaded {
    pub config: Config,
    /// Settings that are allowed but probably unintended.
    pub warnings: Vec<String>,
}

/// All problems in a configuration. Each names the field, the value and what is accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct ConfigError(pub Vec<String>);

impl From<String> for ConfigError {
    fn from(problem: String) -> ConfigError {
        ConfigError(vec![problem])
    }
}

impl From<ConfigError> for String {
    fn from(error: ConfigError) -> String {
        error.to_string()
    }
}

/// Variables that the binary reads itself and that are not fields.
const OTHER_VARIABLES: [&str; 5] =
    ["CONSORT_CONFIG", "CONSORT_ADDR", "CONSORT_CACERT", "CONSORT_CERT", "CONSORT_KEY"];

/// Fields of earlier releases, and what to do instead. Ignoring one would silently change what clients see.
const REMOVED: &[(&str, &str)] = &[
    ("auto", "every node now joins or replaces its former self unasked, and consort init founds a cluster"),
    ("metrics.legacy", "the legacy series are gone, and the changelog names the replacement of each"),
    (
        "scan_scope",
        "DBSIZE, KEYS and SCAN cover all keys by default, and one node's share if redis_mode is cluster, which \
         cluster clients need",
    ),
    (
        "ordered_pipelines",
        "pipelines are always ordered, except those of cluster clients if redis_mode is cluster",
    ),
    ("tokens.limit", "tokens are kept for all of tokens.retention, and count against maxmemory"),
    ("membership.split_after", "partitions split only on NODE SETTING partitions or NODE SPLIT"),
];

/// Former names of fields, with the present ones. They are too different to be taken for typing errors.
const RENAMED: &[(&str, &str)] =
    &[("membership.moves_at_once", "membership.concurrent_moves"), ("reads.hot", "reads.replica_threshold")];

/// Reads and validates a configuration, reporting all problems at once.
pub fn load(sources: Sources<'_>) -> Result<Loaded, ConfigError> {
    let mut draft = Draft::new(defaults());
    let (mut problems, mut warnings) = (Vec::new(), Vec::new());
    if let Some((name, text)) = sources.file {
        let mut found = Vec::new();
        read_file(text, &mut draft, &mut found);
        problems.extend(found.into_iter().map(|problem| format!("{name}: {problem}")));
    }
    read_environment(sources.environment, &mut draft, &mut problems, &mut warnings);
    for (path, value) in sources.flags {
        set_named(path, value, &format!("--set {}", redact::name(path)), &mut draft, &mut problems);
    }
    if !problems.is_empty() {
        return Err(ConfigError(problems));
    }
    super::token::apply(&mut draft)?;
    let config = apply_derived_defaults(draft);
    super::secret::read_files(&config, &mut problems);
    problems.extend(config.tls.open(&config.node).err());
    validate::validate(&config, &mut problems, &mut warnings);
    if problems.is_empty() { Ok(Loaded { config, warnings }) } else { Err(ConfigError(problems)) }
}

pub(super) fn defaults() -> Config {
    Config {
        cluster: "consort".into(),
        node: String::new(),
        zone: String::new(),
        region: String::new(),
        witness: false,
        peer_compression: true,
        compresses_between_zones: false,
        nodes: Vec::new(),
        unlisted: None,
        data: PathBuf::from("consort-data"),
        listen_client: Address::loopback(7000),
        listen_peer: Address::loopback(17000),
        listen_unix: None,
        unix_mode: 0o700,
        redis: None,
        listen_admin: None,
        partitions: None,
        replication_factor: 3,
        is_factor_set: false,
        workers: None,
        maxmemory: super::MaxMemory::Percent(super::MaxMemory::DEFAULT_PERCENT),
        maxmemory_clients: None,
        activedefrag: true,
        tcp_keepalive: Duration::from_secs(300),
        password: super::Secret::default(),
        redirect: super::Redirect::Aware,
        is_standalone: true,
        disconnect_on_failover: false,
        sentinel: super::Sentinel { name: Some("mymaster".into()), ..Default::default() },
        maxmemory_policy: consort_data::Eviction::Never,
        databases: 16,
        select_profiles: BTreeMap::new(),
        read_replica_threshold: 20_000,
        lease_reads: false,
        peer_secret: super::Secret::default(),
        admin_password: super::Secret::default(),
        protected_mode: true,
        tls: super::tls::Tls::default(),
        limits: Limits {
            max_clients: 10_000,
            bulk_bytes: 16 << 20,
            request_bytes: 32 << 20,
            output_buffer_bytes: 256 << 20,
            in_flight: 1024,
            idle_timeout: Duration::ZERO,
        },
        timing: Timing {
            election_timeout: ELECTION_TIMEOUT,
            heartbeat: HEARTBEAT,
            request_timeout: REQUEST_TIMEOUT,
            busy_reply_threshold: Duration::from_secs(5),
            busy_timeout: Duration::from_secs(30),
            commit_delay: consort_cluster::contract::options::Options::COMMIT_DELAY,
            ship_interval: consort_cluster::contract::options::Options::SHIP_INTERVAL,
        },
        storage: Storage {
            snapshot_log_bytes: 64 << 20,
            segment_bytes: 64 << 20,
            scrub_interval: Duration::from_secs(10),
            scrub_bytes_per_second: 4 << 20,
        },
        tokens: Tokens { retention: Duration::from_secs(600) },
        hints: Hints { bytes: 64 << 20, window: Duration::from_secs(3 * 3600) },
        membership: Membership {
            replace_after: Duration::from_secs(300),
            concurrent_moves: 1,
            move_bytes_per_second: 16 << 20,
            convert_without: Vec::new(),
        },
        backup: super::Backup::default(),
        development: super::Development::default(),
        log: consort_process::log::Filter::default(),
        log_format: consort_process::log::Format::Text,
        inherited: BTreeSet::new(),
    }
}

fn apply_derived_defaults(draft: Draft) -> Config {
    let mut config = draft.config;
    if config.nodes.is_empty() {
        let name = draft.node.clone().unwrap_or_else(|| "n1".into());
        let client = draft.listen_client.clone().unwrap_or_else(|| Address::loopback(7000));
        let peer = draft.listen_peer.clone().unwrap_or_else(|| Address::loopback(17000));
        config.nodes.push(NodeConfig { name, client, peer, zone: String::new(), weight: 1 });
    }
    config.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    config.node = match draft.node {
        Some(name) => name,
        None if config.nodes.len() == 1 => config.nodes[0].name.clone(),
        None => String::new(),
    };
    config.is_factor_set = draft.replication_factor.is_some();
    config.replication_factor = draft.replication_factor.unwrap_or(config.default_replication_factor());
    if config.nodes.iter().all(|node| node.name != config.node) {
        let listen = [draft.listen_client.as_ref(), draft.listen_peer.as_ref()];
        config.unlisted = nodes::unlisted(&config.node, &config.nodes, listen);
    }
    if let Some(myself) = config.nodes.iter().chain(&config.unlisted).find(|node| node.name == config.node) {
        config.listen_client = draft.listen_client.unwrap_or_else(|| myself.client.clone());
        config.listen_peer = draft.listen_peer.unwrap_or_else(|| myself.peer.clone());
    }
    config
}

fn read_file(text: &str, draft: &mut Draft, problems: &mut Vec<String>) {
    match file::parse(text) {
        Ok(table) => read_table("", &table, draft, problems),
        Err(found) => problems.extend(found),
    }
}

fn read_table(prefix: &str, table: &toml::Table, draft: &mut Draft, problems: &mut Vec<String>) {
    let typed = |key: &String| if prefix.is_empty() { key.clone() } else { format!("{prefix}.{key}") };
    let path_of = |key: &String| canonical(&typed(key));
    for (key, value) in table {
        let path = path_of(key);
        if table.keys().any(|other| other < key && path_of(other) == path) {
            problems.push(format!("{} is set twice, in different spellings", redact::name(&path)));
        }
        // A section that is gone is still read, so that each of its fields gets its own advice.
        let mut paths = fields().map(|field| field.path).chain(REMOVED.iter().map(|(path, _)| *path));
        let is_section = paths.any(|known| known.split_once('.').is_some_and(|(section, _)| section == path));
        let is_secret = find(&path).is_some_and(|field| field.secret);
        let found = if is_secret { redact::HIDDEN.into() } else { redact::toml_value(value) };
        let typed = typed(key);
        let shown = redact::name(&typed);
        match value {
            _ if path == "nodes" => draft.config.nodes = nodes::parse_table(value, problems),
            toml::Value::Table(inner) if is_section => read_table(&path, inner, draft, problems),
            _ if is_section => problems.push(format!("{path} is {found}; accepted: a section [{path}]")),
            toml::Value::String(text) => set_named(&path, text, shown, draft, problems),
            toml::Value::Integer(_) | toml::Value::Float(_) | toml::Value::Boolean(_) => {
                set_named(&path, &value.to_string(), shown, draft, problems);
            }
            _ => match find(&path) {
                Some(field) => problems.push(format!("{path} is {found}; accepted: {}", field.accepts)),
                None => problems.push(unknown_field(&path, shown)),
            },
        }
    }
}

fn read_environment(
    environment: &[(String, String)],
    draft: &mut Draft,
    problems: &mut Vec<String>,
    warnings: &mut Vec<String>,
) {
    for (name, value) in environment.iter().filter(|(name, _)| name.starts_with("CONSORT_")) {
        if name == "CONSORT_NODES" {
            set_named("nodes", value, name, draft, problems);
        } else if let Some(field) = fields().find(|field| env_name(field.path) == *name) {
            set(field, value, name, draft, problems);
        } else if let Some((path, _)) = REMOVED.iter().find(|(path, _)| env_name(path) == *name) {
            problems.push(unknown_field(path, name));
        } else if let Some((_, path)) = RENAMED.iter().find(|(former, _)| env_name(former) == *name) {
            problems.push(format!("{name} is now named {}", env_name(path)));
        } else if !OTHER_VARIABLES.contains(&name.as_str()) && !is_service_link(name, environment) {
            // Not an error, because other programs may use this prefix too.
            let names: Vec<String> = fields().map(|field| env_name(field.path)).collect();
            let advice = match redis_names::advice(&name["CONSORT_".len()..]) {
                Some(advice) => Some(format!("; it is named like a Redis setting: {advice}")),
                None => similar(name, names.iter().map(String::as_str))
                    .map(|near| format!("; the nearest is {near}")),
            };
            let advice = advice.unwrap_or_default();
            warnings.push(format!("environment variable {name} is not a field and was ignored{advice}"));
        }
    }
}

/// Whether Kubernetes has set this variable, as one of a dozen for each Service with a name like ours.
fn is_service_link(name: &str, environment: &[(String, String)]) -> bool {
    let services = environment.iter().filter_map(|(other, _)| other.strip_suffix("_SERVICE_HOST"));
    let mut suffixes = services.filter_map(|service| name.strip_prefix(service));
    suffixes.any(|suffix| suffix.starts_with("_SERVICE_") || suffix.starts_with("_PORT"))
}

fn set_named(path: &str, value: &str, shown: &str, draft: &mut Draft, problems: &mut Vec<String>) {
    let path = &canonical(path);
    if path == "nodes" {
        match nodes::parse_line(value) {
            Some(nodes) => draft.config.nodes = nodes,
            None => problems.push(format!(
                "{shown} is \"{}\"; accepted: {}",
                redact::value(value),
                nodes::ACCEPTS
            )),
        }
        return;
    }
    match find(path) {
        Some(field) => set(field, value, shown, draft, problems),
        None => problems.push(unknown_field(path, shown)),
    }
}

fn set(field: &Field, value: &str, shown: &str, draft: &mut Draft, problems: &mut Vec<String>) {
    // Spaces are kept wherever they are valid, as in a password.
    if (field.set)(draft, value).or_else(|| (field.set)(draft, value.trim())).is_none() {
        let accepts = field.accepts.with_reason(value);
        let value = if field.secret { redact::HIDDEN.into() } else { redact::value(value) };
        problems.push(format!("{shown} is \"{value}\"; accepted: {accepts}"));
    }
}

fn find(path: &str) -> Option<&'static Field> {
    fields().find(|field| field.path == path)
}

/// Names may be typed in any letter case, and with `-` for `_`.
pub(super) fn canonical(name: &str) -> String {
    consort_parse::word(name).replace('-', "_")
}

pub fn is_field(name: &str) -> bool {
    find(&canonical(name)).is_some()
}

fn unknown_field(path: &str, shown: &str) -> String {
    if let Some((_, instead)) = REMOVED.iter().find(|(removed, _)| *removed == path) {
        return format!("{shown} no longer exists; delete it: {instead}");
    }
    if let Some((_, present)) = RENAMED.iter().find(|(former, _)| *former == path) {
        return format!("{shown} is now named {present}");
    }
    let paths = fields().map(|field| field.path).chain(["nodes"]);
    format!("unknown field {shown}; {}", advice(path, paths))
}

/// What to write instead of the unknown `path`, where `candidates` are valid.
pub(super) fn advice<'a>(path: &str, candidates: impl Iterator<Item = &'a str>) -> String {
    let key = path.rsplit('.').next().unwrap_or_default();
    let is_misplaced = key != path && is_field(key);
    match (similar(path, candidates), redis_names::advice(key)) {
        _ if is_misplaced => format!("did you mean {key}? In a file it belongs above the first section"),
        // In a section, a near name is likelier than a Redis setting.
        (Some(near), _) if key != path => format!("did you mean {near}?"),
        (_, Some(advice)) => format!("it is a Redis setting: {advice}"),
        (Some(near), None) => format!("did you mean {near}?"),
        (None, None) => "consort config --explain lists the fields".into(),
    }
}

/// The candidate with the smallest [`distance`] to `text`.
pub(super) fn nearest<'a>(text: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    candidates.min_by_key(|candidate| distance(text, candidate))
}

/// The nearest candidate, if it is near enough for a typing error.
fn similar<'a>(text: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let key = text.trim_start_matches("CONSORT_").rsplit('.').next().unwrap_or_default();
    nearest(text, candidates).filter(|near| distance(text, near) <= 1 + key.len() / 4)
}

/// The edit distance, ignoring sections if that gives a closer match.
fn distance(text: &str, candidate: &str) -> usize {
    let last = |path: &str| path.rsplit('.').next().unwrap_or_default().to_ascii_lowercase();
    let whole = strsim::levenshtein(&text.to_ascii_lowercase(), &candidate.to_ascii_lowercase());
    whole.min(1 + strsim::levenshtein(&last(text), &last(candidate)))
}
