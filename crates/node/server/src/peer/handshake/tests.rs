//! Tests of handshake frames, proofs and trust.

use consort_config::Config;
use consort_datadir::version::ActiveVersion;
use consort_state::testing::founder;
use consort_testing::Folder;
use tokio::net::TcpListener;

use super::*;

fn bytes(magic: &[u8; 8], versions: (u16, u16), frame: &Frame) -> Vec<u8> {
    let mut bytes = magic.to_vec();
    bytes.extend_from_slice(&versions.0.to_le_bytes());
    bytes.extend_from_slice(&versions.1.to_le_bytes());
    bytes.extend(postcard::to_allocvec(frame).unwrap());
    let sum = crc32fast::hash(&bytes).to_le_bytes();
    bytes.extend(sum);
    bytes
}

fn frame() -> Frame {
    Frame::Refused { wiped: Some(vec![7]), reason: "so it is".into() }
}

#[test]
fn frames_decode_if_version_ranges_overlap() {
    assert_eq!(decode(&bytes(MAGIC, VERSIONS, &frame())), Ok(frame()));
    assert_eq!(
        decode(&bytes(MAGIC, (0, VERSIONS.1 + 1), &frame())),
        Ok(frame()),
        "the peer supports a wider range"
    );
    let next = VERSIONS.1 + 1;
    let newer = decode(&bytes(MAGIC, (next, next + 1), &frame())).unwrap_err().to_string();
    assert!(newer.contains(&format!("versions {next} to {}", next + 1)), "{newer}");
    let stranger = decode(&bytes(b"GET / HT", VERSIONS, &frame())).unwrap_err().to_string();
    assert!(stranger.contains("not a Consort node"), "{stranger}");
}

#[test]
fn damaged_frames_are_errors() {
    let whole = bytes(MAGIC, VERSIONS, &frame());
    for cut in 0..whole.len() {
        assert!(decode(&whole[..cut]).is_err(), "cut at {cut}");
    }
    for bit in 0..8 * whole.len() {
        let mut other = whole.clone();
        other[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&other).is_err(), "bit {bit}");
    }
    // `Route`, `Ready` and `Inherited` (12, 13 and 15) can be so short that these bytes begin with one.
    for kind in (9..12).chain([14]).chain(16..=255) {
        let mut other = whole[..whole.len() - 4].to_vec();
        other[12] = kind;
        let sum = crc32fast::hash(&other).to_le_bytes();
        other.extend(sum);
        assert!(decode(&other).is_err(), "kind {kind}");
    }
}

#[test]
fn proxy_can_extract_the_dialer_name() {
    let folder = Folder::default();
    let hello = hello(&node(&folder, "n2", None));
    let frame = bytes(MAGIC, VERSIONS, &Frame::Hello(hello));
    let sent = [&(frame.len() as u32).to_le_bytes()[..], &frame].concat();
    for cut in 0..sent.len() {
        assert_eq!(dialer_name(&sent[..cut]).unwrap(), None, "cut at {cut}");
    }
    assert_eq!(dialer_name(&[&sent[..], b"more"].concat()).unwrap(), Some("n2".to_string()));
    assert!(dialer_name(b"GET / HTTP/1.1\r\n").is_err());
}

#[test]
fn proof_is_bound_to_secret_purpose_and_transcript() {
    let proof = make_proof(Some("secret"), ProofPurpose::Dialer, b"conversation");
    let check = |secret, side, conversation: &[u8]| check_proof(secret, side, conversation, &proof).is_ok();
    assert!(check(Some("secret"), ProofPurpose::Dialer, b"conversation"));
    assert!(!check(Some("other"), ProofPurpose::Dialer, b"conversation"));
    assert!(!check(None, ProofPurpose::Dialer, b"conversation"));
    assert!(!check(Some("secret"), ProofPurpose::Acceptor, b"conversation"), "a proof cannot be reflected");
    assert!(!check(Some("secret"), ProofPurpose::Dialer, b"another"), "a proof cannot be replayed");
    assert!(check_proof(Some("secret"), ProofPurpose::Dialer, b"", b"").is_err());
    assert!(check_proof(None, ProofPurpose::Dialer, b"", b"").is_ok());
}

