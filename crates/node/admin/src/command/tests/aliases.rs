//! Tests that commands report and accept standard names beside the released ones.

use consort_state::cluster_view::testing::load_catalogue;

use super::*;

fn fixture() -> Fixture {
    let fixture = Fixture::new(&[]);
    let view = &fixture.context.cluster;
    load_catalogue(view, view.state().nodes.clone());
    view.set_status(vec![status(0, Some(1))], consort_types::Time::default());
    fixture
}

#[test]
fn info_has_both_names_with_the_same_value() {
    let mut fixture = fixture();
    fixture.context.stats.reads_rerouted.set(5);
    let info = fixture.text("INFO consort");
    assert!(info.contains("\r\nreads_taken_elsewhere:5\r\nreads_rerouted:5\r\n"), "{info}");
    assert!(info.contains(",quiet=0,quiesced=0\r\n"), "{info}");
}

#[test]
fn replies_have_both_names_with_the_same_value() {
    let mut fixture = fixture();
    for (command, released, standard) in [
        ("CONSORT CATALOGUE", "partitions_wanted", "target_partitions"),
        ("NODE SETTING", "moves-at-once", "concurrent-moves"),
    ] {
        let reply = fixture.reply(command);
        assert_eq!(field(&reply, released), field(&reply, standard), "{command}");
    }
}

#[test]
fn arguments_accept_the_standard_name() {
    let mut fixture = fixture();
    let Action::BuildChange(builder) = fixture.action("NODE SETTING concurrent-moves 5") else { panic!() };
    let catalogue = fixture.context.cluster.state().catalogue.clone().unwrap();
    let Ok(Change::Settings(changed)) = builder.build(&catalogue) else { panic!() };
    assert_eq!(changed.moves_at_once, 5);
    // The two spaces enclose the empty prefix.
    let [released, standard] = ["PARTED", "PARTITIONED"]
        .map(|keyword| fixture.reply(&format!("KEYSPACE EXPLAIN  IF n1 | n2 n3 {keyword}")));
    assert_eq!(field(&released, "sides"), field(&standard, "sides"));
}
