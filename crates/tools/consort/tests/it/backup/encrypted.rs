//! Encryption in every command that writes or reads a backup.

use std::fs;

use age::secrecy::ExposeSecret;
use age::x25519::Identity;
use consort_testing::Folder;

use super::support::*;
use crate::clients::cluster::Cluster;

#[test]
#[allow(deprecated, reason = "X25519 is not post-quantum, but it is the default of age-keygen")]
fn every_writer_encrypts_and_readers_need_the_key() {
    let folder = Folder::new("backup-keys");
    let [right, wrong, recipients, created, followed, saved, rdb] =
        ["right", "wrong", "recipients", "created", "followed", "saved", "rdb/"]
            .map(|name| folder.join(name).to_str().unwrap().to_owned());
    let settings = [format!("backup.destination={saved}"), format!("backup.recipients_file={recipients}")];
    let cluster = Cluster::start_single("backup-encrypted", &["partitions=1", &settings[0], &settings[1]]);
    let tool = Tool(vec![("CONSORT_ADDR", address(&cluster, 0))]);
    let key = Identity::generate();
    let public = key.to_public().to_string();
    fs::write(&right, key.to_string().expose_secret()).unwrap();
    fs::write(&wrong, Identity::generate().to_string().expose_secret()).unwrap();

    let mut follower = tool.spawn(&cluster, &["follow", &followed, "--recipient", &public]);
    follower.wait_for("created");
    call::<()>(&cluster, 0, "SET key value");
    follower.terminate();
    assert!(try_call::<()>(&cluster, 0, "SAVE").unwrap_err().contains(&recipients));
    assert!(files(&saved).is_empty(), "a missing file must not mean no encryption");
    fs::write(&recipients, &public).unwrap();
    try_call::<()>(&cluster, 0, "SAVE").unwrap();
    tool.run(&["create", &created, "--recipients-file", &recipients]).unwrap();
    tool.run(&["create", &rdb, "--format", "rdb", "--recipient", &public]).unwrap();

    let decrypted = |file| age::decrypt(&key, &fs::read(file).unwrap()).unwrap();
    assert!(decrypted(folder.join("rdb/dump.rdb.age")).starts_with(b"REDIS"));
    for source in [&created, &followed, &saved] {
        assert_eq!(tool.list(source)["backups"][0]["recipients"][0], public[..16]);
        let mut objects = files(&files(source)[0])
            .into_iter()
            .filter(|file| !file.ends_with("manifest.json") && !file.ends_with("checkpoint"));
        assert!(objects.all(|file| decrypted(file).starts_with(b"CNSRTBAK")));
    }
    for source in [&created, &followed, &saved, &rdb] {
        call::<()>(&cluster, 0, "DEL key");
        for command in ["verify", "restore"] {
            assert!(tool.run(&[command, source]).unwrap_err().contains("pass its secret key"));
            assert!(
                tool.run(&[command, source, "--identity-file", &wrong]).unwrap_err().contains("wrong key")
            );
            assert!(tool.run(&[command, source, "--identity-file", &right]).unwrap().contains(" 1 key"));
        }
        assert_eq!(call::<String>(&cluster, 0, "GET key"), "value");
    }
    for flags in [&[][..], &["--new-base"]] {
        let mut refused = tool.spawn(&cluster, &[&["follow", &followed], flags].concat());
        assert!(!refused.wait().success() && refused.output().contains("--no-encryption"));
    }
    assert_eq!(tool.states(&followed), ["complete"]);
    wait_for_info(&cluster, 0, "backup_last_failed", "1");
    tool.spawn(&cluster, &["follow", &followed, "--no-encryption"]).wait_for("created");
    tool.spawn(&cluster, &["follow", &followed]).wait_for("continued in");
    assert!(tool.run(&["create", &created]).unwrap().contains("is not encrypted, unlike"));
    let printed = tool.run(&["verify", &created, "--identity-file", &right]).unwrap();
    assert_eq!(["is intact", "is not encrypted"].map(|text| printed.matches(text).count()), [2, 1]);
}