fn node(folder: &Folder, name: &str, secret: Option<&str>) -> Shared {
    let mut config: Config = consort_config::testing::three_nodes();
    config.node = name.into();
    config.data = folder.path().to_path_buf();
    config.peer_secret = Secret::new(secret);
    founder(config)
}

/// Returns the dialer's and the acceptor's end of a new connection.
async fn connection() -> (Stream, Stream) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (dialer, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
    (dialer.unwrap().into(), accepted.unwrap().0.into())
}

fn wiped(proof: Vec<u8>) -> Frame {
    Frame::Refused { wiped: Some(proof), reason: "wiped".into() }
}

const SECRETS: [Option<&str>; 2] = [None, Some("secret")];

#[tokio::test]
async fn wiped_refusal_is_trusted_by_dialer_and_by_acceptor_only_with_a_secret() {
    let peers = Peers::default();
    for secret in SECRETS {
        let folders = [Folder::default(), Folder::default()];
        let (informed, wiped_node) = (node(&folders[0], "n1", secret), node(&folders[1], "n2", secret));
        let before = Identity { format: wiped_node.identity.format ^ 1, ..wiped_node.identity.clone() };
        informed.roster.admit(&before).unwrap();

        let (mut ours, mut theirs) = connection().await;
        let (dialed, accepted) =
            tokio::join!(dial(&mut ours, &wiped_node, &peers, "n1", false), accept(&mut theirs, &informed));
        assert!(matches!(dialed, Err(Rejection::WeAreWiped(_))), "{secret:?}: {dialed:?}");
        assert!(matches!(accepted, Err(Rejection::WeRefused(_))), "{accepted:?}");

        let (mut ours, mut theirs) = connection().await;
        let (dialed, accepted) =
            tokio::join!(dial(&mut ours, &informed, &peers, "n2", false), accept(&mut theirs, &wiped_node));
        assert!(matches!(dialed, Err(Rejection::WeRefused(_))), "{dialed:?}");
        let is_trusted = matches!(accepted, Err(Rejection::WeAreWiped(_)));
        assert_eq!(is_trusted, secret.is_some(), "{accepted:?}");
    }
}

#[tokio::test]
async fn unauthenticated_peer_cannot_stop_a_node() {
    let peers = Peers::default();
    for secret in SECRETS {
        let folder = Folder::default();
        let node = node(&folder, "n1", secret);
        // A dialer sends the refusal, immediately or after its hello.
        for introduced in [false, true] {
            let (mut stranger, mut theirs) = connection().await;
            let sending = async {
                let mut proof = Vec::new();
                if introduced {
                    write(&mut stranger, &Frame::Hello(hello(&node))).await.unwrap();
                    if let Frame::Welcome(_, theirs) = read(&mut stranger).await.unwrap() {
                        proof = theirs;
                    }
                }
                write(&mut stranger, &wiped(proof)).await.unwrap();
            };
            let (accepted, ()) = tokio::join!(accept(&mut theirs, &node), sending);
            assert_eq!(accepted.unwrap_err(), Rejection::TheyRefused(Denial::decode("wiped")), "{secret:?}");
        }
        // A host at a peer's address sends the refusal before authenticating.
        let (mut ours, mut stranger) = connection().await;
        let sending = async {
            read(&mut stranger).await.unwrap();
            write(&mut stranger, &wiped(Vec::new())).await.unwrap();
        };
        let (dialed, ()) = tokio::join!(dial(&mut ours, &node, &peers, "n2", false), sending);
        assert_eq!(dialed.unwrap_err(), Rejection::TheyRefused(Denial::decode("wiped")), "{secret:?}");
    }
}

