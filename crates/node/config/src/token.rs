//! The cluster's token: one line that holds the peer secret and names members, as `SECRET@NODES`. `NODES` is
//! the [one-line form](crate::nodes) of the node list. Errors never quote a token.

use std::fs::File;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use consort_resp::Printable;
use consort_tls::secret_file;

use crate::field::Draft;
use crate::{Address, ConfigError, NodeConfig, nodes, parse, redact};

const DEFAULT_PORT: u16 = 6379;
const PEER_PORT_OFFSET: u16 = 1000;
pub(crate) const MALFORMED: &str = "does not hold a whole token; create one with consort token";
const UNLISTED: &str = "the token lists no address of this machine. To add the machine, list all members again \
    with consort token. If it is a member under another address, set its name";

/// Returns the secret and the members.
pub(crate) fn split(token: &str) -> Option<(&str, Vec<NodeConfig>)> {
    let (secret, members) = token.rsplit_once('@')?;
    Some((secret, nodes::parse_line(members)?))
        .filter(|(_, members)| !secret.is_empty() && !members.is_empty())
}

/// Fails for a token in the place of its file's name, without repeating it.
fn check_path(path: &Path) -> Result<(), String> {
    match split(&path.to_string_lossy()) {
        Some(_) => Err("a token is a secret, so put it into a file and give the name of that".into()),
        None => Ok(()),
    }
}

/// The members that the token in a file names.
pub fn members(path: &Path) -> Result<Vec<NodeConfig>, ConfigError> {
    check_path(path)?;
    // Redis' `dir` changes what a relative path means.
    let shown = std::path::absolute(path).unwrap_or(path.into());
    let failed = |reason: String| format!("token_file {} {reason}", Printable(&shown.to_string_lossy()));
    let lines = secret_file::read(path).map_err(|error| failed(error.to_string()))?;
    Ok(split(&lines[0]).ok_or_else(|| failed(MALFORMED.into()))?.1)
}

/// Takes the nodes from the token, if there is one, and finds this node among them unless it has a name.
pub(crate) fn apply(draft: &mut Draft) -> Result<(), ConfigError> {
    let config = &mut draft.config;
    let Some(path) = &config.peer_secret.token_file else { return Ok(()) };
    if config.peer_secret.text.is_some() || config.peer_secret.file.is_some() {
        return Err("token_file holds the peer secret; remove peer_secret and peer_secret_file"
            .to_owned()
            .into());
    }
    let members = members(path)?;
    let is_member = |node: &NodeConfig| members.iter().any(|member| entry(member) == entry(node));
    if config.nodes.len() != members.len() || !config.nodes.iter().all(is_member) {
        // A single node is only a default, as in the image.
        if config.nodes.len() > 1 {
            return Err("nodes and token_file name different members; remove nodes".to_owned().into());
        }
        config.nodes = members;
    }
    if draft.node.is_none() {
        let is_local = |node: &&NodeConfig| TcpListener::bind((node.peer.host.as_str(), 0)).is_ok();
        match Vec::from_iter(config.nodes.iter().filter(is_local))[..] {
            [node] => draft.node = Some(node.name.clone()),
            [] if config.nodes.len() > 1 => return Err(UNLISTED.to_owned().into()),
            _ => {}
        }
    }
    Ok(())
}

fn entry(node: &NodeConfig) -> String {
    format!("{}={}/{}", node.name, node.client, node.peer)
}

/// Writes a token that names these members, each given as `[NAME=]HOST[:PORT][/PEER]`. If the file exists,
/// its secrets stay, and so do the names of the addresses that it lists.
pub fn write(path: &Path, members: &[String]) -> Result<Vec<NodeConfig>, ConfigError> {
    check_path(path)?;
    let shown = Printable(&path.to_string_lossy()).to_string();
    let lines = match path.exists() {
        true => secret_file::read(path).map_err(|error| format!("{shown} {error}"))?,
        false => vec![[(); 4].map(|()| format!("{:016x}", consort_process::random::number())).concat()],
    };
    let members = parse_members(members, &split(&lines[0]).map_or(Vec::new(), |(_, known)| known))?;
    let list = Vec::from_iter(members.iter().map(entry)).join(",");
    let token =
        |line: &String| format!("{}@{list}\n", split(line).map_or(line.as_str(), |(secret, _)| secret));
    let text = String::from_iter(lines.iter().map(token));
    // In place, so that the file keeps its owner and mode, and its secret at every moment.
    let write = || {
        let mut file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)?;
        file.sync_all()
    };
    write().map_err(|error| format!("cannot write {shown}: {error}"))?;
    Ok(members)
}

fn parse_members(texts: &[String], known: &[NodeConfig]) -> Result<Vec<NodeConfig>, String> {
    let mut members: Vec<NodeConfig> = Vec::new();
    for text in texts {
        let mut member = parse_member(text).ok_or_else(|| {
            format!(
                "a member is \"{}\"; accepted: [NAME=]HOST[:PORT][/PEER-HOST:PORT] with an address that \
                 other machines can dial, such as 192.0.2.1 or db1=db1.example:6380",
                redact::value(text)
            )
        })?;
        if let Some(same) = known.iter().find(|it| member.name.is_empty() && it.peer == member.peer) {
            member.name.clone_from(&same.name);
        }
        let addresses = |node: &NodeConfig| [node.client.clone(), node.peer.clone()];
        let is_repeated = |other: &NodeConfig| {
            (other.name == member.name && !member.name.is_empty())
                || addresses(other).iter().any(|address| addresses(&member).contains(address))
        };
        if member.client == member.peer || members.iter().any(is_repeated) {
            return Err(format!("{} repeats a name or an address; each needs its own", redact::value(text)));
        }
        members.push(member);
    }
    let taken = Vec::from_iter(members.iter().map(|member| member.name.clone()));
    let free = (1..).map(|number| format!("n{number}")).filter(|name| !taken.contains(name));
    members.iter_mut().filter(|it| it.name.is_empty()).zip(free).for_each(|(it, name)| it.name = name);
    Ok(members)
}

