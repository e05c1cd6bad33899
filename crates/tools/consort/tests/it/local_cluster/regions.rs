//! Tests `consort dev --regions` and `--witness`, and the round trips in `consort ctl status`.

use super::harness::{Dev, Folder, eventually, free_base_port};

#[test]
fn status_shows_the_regions_and_the_simulated_round_trip() {
    let folder = Folder::new("regions");
    let mut command = Dev::command(&folder, free_base_port(3), 3);
    let dev = Dev::run(command.args(["--regions", "eu=2,us=1", "--rtt", "80ms"]), &folder);
    let address = &dev.wait_until_ready()[0].client;
    eventually("the round trip from us to eu", || {
        let output = crate::command().args(["ctl", "status", "--addr", address]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).lines().any(|line| {
            let words: Vec<&str> = line.split([' ', ':']).filter(|word| !word.is_empty()).collect();
            matches!(words[..], ["n3", "us", "n1", ms, ..] if ms.parse::<f64>().unwrap() >= 80.0)
        })
    });
}

#[test]
fn cluster_with_a_witness_becomes_ready_and_tools_use_another_node() {
    let folder = Folder::new("witness");
    let dev = Dev::run(Dev::command(&folder, free_base_port(3), 3).args(["--witness", "n1"]), &folder);
    dev.wait_until_ready();
    let target = consort_client::target::Target { dev: Some(folder.path().into()), addr: None };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (address, _) = runtime.block_on(target.connect(&mut Default::default())).unwrap();
    assert_ne!(address, dev.wait_until_ready()[0].client);
}