#[tokio::test]
async fn different_founder_lists_are_refused_with_a_reason() {
    let peers = Peers::default();
    let folders = [Folder::default(), Folder::default()];
    let (ours, mut grown) = (node(&folders[0], "n1", None), node(&folders[1], "n2", None));
    grown.identity.nodes.push("n4".into());
    let text = "`nodes` differs: n1, n2, n3 on one node and n1, n2, n3, n4 on the other";
    let (mut dialer, mut acceptor) = connection().await;
    let (dialed, accepted) =
        tokio::join!(dial(&mut dialer, &ours, &peers, "n2", false), accept(&mut acceptor, &grown));
    assert_eq!(dialed.unwrap_err(), Rejection::WeRefused(text.into()));
    assert_eq!(accepted.unwrap_err(), Rejection::TheyRefused(Denial::decode(text)));
}

/// A node was cut off while another was rebuilt. The rebuilt node may now lead the catalogue, so the first
/// cannot learn of it from there.
#[tokio::test]
async fn node_learns_of_an_unknown_member_from_another_peer() {
    let peers = Peers::default();
    let folders = [Folder::default(), Folder::default(), Folder::default()];
    let [informed, mut rebuilt, stale] =
        [(0, "n1"), (1, "n2"), (2, "n3")].map(|(index, name)| node(&folders[index], name, None));
    rebuilt.identity.node = 99;
    let mut members = informed.roster.content();
    members.epoch = 5;
    members.nodes.get_mut("n2").unwrap().node = 99;
    for node in [&informed, &rebuilt] {
        node.roster.replace(members.clone()).unwrap();
    }
    let (mut ours, mut theirs) = connection().await;
    let (dialed, accepted) =
        tokio::join!(dial(&mut ours, &rebuilt, &peers, "n3", false), accept(&mut theirs, &stale));
    assert!(matches!(dialed, Err(Rejection::TheyRefused(_))), "{dialed:?}");
    assert!(matches!(accepted, Err(Rejection::UnknownPeer(_))), "{accepted:?}");
    let (mut ours, mut theirs) = connection().await;
    let (dialed, accepted) =
        tokio::join!(dial(&mut ours, &stale, &peers, "n1", true), accept(&mut theirs, &informed));
    assert!(dialed.is_ok() && matches!(accepted, Ok(Incoming::MembersOnly(_))), "{dialed:?}, {accepted:?}");
    assert!(peers.links().iter().any(|link| link.id.0 == 99), "a link to the rebuilt node exists");
    let (mut ours, mut theirs) = connection().await;
    let (dialed, accepted) =
        tokio::join!(dial(&mut ours, &rebuilt, &peers, "n3", false), accept(&mut theirs, &stale));
    assert!(dialed.is_ok() && matches!(accepted, Ok(Incoming::Peer(_))), "{dialed:?}, {accepted:?}");
}

fn join_request() -> JoinRequest {
    JoinRequest {
        newest: Version::NEWEST,
        cluster: "consort".into(),
        name: "n4".into(),
        node: 4,
        format: 5,
        client: "h:1".into(),
        peer: "h:2".into(),
        zone: String::new(),
        weight: 1,
        rebuilds: Rebuilds::No,
    }
}

#[tokio::test]
async fn joining_requires_the_secret_and_the_cluster_name() {
    let folder = Folder::default();
    let node = node(&folder, "n1", Some("secret"));
    let request = join_request();
    let other = JoinRequest { cluster: "other".into(), ..request.clone() };
    for (secret, request, refusal) in [
        (Some("wrong"), &request, "`peer_secret` differs"),
        (None, &request, "`peer_secret` differs"),
        (Some("secret"), &other, "this is the cluster 'consort', not 'other'"),
    ] {
        let (mut dialer, mut acceptor) = connection().await;
        let secret = Secret::new(secret);
        let joining = join(&mut dialer, request.clone(), &secret);
        let (asked, accepted) = tokio::join!(joining, accept(&mut acceptor, &node));
        assert_eq!(asked.unwrap_err(), Rejection::TheyRefused(Denial::decode(refusal)));
        assert_eq!(accepted.unwrap_err(), Rejection::WeRefused(refusal.into()));
    }
    let (mut dialer, mut acceptor) = connection().await;
    let answering = async {
        let Ok(Incoming::Join(asked)) = accept(&mut acceptor, &node).await else {
            panic!("expected a join request")
        };
        assert_eq!(*asked, request);
        let members = node.roster.content();
        let inherited = Values::from([("databases".into(), "32".into())]);
        let joined =
            Joined { layout: node.identity.founding_params(), members, version: Version::NEWEST, inherited };
        answer_join(&mut acceptor, Ok(joined.clone())).await.unwrap();
        joined
    };
    let (asked, sent) =
        tokio::join!(join(&mut dialer, request.clone(), &node.context.config.peer_secret), answering);
    assert_eq!(asked.unwrap(), sent);
}