/// The name is empty unless it is given.
fn parse_member(text: &str) -> Option<NodeConfig> {
    let (name, addresses) = match text.split_once('=') {
        Some((name, addresses)) => (parse::name(name)?, addresses),
        None => (String::new(), text),
    };
    let (client, peer) =
        addresses.split_once('/').map_or((addresses, None), |(one, other)| (one, Some(other)));
    let client = Address::parse(client).or_else(|| Address::parse(&format!("{client}:{DEFAULT_PORT}")))?;
    let peer = match peer {
        Some(peer) => Address::parse(peer)?,
        None => Address { port: client.port.checked_add(PEER_PORT_OFFSET)?, ..client.clone() },
    };
    let is_wildcard =
        |address: &Address| address.host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_unspecified());
    (!is_wildcard(&client) && !is_wildcard(&peer)).then_some(NodeConfig {
        name,
        client,
        peer,
        zone: String::new(),
        weight: 1,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use consort_testing::Folder;

    use super::*;
    use crate::{Config, Sources, load};

    fn write_words(path: &Path, members: &str) -> Result<String, String> {
        write(path, &Vec::from_iter(members.split(' ').map(String::from)))?;
        Ok(fs::read_to_string(path).unwrap())
    }

    fn load_with(path: &Path, more: &[(&str, &str)]) -> Result<Config, String> {
        let flags = [("token_file", path.to_str().unwrap())].into_iter().chain(more.iter().copied());
        let flags = Vec::from_iter(flags.map(|(name, value)| (name.into(), value.into())));
        Ok(load(Sources { flags: &flags, ..Sources::default() })?.config)
    }

    #[test]
    fn rewritten_token_keeps_its_secret_and_the_names_of_its_members() {
        let folder = Folder::default();
        let path = folder.path().join("token");
        let first = write_words(&path, "a [::1]:7000 n1=c:1/d:2").unwrap();
        let (secret, members) = first.split_once('@').unwrap();
        assert_eq!((secret.len(), members), (64, "n2=a:6379/a:7379,n3=[::1]:7000/[::1]:8000,n1=c:1/d:2\n"));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let second = write_words(&path, "e a").unwrap();
        assert_eq!(second, format!("{secret}@n1=e:6379/e:7379,n2=a:6379/a:7379\n"));

        for members in ["a a", "x=a x=b", "a:1/a:1", "0.0.0.0", "a:65000", "=a", "a/b", "redis://:hunter2@a"]
        {
            assert!(!write_words(&path, members).unwrap_err().contains("hunter2"));
            assert_eq!(fs::read_to_string(&path).unwrap(), second, "{members}");
        }
        fs::write(&path, "old@secret\nnew\n").unwrap();
        assert_eq!(write_words(&path, "a:1").unwrap(), "old@secret@n1=a:1/a:1001\nnew@n1=a:1/a:1001\n");
    }

    #[test]
    fn token_gives_the_secret_the_nodes_and_the_name() {
        let folder = Folder::default();
        let path = folder.path().join("token");
        let members = "a=192.0.2.1:1/192.0.2.1:2,b=127.0.0.1:1/127.0.0.1:2";
        fs::write(&path, format!("hunter2@{members}")).unwrap();
        let config = load_with(&path, &[("nodes", "n1=127.0.0.1:6379/127.0.0.1:7379")]).unwrap();
        assert_eq!((config.node.as_str(), config.nodes.len(), config.is_alone()), ("b", 2, false));
        assert_eq!(load_with(&path, &[("name", "a")]).unwrap().listen_peer.host, "192.0.2.1");
        let printed = config.to_toml(false, true);
        assert!(!format!("{config:?}{printed}").contains("hunter2"));
        assert_eq!(
            load(Sources { file: Some(("f", &printed)), ..Sources::default() }).unwrap().config,
            config
        );
        assert!(load_with(&path, &[("peer_secret", "s")]).unwrap_err().contains("remove peer_secret"));
        assert!(load_with(&path, &[("nodes", "a=a:1/a:2,b=b:1/b:2")]).unwrap_err().contains("remove nodes"));

        fs::write(&path, format!("new@{members}\nhunter2@{members}")).unwrap();
        assert_eq!(config.peer_secret.reload("token"), Ok(true));
        fs::write(&path, format!("hunter2@{}", members.replace("127.0.0.1", "203.0.113.1"))).unwrap();
        assert_eq!(load_with(&path, &[]).unwrap_err(), UNLISTED);
        fs::write(&path, "hunter2@a=192.0.2.1:1/").unwrap();
        assert!(config.peer_secret.reload("token").is_err());
        assert_eq!(config.peer_secret.accepted(), ["new", "hunter2"]);
        for path in [&*path, Path::new(&format!("hunter2@{members}"))] {
            let error = load_with(path, &[]).unwrap_err();
            assert!(error.contains("a token") || error.contains(MALFORMED), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