/// Sends a frame as the binary of this cluster version does.
async fn write_as(version: u16, stream: &mut Stream, frame: &Frame) {
    let frame = bytes(MAGIC, (VERSIONS.0, version + PROTOCOL_OFFSET), frame);
    stream.write_all(&[&(frame.len() as u32).to_le_bytes()[..], &frame].concat()).await.unwrap();
}

#[tokio::test]
async fn dialer_gets_no_proof_before_it_gives_one() {
    let folders = [Folder::default(), Folder::default()];
    let (member, other) = (node(&folders[0], "n1", Some("secret")), node(&folders[1], "n2", Some("wrong")));
    let mut replayed = Vec::new();
    for secret in ["wrong", "secret", "replay"] {
        let (mut dialer, mut acceptor) = connection().await;
        let dialing = async {
            let ours = Hello { nonce: [0; 32], ..hello(&other) };
            write(&mut dialer, &Frame::Hello(ours.clone())).await.unwrap();
            let Frame::Challenge { nonce } = read(&mut dialer).await.unwrap() else { panic!("no challenge") };
            if secret != "replay" {
                let transcript = super::transcript(&dialer, &ours, &nonce);
                replayed = make_proofs(&[secret.into()], ProofPurpose::Challenged, &transcript);
            }
            write(&mut dialer, &Frame::Proofs(replayed.clone())).await.unwrap();
            let reply = read(&mut dialer).await.unwrap();
            drop(dialer);
            reply
        };
        match tokio::join!(accept(&mut acceptor, &member), dialing).1 {
            Frame::Welcome(..) => assert_eq!(secret, "secret"),
            Frame::Refused { wiped: None, .. } => assert_ne!(secret, "secret"),
            reply => panic!("{reply:?}"),
        }
    }
}

#[tokio::test]
async fn older_releases_are_refused_and_get_no_proof() {
    let folders = [Folder::default(), Folder::default()];
    let (member, old) = (node(&folders[0], "n1", Some("secret")), node(&folders[1], "n2", Some("secret")));
    for version in 1..Version::OLDEST.0 {
        let (mut dialer, mut acceptor) = connection().await;
        write_as(version, &mut dialer, &Frame::Hello(hello(&old))).await;
        let rejection = accept(&mut acceptor, &member).await.unwrap_err();
        assert_eq!(rejection, Rejection::OlderRelease);
        drop(acceptor);
        assert!(matches!(read(&mut dialer).await, Err(Rejection::Network(_))));
    }
}

#[tokio::test]
async fn standing_follows_from_the_release_and_the_folder() {
    use standing::Standing;
    let folders = [Folder::default(), Folder::default()];
    let (member, asking) = (node(&folders[0], "n1", None), node(&folders[1], "n2", None));
    let (previous, newest) = (Version::OLDEST.0, Version::NEWEST.0);
    for (binary, folder, expected) in [
        (1, 1, Standing::Unfinalized),
        (previous - 1, previous - 1, Standing::Unfinalized),
        (previous, previous - 1, Standing::Unfinalized),
        (previous, previous, Standing::Current(Version::OLDEST)),
        (newest, 1, Standing::Waiting),
        (newest, newest, Standing::Current(Version::NEWEST)),
    ] {
        let (mut dialer, mut acceptor) = connection().await;
        let answering = async {
            read(&mut acceptor).await.unwrap();
            let identity = member.identity.clone().with_cluster_version(Version(folder));
            let welcome = Frame::Welcome(Hello { identity, ..hello(&member) }, Vec::new());
            write_as(binary, &mut acceptor, &welcome).await;
        };
        let question = standing::ask(&mut dialer, &asking.context.config, &asking.identity, Some("n1"));
        assert_eq!(tokio::join!(question, answering).0, Ok(expected), "{binary} {folder}");
    }
}

#[tokio::test]
async fn waiting_node_refuses_links_and_learns_only_from_nodes_with_the_secret() {
    for (secret, is_trusted) in [("secret", true), ("wrong", false)] {
        let folders = [Folder::default(), Folder::default()];
        let (own, other) = (node(&folders[0], "n1", Some("secret")), node(&folders[1], "n2", Some(secret)));
        let ((mut dialer, mut acceptor), peers) = (connection().await, Peers::default());
        let (dialed, learned) = tokio::join!(
            dial(&mut dialer, &other, &peers, "n1", false),
            standing::answer(&mut acceptor, &own.context.config, &own.identity)
        );
        assert_eq!(dialed.unwrap_err().to_string().contains("NODE UPGRADE FINALIZE"), is_trusted);
        assert_eq!(learned.ok().flatten().is_some(), is_trusted);
    }
}

#[tokio::test]
async fn joining_node_refuses_a_member_that_proves_nothing() {
    let folder = Folder::default();
    let (other, secret) = (node(&folder, "n1", None), Secret::new(Some("secret")));
    let joined = Joined {
        layout: other.identity.founding_params(),
        members: other.roster.content(),
        version: Version::OLDEST,
        inherited: Values::new(),
    };
    let challenge = Frame::Challenge { nonce: [1; 32] };
    for (behaviour, expected) in
        [("old", "NODE UPGRADE FINALIZE"), ("silent", "unexpected"), ("echo", "`peer_secret` differs")]
    {
        let (mut dialer, mut member) = connection().await;
        let answering = async {
            read(&mut member).await.unwrap();
            if behaviour == "old" {
                write_as(1, &mut member, &challenge).await;
            } else {
                write(&mut member, &challenge).await.unwrap();
                let Frame::Proofs(proofs) = read(&mut member).await.unwrap() else { panic!("no proofs") };
                if behaviour == "echo" {
                    write(&mut member, &Frame::Proof(proofs[0].clone())).await.unwrap();
                }
            }
            answer_join(&mut member, Ok(joined.clone())).await.unwrap();
        };
        let (asked, ()) = tokio::join!(join(&mut dialer, join_request(), &secret), answering);
        let refusal = asked.unwrap_err();
        assert!(matches!(refusal, Rejection::WeRefused(_) | Rejection::OlderRelease), "{refusal}");
        assert!(refusal.to_string().contains(expected), "{refusal}");
    }
}

#[tokio::test]
async fn nodes_connect_if_they_share_any_secret() {
    let with_file = |folder: &Folder, name: &str, lines: &str| {
        let path = folder.path().join("secret");
        std::fs::write(&path, lines).unwrap();
        let flags = [("peer_secret_file".to_string(), path.display().to_string())];
        let loaded = consort_config::load(consort_config::Sources { flags: &flags, ..Default::default() });
        let (peer_secret, data) = (loaded.unwrap().config.peer_secret, folder.path().to_path_buf());
        founder(Config { node: name.into(), data, peer_secret, ..consort_config::testing::three_nodes() })
    };
    let peers = Peers::default();
    for (ours, theirs, connects) in
        [("a", "b\na", true), ("b\na", "a", true), ("a\nb", "b\na", true), ("a\nb", "c\nd", false)]
    {
        let folders = [Folder::default(), Folder::default()];
        let (one, other) = (with_file(&folders[0], "n1", ours), with_file(&folders[1], "n2", theirs));
        let (mut dialer, mut acceptor) = connection().await;
        let (dialed, accepted) =
            tokio::join!(dial(&mut dialer, &one, &peers, "n2", false), accept(&mut acceptor, &other));
        assert_eq!([dialed.is_ok(), accepted.is_ok()], [connects; 2], "{ours:?} dials {theirs:?}");
    }
}

/// A TLS connection between the holders of two certificates in `folder`.
async fn certified(folder: &Folder, dialer: &str, acceptor: &str) -> (Stream, Stream) {
    use consort_tls::{Acceptor, Authorities, ClientCertificates, Connector, File};
    let file = |name: &str, kind| File::read("", &folder.path().join(name).with_extension(kind)).unwrap();
    let identity = |name| consort_tls::Identity::parse(&file(name, "pem"), &file(name, "key")).unwrap();
    let authorities = Authorities::parse(&file("ca", "pem")).unwrap();
    let acceptor = Acceptor::new(&identity(acceptor), &authorities, ClientCertificates::Required);
    let connector = Connector { authorities, identity: Some(identity(dialer)) };
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let ours = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let theirs = listener.accept().await.unwrap().0;
    let (ours, theirs) = tokio::join!(connector.connect_to_node(ours, "localhost"), acceptor.accept(theirs));
    (ours.unwrap(), theirs.unwrap().attach().unwrap())
}

#[tokio::test]
async fn links_joins_and_probes_need_a_certificate_that_names_the_node() {
    let (folders, peers, secret) = ([(); 3].map(|()| Folder::default()), Peers::default(), Secret::default());
    let issue = consort_tls::issue::Request { folder: folders[0].path(), days: 1, replace: false };
    issue.ca().unwrap();
    issue.node("shared", &["n1".into(), "n2".into()]).unwrap();
    issue.node("n3", &[]).unwrap();
    issue.client("n1").unwrap();
    let (first, second) = (node(&folders[1], "n1", None), node(&folders[2], "n2", None));
    let request = crate::peer::join::request(&first.context.config, &first.identity, Rebuilds::No);
    for (dialer, acceptor, refusal) in [
        ("shared", "shared", None),
        ("n1", "shared", Some("is not a node's")),
        ("n3", "shared", Some("does not name the node 'n1'")),
        ("shared", "n3", Some("does not name the node 'n2'")),
    ] {
        let check = |rejection: Option<Rejection>| match refusal {
            Some(expected) => assert!(rejection.expect(expected).to_string().contains(expected)),
            None => assert_eq!(rejection, None),
        };
        let (mut ours, mut theirs) = certified(&folders[0], dialer, acceptor).await;
        let (dialed, accepted) =
            tokio::join!(dial(&mut ours, &first, &peers, "n2", false), accept(&mut theirs, &second));
        check(dialed.err());
        check(accepted.err());

        let (mut ours, mut theirs) = certified(&folders[0], dialer, acceptor).await;
        let question = JoinRequest { cluster: probed_cluster(&request.cluster), ..request.clone() };
        let status = |_| Ok(member_status(&second));
        let answering = accept_while_empty(&mut theirs, &second.context.config, status);
        check(tokio::join!(probe(&mut ours, question, &secret), answering).0.err());

        // Any node may admit another.
        if acceptor == "shared" {
            let (mut ours, mut theirs) = certified(&folders[0], dialer, acceptor).await;
            let second = &second;
            let accepting = async move { accept(&mut theirs, second).await };
            check(tokio::join!(join(&mut ours, request.clone(), &secret), accepting).1.err());
        }
    }
}

/// A node that other machines can reach, by its configuration.
fn remote_node(folder: &Folder, name: &str) -> Shared {
    let mut config: Config = consort_config::testing::three_nodes();
    config.nodes.iter_mut().for_each(|node| node.peer.host = "192.0.2.1".into());
    let (data, peer_secret) = (folder.path().to_path_buf(), Secret::new(Some("secret")));
    founder(Config { node: name.into(), data, peer_secret, ..config })
}

#[tokio::test]
async fn link_with_a_secret_is_encrypted_unless_it_is_on_loopback() {
    for is_remote in [true, false] {
        let (folders, peers) = ([Folder::default(), Folder::default()], Peers::default());
        let [one, other] = [(&folders[0], "n1"), (&folders[1], "n2")].map(|(folder, name)| match is_remote {
            true => remote_node(folder, name),
            false => node(folder, name, Some("secret")),
        });
        let (mut dialer, mut acceptor) = connection().await;
        let (dialed, accepted) =
            tokio::join!(dial(&mut dialer, &one, &peers, "n2", false), accept(&mut acceptor, &other));
        assert!(dialed.is_ok() && matches!(accepted, Ok(Incoming::Peer(_))), "{dialed:?} {accepted:?}");
        assert_eq!([dialer.is_tls(), acceptor.is_tls()], [is_remote; 2]);
    }
}

#[tokio::test]
async fn proofs_do_not_pass_through_a_proxy_that_decrypts() {
    for (is_join, encrypts_to_dialer) in [(false, true), (false, false), (true, true), (true, false)] {
        let (folders, peers) = ([Folder::default(), Folder::default()], Peers::default());
        let (one, other) = (remote_node(&folders[0], "n1"), remote_node(&folders[1], "n2"));
        let ((mut dialer, mut front), (mut back, mut acceptor)) = (connection().await, connection().await);
        let proxy = async {
            write(&mut back, &read(&mut front).await.unwrap()).await.unwrap();
            let challenge = read(&mut back).await.unwrap();
            let nonce = challenge::receive(&mut back, &challenge).await.unwrap().unwrap();
            if encrypts_to_dialer {
                write(&mut front, &challenge).await.unwrap();
                front.encrypt_as_server().await.unwrap();
            } else {
                write(&mut front, &Frame::Challenge { nonce }).await.unwrap();
            }
            write(&mut back, &read(&mut front).await.unwrap()).await.unwrap();
            write(&mut front, &read(&mut back).await.unwrap()).await.unwrap();
        };
        let (config, stream) = (&one.context.config, &mut dialer);
        let request = crate::peer::join::request(config, &one.identity, Rebuilds::IfMember);
        let dialing = async {
            match is_join {
                true => join(stream, request, &config.peer_secret).await.map(drop),
                false => dial(stream, &one, &peers, "n2", false).await.map(drop),
            }
        };
        let (dialed, accepted, ()) = tokio::join!(dialing, accept(&mut acceptor, &other), proxy);
        for rejection in [dialed.unwrap_err(), accepted.unwrap_err()] {
            assert!(rejection.to_string().contains("`peer_secret` differs"), "{rejection}");
        }
    }
}

#[tokio::test]
async fn binary_without_encryption_gets_a_plain_link_only_before_version_6() {
    for version in [Version::OLDEST, Version::V6] {
        let (folders, peers) = ([Folder::default(), Folder::default()], Peers::default());
        let (one, mut other) = (remote_node(&folders[0], "n1"), remote_node(&folders[1], "n2"));
        other.version = ActiveVersion::from_identity(&other.identity.clone().with_cluster_version(version));
        let ((mut dialer, mut front), (mut back, mut acceptor)) = (connection().await, connection().await);
        let proxy = async {
            let old = (VERSIONS.0, Version::OLDEST.0 + PROTOCOL_OFFSET);
            let hello = bytes(MAGIC, old, &read(&mut front).await.unwrap());
            back.write_all(&[&(hello.len() as u32).to_le_bytes()[..], &hello].concat()).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut front, &mut back).await;
            std::future::pending::<()>().await;
        };
        let handshake = async {
            tokio::join!(dial(&mut dialer, &one, &peers, "n2", false), accept(&mut acceptor, &other))
        };
        let (dialed, accepted) = tokio::select! {
            outcomes = handshake => outcomes,
            () = proxy => unreachable!(),
        };
        assert_eq!([dialed.is_ok(), accepted.is_ok()], [version < Version::V6; 2], "{dialed:?}");
        assert!(!acceptor.is_tls());
    }
}
